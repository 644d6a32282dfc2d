//! Authenticates backends. A backend is a server of the application, which has an API key and may
//! act for any user.
//!
//! A node knows only the SHA-256 hashes of the keys. A key is random, so it needs no slow password
//! hash. The comparison need not take constant time either, because its timing could reveal only
//! the hash.
//!
//! A backend cannot write for a user whose devices sign their requests. The state machine enforces
//! that.

use std::collections::{BTreeMap, BTreeSet};

use axum::http::request::Parts;
use oncekey_api::{Code, Problem, header::BACKEND_KEY_PREFIX};
use oncekey_raft::metrics::Counter;
use oncekey_state_machine::command::{Caller, Credentials, Token};
use parking_lot::RwLock;
use sha2::{Digest as _, Sha256};

use super::{
    permission::{Action, Actor, Authenticated, ErasePermission, KeysPermission, RemovePermission},
    tokens::bearer_token,
};
use crate::http::extract::on_behalf_of;

type KeyHash = [u8; 32];

pub(crate) struct Backends {
    /// The hash of each key, and the number of requests that it has authenticated.
    keys: RwLock<BTreeMap<KeyHash, Counter>>,
}

/// Names a key in metrics and logs, by the first eight hexadecimal digits of its hash.
fn name(hash: &KeyHash) -> String {
    hex::encode(&hash[..4])
}

/// Whether the request claims to come from a backend.
pub(super) fn has_backend_key(head: &Parts) -> bool {
    bearer_token(head).is_ok_and(|token| token.starts_with(BACKEND_KEY_PREFIX))
}

impl Backends {
    pub(super) fn new(hashes: &[KeyHash]) -> Self {
        let keys = hashes.iter().map(|hash| (*hash, Counter::default()));
        Self { keys: RwLock::new(keys.collect()) }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.keys.read().is_empty()
    }

    /// Accepts only the keys with these `hashes` from now on, also on open connections.
    pub(crate) fn replace(&self, hashes: &[KeyHash]) {
        let hashes = BTreeSet::from_iter(hashes);
        let mut keys = self.keys.write();

        for removed in keys.keys().filter(|hash| !hashes.contains(hash)) {
            tracing::info!(key = name(removed), "a backend key was removed");
        }
        keys.retain(|hash, _| hashes.contains(hash));

        for hash in hashes {
            keys.entry(*hash).or_insert_with(|| {
                tracing::info!(key = name(hash), "a backend key was added");
                Counter::default()
            });
        }
    }

    /// The name of each key, and the number of requests that it has authenticated.
    pub(crate) fn requests(&self) -> Vec<(String, u64)> {
        self.keys.read().iter().map(|(hash, requests)| (name(hash), requests.total())).collect()
    }

    /// Checks the request's backend key, and adds the permission for `action` to its extensions.
    pub(super) fn authenticate(
        &self,
        head: &mut Parts,
        action: Action,
    ) -> Result<Authenticated, Problem> {
        let hash = self.check_key(bearer_token(head)?)?;

        let token = Token::Backend;
        match action {
            // A fetch on behalf of a user counts as that user's own. So it has the user's limit on
            // one-time prekeys, and can be retried with the user's token, or the other way round.
            Action::Read => {
                let caller = Caller::Backend(on_behalf_of(head)?);
                head.extensions.insert(caller);
            }
            Action::Keys(user, device) => {
                head.extensions.insert(KeysPermission::unsigned(user, device));
            }
            Action::Remove(user, device) => {
                let by = Credentials { signer: None, token };
                head.extensions.insert(RemovePermission { user, device, by });
            }
            Action::Erase(user) => {
                head.extensions.insert(Actor(format!("the backend key {}", name(&hash))));
                head.extensions.insert(ErasePermission { user, token });
            }
            _ => {
                let detail = "a backend key allows only POST and GET …/keys, fetching bundles, \
                              removing devices, and reading and erasing users";
                return Err(Problem::new(Code::ScopeMissing, detail));
            }
        }

        Ok(Authenticated { is_backend: true, ..Authenticated::default() })
    }

    /// Counts a request with `key` and returns the hash, if the key is known.
    fn check_key(&self, key: &str) -> Result<KeyHash, Problem> {
        if !key.starts_with(BACKEND_KEY_PREFIX) {
            let detail = format!(
                "auth.issuer is not set, so this node accepts no tokens; send a backend key, which \
                 begins with {BACKEND_KEY_PREFIX}"
            );
            return Err(Problem::new(Code::TokenInvalid, detail));
        }

        let hash: KeyHash = Sha256::digest(key).into();
        let keys = self.keys.read();
        let Some(requests) = keys.get(&hash) else {
            let detail = "this node does not know the backend key; add its SHA-256 hash to \
                          auth.backend_keys";
            return Err(Problem::new(Code::TokenInvalid, detail));
        };
        requests.increment();
        Ok(hash)
    }
}
