//! What the checks of all formats share. Their problems point to the invalid part of the body.

use std::{collections::BTreeMap, fmt::Display};

use oncekey_api::{Code, Problem, keys::PreKey};
use oncekey_types::{OneTimePreKeyId, UnixSeconds, key, plural};
use oncekey_x3dh::keys::{KeyError, Signature};

use crate::http::reply::at;

/// The times against which the lifetimes of keys are checked.
#[derive(Clone, Copy)]
pub(super) struct Validity {
    pub(super) now: UnixSeconds,
    /// Signed and last-resort prekeys must not have expired by this time.
    pub(super) reusable_at: UnixSeconds,
}

/// Prefixes the JSON pointer of an error with `parent`. So a check can report a field relative to
/// its own input, without knowing where that is in the body.
pub(super) fn within<T>(parent: impl Display, checked: Result<T, Problem>) -> Result<T, Problem> {
    checked.map_err(|mut problem| {
        problem.extensions.pointer.get_or_insert_default().insert_str(0, &parent.to_string());
        problem
    })
}

pub(super) fn prekey_pointer(position: usize) -> String {
    format!("/one_time_prekeys/{position}")
}

pub(super) fn invalid_key(pointer: &str, detail: impl Into<String>) -> Problem {
    Problem::with(Code::InvalidKey, detail, at(pointer))
}

pub(super) fn signature(pointer: &str, bytes: &[u8]) -> Result<Signature, Problem> {
    <[u8; 64]>::try_from(bytes).map(Signature::from_bytes).map_err(|_| {
        let detail = format!("the signature has {}, expected 64", plural(bytes.len(), "byte"));
        Problem::with(Code::InvalidSignature, detail, at(pointer))
    })
}

pub(super) fn valid_key<T>(pointer: &str, parsed: Result<T, KeyError>) -> Result<T, Problem> {
    parsed.map_err(|error| invalid_key(pointer, error.to_string()))
}

pub(super) fn verify<T, E>(pointer: &str, verified: Result<T, E>) -> Result<T, Problem> {
    let detail =
        "the signature does not verify; docs/reference/signatures.md lists what must be signed";
    verified.map_err(|_| Problem::with(Code::InvalidSignature, detail, at(pointer)))
}

/// Refuses two different keys with the same id. A device stores only one private key for each id
/// and kind, so it could not decrypt messages that use the other key.
pub(super) fn check_ids(one_time: &[PreKey], last_resort: Option<&PreKey>) -> Result<(), Problem> {
    let mut keys: BTreeMap<_, _> =
        last_resort.iter().map(|prekey| (prekey.id, &prekey.key)).collect();
    for (position, prekey) in one_time.iter().enumerate() {
        let earlier = keys.insert(prekey.id, &prekey.key);
        if let Some(id) = prekey.id
            && earlier.is_some_and(|earlier| *earlier != prekey.key)
        {
            let detail = format!(
                "two keys of this pool have the id {id}; send only the one that the device still has"
            );
            return within(prekey_pointer(position), Err(invalid_key("/id", detail)));
        }
    }
    Ok(())
}

pub(super) fn with_id(
    PreKey { id, key, signature }: PreKey,
) -> Result<key::OneTimePreKey, Problem> {
    let Some(id) = id else {
        let detail = "the prekey has no id; send the one under which the device stores it";
        return Err(Problem::with(Code::InvalidBody, detail, at("/id")));
    };
    Ok(key::OneTimePreKey { id: OneTimePreKeyId(id), key, signature })
}
