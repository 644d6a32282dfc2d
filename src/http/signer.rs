//! Signatures of a device's requests.
//!
//! Each attempt is signed again with the device's authentication key (RFC 9421). The signature is
//! valid for one minute, and only for the host that the attempt goes to. If a write is replayed
//! within that minute, the server takes it for a retry.

use std::{fmt, sync::Arc, time::Duration};

use oncekey_api::signature::{Components, LIFETIME_MAX_S, Parameters, content_digest, signature};
use oncekey_types::{TimestampMs, UnixSeconds, debug_only};
use oncekey_x3dh::keys::{AuthenticationKeyPair, AuthenticationPublic};

/// The HTTP methods that the servers' interface uses. Displays as in a request line.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Method {
    /// Reads a user, the counts of a device's keys, or its events.
    Get,
    /// Sets an access key or a device list.
    Put,
    /// Fetches bundles, publishes keys, or reports failures.
    Post,
    /// Removes a device.
    Delete,
}

impl fmt::Display for Method {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Get => "GET",
            Self::Put => "PUT",
            Self::Post => "POST",
            Self::Delete => "DELETE",
        })
    }
}

/// Signs the attempts of one call.
#[derive(Clone)]
pub struct Signer {
    key_id: String,
    key: Arc<AuthenticationKeyPair>,
    /// When the call started.
    started_at: TimestampMs,
}

/// The fields of a request that is signed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SignatureFields {
    /// The value of the header `content-digest`: the hash of the body (RFC 9530).
    pub content_digest: String,
    /// The value of the header `signature-input`: what is signed, by which key, and for how long
    /// (RFC 9421).
    pub signature_input: String,
    /// The value of the header `signature`, made with the authentication key (RFC 9421).
    pub signature: String,
}

impl Signer {
    /// Creates the signer for a call that starts at `started_at`. `key_id` names the device.
    pub fn new(key_id: String, key: Arc<AuthenticationKeyPair>, started_at: TimestampMs) -> Self {
        Self { key_id, key, started_at }
    }

    /// The name of the device, as its signatures state it.
    pub fn key_id(&self) -> &str {
        &self.key_id
    }

    /// The key that verifies the signatures.
    pub fn public_key(&self) -> &AuthenticationPublic {
        self.key.public()
    }

    /// Signs an attempt for the node at `authority`. `elapsed` is the time since the call started,
    /// and `target` is the path with the query.
    pub fn sign(
        &self,
        method: Method,
        authority: &str,
        target: &str,
        body: &[u8],
        elapsed: Duration,
    ) -> SignatureFields {
        let created = UnixSeconds(self.started_at.to_seconds().0.saturating_add(elapsed.as_secs()));
        let parameters = Parameters {
            created,
            expires: UnixSeconds(created.0.saturating_add(LIFETIME_MAX_S)),
            key_id: &self.key_id,
        };
        let parameters = parameters.to_string();

        let content_digest = content_digest(body);
        let split = target.split_once('?');
        let path = split.map_or(target, |(path, _)| path);
        let query = split.map(|(_, query)| query);
        let method = method.to_string();
        let components =
            Components { method: &method, authority, path, query, content_digest: &content_digest };

        let signed = self.key.sign(components.base(&parameters).as_bytes());
        SignatureFields {
            signature: signature(signed.as_bytes()),
            signature_input: format!("{}={parameters}", oncekey_api::signature::LABEL),
            content_digest,
        }
    }
}

debug_only!(Signer {});
