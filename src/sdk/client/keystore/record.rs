//! Sessions and prekeys as the key store keeps them.

use oncekey_trust::protocol::{Reason, SessionId};
use oncekey_types::{OneTimePreKeyId, SignedPreKeyId, TimestampMs, debug_only};
use oncekey_x3dh::{
    Address, SessionKeys, Suite,
    keys::{IdentityPublic, OneTimePreKeyPair, OneTimePreKeyPublic},
};

use crate::protocol::HeldSignedPreKey;

/// Why a device does not hold the secret of one of its prekeys.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum MissingPreKey {
    /// The signed prekey was rotated longer ago than
    /// [`retain_for_s`](crate::config::Lifetimes::retain_for_s).
    #[error("was deleted after it was replaced at {replaced}")]
    Expired {
        /// When a server accepted the successor of the signed prekey.
        replaced: TimestampMs,
    },
    /// A server invented the id.
    #[error("was never created on this device")]
    NeverMade,
    /// The device discarded all its prekeys since, because it was restored from a backup.
    #[error("was discarded when the device was restored")]
    Discarded,
    /// The prekey was erased for its age or to make room, or its id was skipped.
    #[error("is too old to be remembered")]
    Forgotten,
}

/// What a device knows of one of its signed prekeys.
pub(crate) enum SignedPreKeyRecord {
    Held(Box<HeldSignedPreKey>),
    Gone(MissingPreKey),
}

#[cfg(test)]
impl SignedPreKeyRecord {
    pub(crate) fn held(self) -> Option<HeldSignedPreKey> {
        match self {
            Self::Held(held) => Some(*held),
            Self::Gone(_) => None,
        }
    }
}

/// What a device knows of one of its one-time prekeys.
pub(crate) enum OneTimePreKeyRecord {
    Held(OneTimePreKeyPair),
    /// It has served a handshake and its secret is erased.
    Used(OneTimePreKeyPublic),
    Gone(MissingPreKey),
}

/// The result of storing a session that this device starts.
pub(crate) enum Started {
    Stored(Peer),
    Untrusted(Reason),
    /// This device has used the same one-time prekey of the peer before, in this session.
    OneTimePreKeyUsed(SessionId),
}

/// Which side started a session. The numbers are stable and must never be reused.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u8)]
pub enum Role {
    /// This device sent the first message.
    Initiator = 1,
    /// The peer sent the first message.
    Responder = 2,
}

impl Role {
    pub(super) fn from_number(number: u8) -> Option<Self> {
        [Self::Initiator, Self::Responder].into_iter().find(|role| *role as u8 == number)
    }
}

/// The other device of a session.
///
/// Anybody can send a first message and claim to be somebody else. Show a name only when it is
/// confirmed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Peer {
    /// The device is on its user's signed list, and the transparency log, if there is one, has no
    /// other account key. A session is not confirmed while a change of that key is undecided or
    /// rejected, so read it again before you show a name or send in it.
    Confirmed(Address),
    /// The device claims this address; nobody has confirmed it, or something contradicts it. See
    /// [`refresh_device_list`](crate::handshake::Client::refresh_device_list).
    Unverified {
        /// The user and the device that the peer says it is. Do not show it as a fact.
        claimed: Address,
    },
}

impl Peer {
    /// The address, when it is confirmed.
    pub fn confirmed(&self) -> Option<&Address> {
        match self {
            Self::Confirmed(address) => Some(address),
            Self::Unverified { .. } => None,
        }
    }

    /// The address, confirmed or not.
    pub(crate) fn claimed(&self) -> &Address {
        match self {
            Self::Confirmed(address) | Self::Unverified { claimed: address } => address,
        }
    }
}

/// The result of a handshake, from which a ratchet can start.
pub struct Session {
    /// The hash of the handshake, by which both sides know the session.
    pub id: SessionId,
    /// Whether this device has sent the first message or received it.
    pub role: Role,
    /// The other device, and whether it was confirmed when this value was read.
    pub peer: Peer,
    /// The identity key (IK) that the peer has used in the handshake.
    pub peer_identity: IdentityPublic,
    /// The responder's signed prekey.
    pub signed_prekey: SignedPreKeyId,
    /// The responder's one-time prekey, if one was used.
    pub one_time_prekey: Option<OneTimePreKeyId>,
    /// Whether the handshake was post-quantum.
    pub suite: Suite,
    /// The peer was removed or its key is no longer trusted, or this device has discarded its
    /// prekeys. The keys in the key store are erased; delete your ratchet.
    pub is_ended: bool,
    /// The root key and the first chain key, until they are erased.
    pub keys: Option<SessionKeys>,
}

debug_only!(Session { id, role });
