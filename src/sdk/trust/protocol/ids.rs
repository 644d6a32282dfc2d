//! Values that name an installation or a session.

use oncekey_types::{ByteString, DeviceId, UserId, debug_only};
use oncekey_x3dh::{
    Address, SessionKeys,
    keys::{IdentityPublic, KeyError},
};
use serde::{Deserialize, Serialize};

/// One installation of the application. A device that is reinstalled keeps its id, but is another
/// installation.
#[derive(Clone, PartialEq, Eq)]
pub struct PeerDevice {
    pub user: UserId,
    pub device: DeviceId,
    pub identity: IdentityPublic,
}

impl PeerDevice {
    pub fn address(&self) -> Address {
        Address::new(&self.user, self.device)
    }

    pub fn fingerprint(&self) -> Fingerprint {
        Fingerprint::of(&self.identity)
    }
}

/// Identifies an installation by the bytes of its identity key. The bytes are not hashed. They are
/// only compared and never used as a key, so they need no validation.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(into = "ByteString", try_from = "ByteString")]
pub struct Fingerprint(pub [u8; 32]);

debug_only!(Fingerprint {});

impl Fingerprint {
    pub fn of(identity: &IdentityPublic) -> Self {
        Self(*identity.as_bytes())
    }
}

impl From<Fingerprint> for ByteString {
    fn from(fingerprint: Fingerprint) -> Self {
        fingerprint.0.into()
    }
}

impl TryFrom<ByteString> for Fingerprint {
    type Error = KeyError;

    fn try_from(bytes: ByteString) -> Result<Self, Self::Error> {
        bytes.to_array().map(Self).ok_or(KeyError::Length { bytes: bytes.0.len(), expected: 32 })
    }
}

/// The id of a session: the transcript hash of its handshake. It is the same on both sides, and is
/// not secret.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub struct SessionId(pub [u8; 32]);

impl SessionId {
    /// The session of these keys.
    #[doc(hidden)]
    pub fn of(keys: &SessionKeys) -> Self {
        Self(*keys.transcript().as_bytes())
    }
}
