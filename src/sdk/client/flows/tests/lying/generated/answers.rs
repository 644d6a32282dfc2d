//! The answers that a lie is made of, and the ways to falsify one field of them.

use oncekey_api::path;
use oncekey_http::{Call, Method};
use oncekey_types::IdempotencyKey;
use rand::{RngExt as _, rngs::StdRng};
use serde_json::Value;

use crate::{fake_server::FakeServer, flows::tests::user_id};

/// The two answers from which a client learns about a user.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Kind {
    User,
    Bundles,
}

/// What a server answered about a user at some time.
#[derive(Clone)]
pub(super) struct Answers {
    user: Value,
    bundles: Value,
}

impl Answers {
    pub(super) fn record(server: &FakeServer, user: &str) -> Self {
        let id = user_id(user);
        let mut fetch = Call::new(
            Method::Post,
            path::user_bundles(&id),
            "{}".into(),
            oncekey_http::Credentials::Token,
        );
        fetch.idempotency_key = IdempotencyKey::new(rand::random::<u64>().to_string()).ok();
        Self {
            user: serde_json::to_value(server.user(user)).unwrap(),
            bundles: serde_json::from_slice(&server.answer(&fetch).body.unwrap()).unwrap(),
        }
    }

    pub(super) fn of(&self, kind: Kind) -> &Value {
        match kind {
            Kind::User => &self.user,
            Kind::Bundles => &self.bundles,
        }
    }

    /// Every field at every depth, and the answers as a whole. A field that the API gains is among
    /// them.
    pub(super) fn fields(&self) -> Vec<Field> {
        let whole = |kind| Field { kind, pointer: String::new() };
        let mut fields = vec![whole(Kind::User), whole(Kind::Bundles)];
        let mut next = 0;
        while let Some(Field { kind, pointer }) = fields.get(next).cloned() {
            let names: Vec<String> = match self.of(kind).pointer(&pointer).unwrap() {
                Value::Object(members) => members.keys().cloned().collect(),
                Value::Array(items) if !items.is_empty() => vec!["0".to_owned()],
                _ => Vec::new(),
            };
            let inner = |name| Field { kind, pointer: format!("{pointer}/{name}") };
            fields.extend(names.iter().map(inner));
            next += 1;
        }
        fields
    }
}

#[derive(Clone, Debug)]
pub(super) struct Field {
    pub(super) kind: Kind,
    /// A JSON pointer (RFC 6901).
    pub(super) pointer: String,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Flaw {
    Missing,
    Broken,
    /// As it was before the user removed a device.
    Stale,
    OfAnotherUser,
}

impl Flaw {
    pub(super) const ALL: [Self; 4] =
        [Self::Missing, Self::Broken, Self::Stale, Self::OfAnotherUser];
}

impl Field {
    pub(super) fn remove(&self, answer: &mut Value) {
        let Some((parent, name)) = self.pointer.rsplit_once('/') else {
            *answer = Value::Null;
            return;
        };
        match answer.pointer_mut(parent) {
            Some(Value::Object(members)) => drop(members.remove(name)),
            Some(Value::Array(items)) if !items.is_empty() => drop(items.remove(0)),
            _ => {}
        }
    }

    pub(super) fn damage(&self, answer: &mut Value, rng: &mut StdRng) {
        if let Some(value) = answer.pointer_mut(&self.pointer) {
            damage(value, rng);
        }
    }

    /// Gives the field the value that it has in `other`.
    pub(super) fn copy(&self, answer: &mut Value, other: &Answers) {
        let value = other.of(self.kind).pointer(&self.pointer);
        match (answer.pointer_mut(&self.pointer), value) {
            (Some(place), Some(value)) => place.clone_from(value),
            // The answer has no such field, like a proof that was withheld.
            (None, Some(value)) if self.pointer.rfind('/') == Some(0) => {
                answer[&self.pointer[1..]] = value.clone();
            }
            (_, None) => self.remove(answer),
            (None, Some(_)) => {}
        }
    }
}

/// Changes a value. Mostly it keeps its type, so that the damage gets past the JSON parser.
fn damage(value: &mut Value, rng: &mut StdRng) {
    match value {
        _ if rng.random_ratio(1, 8) => *value = Value::Array(vec![Value::Null]),
        Value::Null => *value = 1.into(),
        Value::Bool(flag) => *flag = !*flag,
        Value::Number(number) => *value = (number.as_u64().unwrap() + 1).into(),
        Value::String(text) => {
            let mut letters: Vec<char> = text.chars().collect();
            match rng.random_range(0..letters.len().max(1)) {
                // Whole groups of four stay valid base64.
                place if letters.is_empty() || rng.random() => letters.truncate(place / 4 * 4),
                place => letters[place] = if letters[place] == 'A' { 'Q' } else { 'A' },
            }
            *text = letters.into_iter().collect();
        }
        Value::Array(items) => items.extend(items.first().cloned()),
        Value::Object(members) => {
            let place = rng.random_range(0..members.len());
            damage(members.values_mut().nth(place).unwrap(), rng);
        }
    }
}
