//! Authenticates backends. A backend is a server of the application, which has an API key and may
//! act for any user.
//!
//! A node knows only the SHA-256 hashes of the keys. A key is random, so it needs no slow password
//! hash. The comparison need not take constant time either, because its timing could reveal only
//! the hash.
//!
//! A backend cannot write for a user whose devices sign their requests. The state machine enforces
//! that.

use axum::http::request::Parts;
use oncekey_api::{Code, Problem, header::BACKEND_KEY_PREFIX};
use oncekey_state_machine::command::{Caller, Credentials, Token};
use sha2::{Digest as _, Sha256};

use super::{
    permission::{Action, Authenticated, ErasePermission, KeysPermission, RemovePermission},
    tokens::bearer_token,
};
use crate::http::extract::on_behalf_of;

pub(crate) struct Backends {
    pub(super) key_hashes: Vec<[u8; 32]>,
}

/// Whether the request claims to come from a backend.
pub(super) fn has_backend_key(head: &Parts) -> bool {
    bearer_token(head).is_ok_and(|token| token.starts_with(BACKEND_KEY_PREFIX))
}

impl Backends {
    /// Checks the request's backend key, and adds the permission for `action` to its extensions.
    pub(super) fn authenticate(
        &self,
        head: &mut Parts,
        action: Action,
    ) -> Result<Authenticated, Problem> {
        self.check_key(bearer_token(head)?)?;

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

    fn check_key(&self, key: &str) -> Result<(), Problem> {
        if !key.starts_with(BACKEND_KEY_PREFIX) {
            let detail = format!(
                "auth.issuer is not set, so this node accepts no tokens; send a backend key, which \
                 begins with {BACKEND_KEY_PREFIX}"
            );
            return Err(Problem::new(Code::TokenInvalid, detail));
        }

        let hash = Sha256::digest(key).into();
        if !self.key_hashes.contains(&hash) {
            let detail = "this node does not know the backend key; add its SHA-256 hash to \
                          auth.backend_keys, and restart the node";
            return Err(Problem::new(Code::TokenInvalid, detail));
        }
        Ok(())
    }
}
