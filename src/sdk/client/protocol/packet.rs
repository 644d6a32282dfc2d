//! The formats that messengers exchange, encoded with
//! [postcard](https://postcard.jamesmunns.com/wire-format).
//!
//! There are three layers. An *envelope* ([`oncekey_x3dh::envelope`]) hides and authenticates the
//! sender. It holds a [`Packet`], which a device can read even if it has lost its sessions. So
//! receipts and resend requests still work when a session is broken. Only the innermost layer, a
//! [`Payload`], is protected by the Double Ratchet.
//!
//! The order of fields and variants defines the format. A reader ignores any bytes after the last
//! field of a [`Packet`] or a [`Payload`], so a later release may append fields that an earlier one
//! does not need. Any other change needs a new [`VERSION`]. A reader that gets a packet of a newer
//! version reports it to its user, and sends no receipt.
//!
//! postcard fails on a missing field, even on an `Option`. So that later release must decode
//! today's fields with `take_from_bytes`, and count an empty rest as the absence of the new ones.
//! [`Acks`] cannot grow, because it is in the middle of a [`Payload`].

use std::time::Duration;

use oncekey_trust::{
    Statements,
    protocol::{PairingProof, SessionId, SharedAccessKey},
};
use oncekey_types::{AccessKey, Seq, TimestampMs, UserId};
use serde::{Deserialize, Serialize};

/// The associated data of a messenger's handshakes, which keeps them apart from those of other
/// applications.
pub(crate) const HANDSHAKE_AD: &[u8] = b"Oncekey v1 messenger";

/// The first byte of a [`Packet`].
pub(crate) const VERSION: u8 = 1;

/// The longest id that an application can give a message.
pub(crate) const ID_MAX_BYTES: usize = 64;
/// The longest body of a message.
pub(crate) const BODY_MAX_BYTES: usize = 64 * 1024;

/// How long after its first transmission a message may still be resent in another session.
pub(crate) const REPAIR_WINDOW: Duration = Duration::from_secs(7 * 24 * 60 * 60);

/// Names a message on all devices that get it. It is random.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct MessageId(pub(crate) [u8; 16]);

/// One attempt to send a message to a device.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Transmission {
    pub(crate) id: MessageId,
    /// Counts from 1. It distinguishes a retransmission from a mailbox that has delivered the same
    /// bytes twice.
    pub(crate) number: u32,
    /// When the message was written.
    pub(crate) sent_at: TimestampMs,
}

/// The body of an envelope.
#[derive(Serialize, Deserialize)]
pub(crate) struct Packet {
    pub(crate) version: u8,
    /// The `seq` of the device list of the sender's user. A recipient who has pinned an older list
    /// stops relying on it. With a receipt, it also says which devices may still get the message.
    pub(crate) list: Seq,
    /// The access key of the sender's user, for that user's contacts and other devices.
    pub(crate) access_key: Option<AccessKey>,
    /// For a device that the sender has paired, the [proof](super::PairingCode) of the account key.
    pub(crate) pairing_proof: Option<PairingProof>,
    pub(crate) body: Body,
    /// The version under which the servers have `access_key`.
    pub(crate) access_key_version: u64,
}

impl Packet {
    pub(crate) fn shared_access_key(&self) -> Option<SharedAccessKey> {
        let key = self.access_key?;
        Some(SharedAccessKey { key, list: self.list, version: self.access_key_version })
    }
}

#[derive(Serialize, Deserialize)]
pub(crate) enum Body {
    /// A [`Payload`].
    Message { transmission: Transmission, ciphertext: Ciphertext },
    /// Has no payload. It only delivers the packet's `list` and `access_key`, after a change.
    Notice { transmission: Transmission },
    /// The reply to messages and notices. It gets no reply itself: if it is lost, the peer
    /// retransmits the messages, and is answered again.
    Reply {
        receipts: Vec<MessageId>,
        /// These transmissions could not be decrypted, and must be resent in a new session.
        unreadable: Vec<(MessageId, u32)>,
        /// A ratchet message with [`Acks`], in a session in which messages have arrived.
        /// It acknowledges the handshake, and advances the ratchet even if only one side writes.
        answer: Option<Ciphertext>,
    },
    /// The sender has logged out. This gets no reply, and counts only while the sender is not
    /// registered on the servers.
    Logout {
        /// Always empty, and ignored. Version 0.1.0 has put hashes of messages here.
        unused: Vec<[u8; 16]>,
    },
}

/// A message of the Double Ratchet.
#[derive(Serialize, Deserialize)]
pub(crate) struct Ciphertext {
    pub(crate) session: SessionId,
    /// The first message of the handshake, which is repeated until the peer answers in this
    /// session. It contains a [`HandshakePayload`].
    pub(crate) handshake: Option<Vec<u8>>,
    pub(crate) bytes: Vec<u8>,
}

/// The payload of a messenger's handshake. A new session that replaces a working one may come from
/// the thief of an identity key, and is reported to the user. With these fields, the sender shows
/// that it still has its earlier sessions (see `messenger::steps::sessions`).
#[derive(Serialize, Deserialize)]
pub(crate) struct HandshakePayload {
    pub(crate) renewal_token: RenewalToken,
    /// A ratchet message in the active session that the recipient has begun. It proves that the
    /// sender still has that session, which the thief of an identity key does not.
    pub(crate) crossing_proof: Option<Vec<u8>>,
}

/// Links a new session to an earlier one of the same sender. If a session stays unanswered for a
/// month, the sender *renews* it with fresh prekeys, and puts the same secret into both handshakes.
/// The thief of an identity key does not know the secret. Both sides erase it once the session is
/// answered.
#[derive(Clone, Copy, PartialEq, Serialize, Deserialize)]
pub(crate) struct RenewalToken {
    pub(crate) secret: [u8; 16],
    /// How many renewals came before, since handshakes can arrive in any order.
    pub(crate) generation: u32,
}

/// The plaintext of a [`Body::Message`].
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Payload {
    /// A copy of the id in the packet. The packet is outside the ratchet, so the thief of an
    /// identity key could change the id there.
    pub(crate) id: MessageId,
    pub(crate) content: Option<Content>,
    /// Only for the other devices of the sender's user.
    pub(crate) sync: Option<SyncMessage>,
    /// Repeats the time in the packet, for the same reason as `id`.
    pub(crate) sent_at: TimestampMs,
    pub(crate) acks: Acks,
    /// From this time on, the recipient neither shows nor confirms the message.
    pub(crate) expires_at: Option<TimestampMs>,
}

impl Payload {
    /// Returns a copy without the sync message, for a recipient, who must not learn of the other
    /// recipients.
    pub(crate) fn without_sync(&self) -> Self {
        Self { content: self.content.clone(), sync: None, acks: self.acks.clone(), ..*self }
    }
}

/// What the application has given to `send`.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct Content {
    pub(crate) id: String,
    pub(crate) body: Vec<u8>,
}

/// The acknowledgements that every ratchet message carries.
///
/// A sender keeps a message until its receipt arrives. A malicious mailbox could drop only the
/// receipts, so that the messages stay stored, and an attacker who later steals the recipient's
/// keys could ask for them again. So every ratchet message repeats the receipts until the peer
/// shows that it no longer waits for them.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct Acks {
    pub(crate) receipts: Vec<MessageId>,
    /// The sender no longer waits for receipts of the messages that it wrote before this time, so
    /// the recipient can stop repeating those.
    pub(crate) settled_before: TimestampMs,
    /// Another session that the sender has begun, and that is still unanswered. When its handshake
    /// arrives, the recipient knows that both sides began a session at the same time, and that no
    /// session was lost.
    pub(crate) crossed_session: Option<SessionId>,
}

/// What the devices of a user tell each other.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct SyncMessage {
    /// The users to whom the content was sent.
    pub(crate) recipients: Vec<UserId>,
    pub(crate) contacts: Vec<ContactUpdate>,
    /// Set only in the last part of a snapshot of all contacts. It lists the ids of the other
    /// parts.
    pub(crate) snapshot: Option<Vec<MessageId>>,
    /// The sender was restored from a backup, and asks for all contacts.
    pub(crate) requests_snapshot: bool,
}

#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct ContactUpdate {
    pub(crate) user: UserId,
    pub(crate) statements: Statements,
}
