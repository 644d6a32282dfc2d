//! Prekeys as they come out of the servers, in bundles and in counts. They have the fields with
//! which they were [published](crate::keys), and leave out those that are empty.

use oncekey_types::{ByteString, OneTimePreKeyId, SignedPreKeyId, UnixSeconds, key};
use serde::{Deserialize, Serialize};

/// A signed prekey (SPK).
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct SignedPreKey {
    /// The id under which the device stores the private key.
    pub id: SignedPreKeyId,
    /// The public key. In libsignal's format it begins with a type byte.
    pub key: ByteString,
    /// The identity key's signature. An opaque key may have none.
    #[serde(default, skip_serializing_if = "ByteString::is_empty")]
    pub signature: ByteString,
    /// The creation time in Unix seconds, as it was signed. Only Oncekey's format has it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub created: Option<UnixSeconds>,
    /// The expiry time in Unix seconds, as it was signed. Only Oncekey's format has it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expires: Option<UnixSeconds>,
}

/// A one-time or last-resort prekey.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct PreKey {
    /// The id under which the device stores the private key, or 0 if it has published none. In
    /// Oncekey's format, the last-resort prekey has the id of the signed prekey.
    pub id: OneTimePreKeyId,
    /// The public key, or a KeyPackage as an MLSMessage.
    pub key: ByteString,
    /// The identity key's signature, if the key has one. In Oncekey's format, one signature may
    /// cover a batch of prekeys. Its 64 bytes are then followed by up to four hashes, which prove
    /// that this prekey is in the batch.
    #[serde(default, skip_serializing_if = "ByteString::is_empty")]
    pub signature: ByteString,
}

impl From<key::SignedPreKey> for SignedPreKey {
    fn from(stored: key::SignedPreKey) -> Self {
        let key::SignedPreKey { id, key, signature, created, expires, kem: _ } = stored;
        Self { id, key, signature, created, expires }
    }
}

impl From<key::OneTimePreKey> for PreKey {
    fn from(key::OneTimePreKey { id, key, signature }: key::OneTimePreKey) -> Self {
        Self { id, key, signature }
    }
}
