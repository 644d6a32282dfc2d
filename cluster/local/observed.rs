//! A transport that notes which one-time prekeys a messenger gets, since a messenger does not show them.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use oncekey_api::bundle::Fetched;
use oncekey_client::{
    handshake::error::CallError,
    http::HttpTransport,
    internal::{AttemptFailure, Call, Response, SignedEpoch, Transport},
};
use oncekey_types::{DeviceId, Epoch, OneTimePreKeyId, PreKeyKind, TimestampMs, UserId};
use serde::{Deserialize as _, de::DeserializeOwned};
use serde_json::Value;

/// Identifies a one-time prekey among those of all users.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct IssuedKey {
    pub user: UserId,
    pub device: DeviceId,
    pub kind: PreKeyKind,
    pub id: OneTimePreKeyId,
}

impl IssuedKey {
    pub fn all_in(fetched: &Fetched) -> Vec<Self> {
        let mut keys = Vec::new();
        for bundle in &fetched.bundles {
            for kind in [PreKeyKind::X25519, PreKeyKind::MlKem1024] {
                let Some(key) = bundle.issued(kind) else { continue };
                let user = fetched.user.clone();
                keys.push(Self { user, device: bundle.device, kind, id: key.id });
            }
        }
        keys
    }
}

/// All requests under one idempotency key.
#[derive(Clone)]
pub struct Fetch {
    pub call: Call,
    /// The keys in the last answer. A fetch without an answer from a quorum has none, but may have taken some.
    pub keys: Vec<IssuedKey>,
}

/// Passes every call on unchanged. Clones share the noted fetches.
#[derive(Clone)]
pub struct Observed {
    nodes: HttpTransport,
    fetches: Arc<Mutex<Vec<Fetch>>>,
}

impl Observed {
    pub fn new(nodes: HttpTransport) -> Self {
        Self { nodes, fetches: Arc::default() }
    }

    pub fn fetches(&self) -> Vec<Fetch> {
        self.lock().clone()
    }

    fn lock(&self) -> MutexGuard<'_, Vec<Fetch>> {
        self.fetches.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn note(&self, call: &Call, keys: Vec<IssuedKey>) {
        let mut fetches = self.lock();
        fetches.retain(|fetch| fetch.call.idempotency_key != call.idempotency_key);
        fetches.push(Fetch { call: call.clone(), keys });
    }

    async fn fetch(&self, call: &Call) -> Result<Response<Value>, CallError> {
        self.note(call, Vec::new());
        let response = self.nodes.call::<Value>(call).await?;
        if let Ok(fetched) = Fetched::deserialize(&response.reply) {
            self.note(call, IssuedKey::all_in(&fetched));
        }
        Ok(response)
    }
}

/// Parses a reply that a transport has looked into.
pub fn parse<R: DeserializeOwned>(response: Response<Value>) -> Result<Response<R>, CallError> {
    let Response { reply, route, attempts } = response;
    match R::deserialize(&reply) {
        Ok(reply) => Ok(Response { reply, route, attempts }),
        Err(_) => Err(CallError::Unknown { failure: AttemptFailure::ReplyMalformed, attempts }),
    }
}

impl Transport for Observed {
    async fn call<R: DeserializeOwned + Send>(
        &self,
        call: &Call,
    ) -> Result<Response<R>, CallError> {
        match call.idempotency_key {
            Some(_) => parse(self.fetch(call).await?),
            None => self.nodes.call(call).await,
        }
    }

    fn first_node(&self, call: &Call) -> Option<String> {
        self.nodes.first_node(call)
    }

    async fn call_others<R: DeserializeOwned + Send>(
        &self,
        call: &Call,
        asked: &[String],
    ) -> Result<Option<Response<R>>, CallError> {
        self.nodes.call_others(call, asked).await
    }

    fn epoch(&self) -> Option<Epoch> {
        self.nodes.epoch()
    }

    fn server_time(&self) -> Option<TimestampMs> {
        self.nodes.server_time()
    }

    fn signed_epoch(&self) -> Option<SignedEpoch> {
        self.nodes.signed_epoch()
    }

    fn expect_epoch(&self, signed: &SignedEpoch) {
        self.nodes.expect_epoch(signed);
    }
}
