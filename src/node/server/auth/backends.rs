//! Authenticates backends. A backend is a server of the application, which has an API key and may
//! act for any user, within the rights of that key.
//!
//! A node knows only the SHA-256 hashes of the keys. A key is random, so it needs no slow password
//! hash. The comparison need not take constant time either, because its timing could reveal only
//! the hash.
//!
//! A backend cannot write for a user whose devices sign their requests. The state machine enforces
//! that.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use axum::http::{Method, request::Parts};
use oncekey_api::{
    Code, Problem,
    backend_key::{ListedKey, Right},
    header::BACKEND_KEY_PREFIX,
};
use oncekey_raft::{environment::throttle::Throttle, metrics::Counter};
use oncekey_state_machine::command::{Caller, Credentials, Token};
use parking_lot::RwLock;
use sha2::{Digest as _, Sha256};

use super::{
    permission::{
        Action, Actor, Authenticated, DiagnosePermission, ErasePermission, KeysPermission,
        RemovePermission, ReportPermission,
    },
    tokens::bearer_token,
};
use crate::http::extract::on_behalf_of;

/// A key's requests beyond its rights are logged at most once in this interval.
const LOG_REFUSAL_EVERY: Duration = Duration::from_secs(60);

pub(crate) struct Backends {
    /// The keys by their hashes.
    keys: RwLock<BTreeMap<[u8; 32], Backend>>,
}

struct Backend {
    key: ListedKey,
    /// The requests that the key has authenticated. The count outlasts a change of its rights.
    requests: Arc<Counter>,
    refusal_log: Throttle,
}

/// Whether the request claims to come from a backend.
pub(super) fn has_backend_key(head: &Parts) -> bool {
    bearer_token(head).is_ok_and(|token| token.starts_with(BACKEND_KEY_PREFIX))
}

impl Backends {
    pub(super) fn new(keys: &[ListedKey]) -> Self {
        let keys = keys.iter().map(|key| (key.hash, Backend::new(key, Arc::default())));
        Self { keys: RwLock::new(keys.collect()) }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.keys.read().is_empty()
    }

    /// Whether any key may publish.
    pub(super) fn can_write(&self) -> bool {
        self.keys.read().values().any(|backend| backend.key.rights.contains(&Right::Write))
    }

    /// Accepts only the `listed` keys and their rights from now on, also on open connections.
    pub(crate) fn replace(&self, listed: &[ListedKey]) {
        let mut keys = self.keys.write();
        let mut old = std::mem::take(&mut *keys);

        for key in listed {
            let rights = key.rights_text();
            let backend = match old.remove(&key.hash) {
                Some(same) if same.key == *key => same,
                Some(changed) => {
                    tracing::info!(key = key.name(), rights, "a backend key has other rights");
                    Backend::new(key, changed.requests)
                }
                None => {
                    tracing::info!(key = key.name(), rights, "a backend key was added");
                    Backend::new(key, Arc::default())
                }
            };
            keys.insert(key.hash, backend);
        }

        for removed in old.values() {
            tracing::info!(key = removed.key.name(), "a backend key was removed");
        }
    }

    /// The name of each key, and the number of requests that it has authenticated.
    pub(crate) fn requests(&self) -> Vec<(String, u64)> {
        let keys = self.keys.read();
        keys.values().map(|backend| (backend.key.name(), backend.requests.total())).collect()
    }

    /// Checks the request's backend key, and adds the permission for `action` to its extensions.
    pub(super) fn authenticate(
        &self,
        head: &mut Parts,
        action: Action,
    ) -> Result<Authenticated, Problem> {
        let hash = hash_of(bearer_token(head)?)?;
        let keys = self.keys.read();
        let backend = keys.get(&hash).ok_or_else(|| {
            let detail = "this node does not know the backend key; add its SHA-256 hash to \
                          auth.backend_keys";
            Problem::new(Code::TokenInvalid, detail)
        })?;

        backend.requests.increment();
        backend.authorize(head, action)?;
        Ok(Authenticated { is_backend: true, ..Authenticated::default() })
    }
}

impl Backend {
    fn new(key: &ListedKey, requests: Arc<Counter>) -> Self {
        Self { key: key.clone(), requests, refusal_log: Throttle::every(LOG_REFUSAL_EVERY) }
    }

    fn authorize(&self, head: &mut Parts, action: Action) -> Result<(), Problem> {
        let token = Token::Backend;
        match action {
            // A fetch on behalf of a user counts as that user's own. So it has the user's limit on
            // one-time prekeys, and can be retried with the user's token, or the other way round.
            Action::Read => {
                self.require(Right::Fetch)?;
                let caller = Caller::Backend(on_behalf_of(head)?);
                head.extensions.insert(caller);
            }
            Action::Keys(user, device) => {
                // Bundles have counts too, so a key that may fetch may count.
                let is_count = head.method != Method::POST;
                if !(is_count && self.key.rights.contains(&Right::Fetch)) {
                    self.require(Right::Write)?;
                }
                head.extensions.insert(KeysPermission::unsigned(user, device));
            }
            Action::Remove(user, device) => {
                self.require(Right::Write)?;
                let by = Credentials { signer: None, token };
                head.extensions.insert(RemovePermission { user, device, by });
            }
            Action::Report => {
                self.require(Right::Write)?;
                head.extensions.insert(ReportPermission::Backend);
            }
            Action::Erase(user) => {
                self.require(Right::Erase)?;
                head.extensions.insert(self.actor());
                head.extensions.insert(ErasePermission { user, token });
            }
            Action::Diagnose(user) => {
                self.require(Right::Diagnose)?;
                head.extensions.insert(self.actor());
                head.extensions.insert(DiagnosePermission(user));
            }
            Action::PutDeviceList(_) | Action::UseDevice(..) => {
                let detail = "only a user or a device may send this request, and no backend key";
                return Err(Problem::new(Code::ScopeMissing, detail));
            }
        }
        Ok(())
    }

    /// Fails unless the key has this `right`. The operator learns of that, because a service that
    /// tries what it may not do is misconfigured or compromised.
    fn require(&self, right: Right) -> Result<(), Problem> {
        if self.key.rights.contains(&right) {
            return Ok(());
        }

        let right = right.as_str();
        if self.refusal_log.is_due() {
            tracing::warn!(by = self.actor().0, lacks = right, "audit");
        }
        let detail = format!(
            "the backend key {} lacks the right `{right}`; use another key, or add the right to its \
             entry in auth.backend_keys",
            self.key.name()
        );
        Err(Problem::new(Code::ScopeMissing, detail))
    }

    fn actor(&self) -> Actor {
        Actor(format!("the backend key {}", self.key.name()))
    }
}

fn hash_of(key: &str) -> Result<[u8; 32], Problem> {
    if !key.starts_with(BACKEND_KEY_PREFIX) {
        let detail = format!(
            "auth.issuer is not set, so this node accepts no tokens; send a backend key, which \
             begins with {BACKEND_KEY_PREFIX}"
        );
        return Err(Problem::new(Code::TokenInvalid, detail));
    }
    Ok(Sha256::digest(key).into())
}
