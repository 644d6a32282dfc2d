//! Access keys, with which contacts anonymously read a user's devices and fetch their bundles.

use sha2::{Digest as _, Sha256};

use crate::{TimestampMs, UserId, debug_only};

/// A secret that a user shares with all contacts. A request about that user may carry it in place
/// of a token.
///
/// The servers store only its [hash](Self::hash_for).
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub struct AccessKey([u8; 16]);

impl AccessKey {
    /// Wraps 16 bytes, which must come from a secure random generator.
    pub const fn from_bytes(bytes: [u8; 16]) -> Self {
        Self(bytes)
    }

    /// The secret bytes.
    pub const fn as_bytes(&self) -> &[u8; 16] {
        &self.0
    }

    /// Returns the hash that the servers store for this key of `user`:
    /// `SHA-256("Oncekey v1 access key" ‖ key ‖ user)`.
    pub fn hash_for(&self, user: &UserId) -> AccessKeyHash {
        let hash = Sha256::new_with_prefix("Oncekey v1 access key");
        AccessKeyHash(hash.chain_update(self.0).chain_update(user.as_bytes()).finalize().into())
    }
}

debug_only!(AccessKey {});

/// The hash of an access key and its user. It authorizes no request and does not reveal the key. In
/// JSON it is base64url without padding.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub struct AccessKeyHash(pub [u8; 32]);

// In a log, the hash would identify its user.
debug_only!(AccessKeyHash {});

/// A user's access key as the servers store it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct HashedAccessKey {
    /// When the device chose to set this key, in Unix milliseconds. The latest key wins.
    pub time: TimestampMs,
    /// The hash of the key and its user.
    pub hash: AccessKeyHash,
}

#[cfg(feature = "serde")]
mod encoding {
    use alloc::string::String;

    use serde::{Deserialize, Deserializer, Serialize, Serializer, de::Error as _};

    use super::{AccessKey, AccessKeyHash};
    use crate::{ByteString, octets};

    impl AccessKey {
        /// The secret in base64url without padding, as a request carries it.
        pub fn to_text(&self) -> String {
            ByteString::from(self.0).to_text()
        }

        /// Reverses [`to_text`](Self::to_text); `None` if `text` does not encode 16 bytes.
        pub fn from_text(text: &str) -> Option<Self> {
            ByteString::from_text(text)?.to_array().map(Self)
        }
    }

    /// The secret is serialized only for messages between devices and for their key stores. It
    /// never appears in the body of a request.
    impl Serialize for AccessKey {
        fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
            self.0.serialize(serializer)
        }
    }

    impl<'de> Deserialize<'de> for AccessKey {
        fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
            Deserialize::deserialize(from).map(Self)
        }
    }

    impl Serialize for AccessKeyHash {
        fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
            if serializer.is_human_readable() {
                ByteString::from(self.0).serialize(serializer)
            } else {
                octets::serialize(&self.0, serializer)
            }
        }
    }

    impl<'de> Deserialize<'de> for AccessKeyHash {
        fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
            if !from.is_human_readable() {
                return octets::deserialize(from).map(Self);
            }

            let bytes = ByteString::deserialize(from)?.to_array();
            bytes.map(Self).ok_or_else(|| D::Error::custom("the hash must be 32 bytes long"))
        }
    }
}

#[cfg(test)]
mod tests {
    use alloc::format;

    use super::*;

    /// The example of `docs/reference/access-keys.md`, computed with Python's `hashlib`.
    #[test]
    fn the_hash_follows_its_formula_and_debug_output_shows_neither_key_nor_hash() {
        let key = AccessKey::from_text("AAECAwQFBgcICQoLDA0ODw").unwrap();
        let hash = key.hash_for(&UserId::new("bob").unwrap());
        let json = serde_json::to_string(&hash).unwrap();
        assert_eq!(json, "\"ux0768idYD7S_mMBxh9UmfcWOmya67U1Kb9sVXLN7GM\"");
        assert_eq!(serde_json::from_str::<AccessKeyHash>(&json).unwrap(), hash);
        assert_eq!(format!("{key:?} {hash:?}"), "AccessKey { .. } AccessKeyHash { .. }");
    }
}
