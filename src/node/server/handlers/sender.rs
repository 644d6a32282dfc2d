//! Keeps two senders from sharing an idempotency key, and with it their one-time prekeys.
//!
//! The state machine looks up a key among those of its caller, which is a user at best. So the key
//! of a named device is made unique to that device here, and the key of a sender who is not named
//! must be random.

use std::sync::Arc;

use axum::{extract::FromRequestParts, http::request::Parts};
use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use oncekey_api::{Code, Problem, header};
use oncekey_state_machine::command::Caller;
use oncekey_types::{AnyDeviceId, IdempotencyKey, limits};
use sha2::{Digest as _, Sha256};

use crate::{
    app::App,
    auth::{Authenticator, TokenDevice},
    http::{
        extract,
        reply::{Rejection, internal},
    },
    version::check_named,
};

/// The caller of a fetch, and an idempotency key that no other sender of that caller has.
pub(crate) struct Sender {
    pub(super) caller: Caller,
    pub(super) idempotency_key: IdempotencyKey,
}

impl FromRequestParts<Arc<App>> for Sender {
    type Rejection = Rejection;

    async fn from_request_parts(head: &mut Parts, app: &Arc<App>) -> Result<Self, Rejection> {
        let caller: Caller = head.extensions.remove().ok_or_else(internal)?;
        let key = extract::idempotency_key(head)?.ok_or_else(|| {
            let detail = "set a unique Idempotency-Key, and reuse it for retries";
            Problem::new(Code::IdempotencyKeyMissing, detail)
        })?;

        if let Caller::Backend(Some(sender)) = &caller {
            check_named(&app.node, sender.device)?;
        }

        let is_open = matches!(app.authenticator, Authenticator::Open);
        let idempotency_key = match &caller {
            Caller::Anonymous(_) => random(key)?,
            _ if app.is_first_version() => key,
            Caller::Backend(None) => random(key)?,
            Caller::Backend(Some(sender)) => of_device(key, sender.device)?,
            Caller::Identified(_) if is_open && !head.headers.contains_key(header::CALLER) => {
                random(key)?
            }
            Caller::Identified(_) => {
                of_device(key, head.extensions.get().map(|TokenDevice(device)| *device))?
            }
        };
        Ok(Self { caller, idempotency_key })
    }
}

/// Refuses a `key` that is too short to be random.
fn random(key: IdempotencyKey) -> Result<IdempotencyKey, Problem> {
    const MIN: usize = limits::ANONYMOUS_IDEMPOTENCY_KEY_MIN_BYTES;
    if key.as_str().len() >= MIN {
        return Ok(key);
    }

    let detail = format!(
        "the request names no sender, so its Idempotency-Key must be random and have at least {MIN} \
         characters, or two senders could get the same prekey; use 16 random bytes in base64url, or a \
         random UUID"
    );
    Err(Problem::new(Code::IdempotencyKeyTooShort, detail))
}

/// Returns the first 16 bytes of `SHA-256(device ‖ key)` in base64url, or the `key` itself
/// without a device. All nodes must derive the same, or a retry would take another prekey.
fn of_device(key: IdempotencyKey, device: Option<AnyDeviceId>) -> Result<IdempotencyKey, Problem> {
    let Some(device) = device else { return Ok(key) };
    let hash = Sha256::new_with_prefix(device.to_bytes()).chain_update(key.as_str()).finalize();
    IdempotencyKey::new(URL_SAFE_NO_PAD.encode(&hash[..16])).map_err(|_| internal())
}
