//! What messengers say to each other, in [postcard](https://postcard.jamesmunns.com/wire-format).
//!
//! There are three layers. An *envelope* ([`oncekey_x3dh::envelope`]) hides and authenticates the sender. It holds a
//! [`Packet`], which a device can read even if it has lost its sessions. So receipts and requests for repair need no
//! session, and cannot break with one. Only the innermost layer, a [`Payload`], is protected by the Double Ratchet.
//!
//! The order of fields and variants is the format. A reader ignores bytes after the last field of a [`Packet`] and of a
//! [`Payload`], and confirms the message. So a later version may add there what an earlier one can do without. Any other
//! change needs another [`VERSION`]. An earlier reader reports such a packet to its user and does not confirm it.

use oncekey_types::{AccessKey, Seq, TimestampMs, UserId};
use serde::{Deserialize, Serialize};
use zeroize::Zeroizing;

/// The associated data of a messenger's handshakes, which keeps them apart from those of other applications.
pub(crate) const HANDSHAKE_AD: &[u8] = b"Oncekey v1 messenger";

/// The first byte of a [`Packet`].
pub(crate) const VERSION: u8 = 1;

/// Names a message on all devices that get it. It is random.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct MessageId(pub(crate) [u8; 16]);

/// One of the times that a message was sent to a device.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Transmission {
    pub(crate) id: MessageId,
    /// Counts from 1. It tells a sender who is still waiting from a mailbox that has delivered the same bytes twice.
    pub(crate) number: u32,
    /// When the message was written.
    pub(crate) sent_at: TimestampMs,
}

/// The body of an envelope.
#[derive(Serialize, Deserialize)]
pub(crate) struct Packet {
    pub(crate) version: u8,
    /// The position of the device list of the sender's user. A recipient stops trusting an older one.
    pub(crate) list: Seq,
    /// The access key of the sender's user, if the recipient may have it.
    pub(crate) access_key: Option<AccessKey>,
    /// For a device that the sender has paired, the [proof](super::PairingCode) of the account key.
    pub(crate) pairing_proof: Option<[u8; 32]>,
    pub(crate) body: Body,
}

#[derive(Serialize, Deserialize)]
pub(crate) enum Body {
    /// A [`Payload`].
    Message { transmission: Transmission, ciphertext: Ciphertext },
    /// The list or the access key in the packet is new.
    Notice { transmission: Transmission },
    /// The answer to messages and notices. It gets no answer itself: if it is lost, they are sent again.
    Reply {
        receipts: Vec<MessageId>,
        /// These transmissions could not be decrypted, and are wanted again in a new session.
        unreadable: Vec<(MessageId, u32)>,
        /// An empty message for each session of the receipts. It answers the handshake, and turns the ratchet even if
        /// only one side writes.
        answers: Vec<Ciphertext>,
    },
}

/// A message of the Double Ratchet.
#[derive(Serialize, Deserialize)]
pub(crate) struct Ciphertext {
    pub(crate) session: [u8; 32],
    /// The first message of the handshake, until it is answered. Its payload is the generation of the session.
    pub(crate) handshake: Option<Vec<u8>>,
    pub(crate) bytes: Vec<u8>,
}

/// The plaintext of a [`Body::Message`].
#[derive(Serialize, Deserialize)]
pub(crate) struct Payload {
    /// The same as in the packet, where the thief of an identity key could change it.
    pub(crate) id: MessageId,
    pub(crate) text: Option<Text>,
    /// Only for the other devices of the sender's user.
    pub(crate) own: Option<OwnNews>,
}

/// What the application has given to `send`.
#[derive(Serialize, Deserialize)]
pub(crate) struct Text {
    pub(crate) id: String,
    pub(crate) bytes: Vec<u8>,
}

/// What the devices of a user tell each other, so that each can reach every contact without a name.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct OwnNews {
    /// The version of the user's access key when this was written.
    pub(crate) version: u64,
    /// That key, and the users who must not get it.
    pub(crate) access_key: Option<(AccessKey, Vec<UserId>)>,
    /// The messages with the other contacts, if there are too many for one.
    pub(crate) other_parts: Vec<MessageId>,
    /// With a text, these are its recipients.
    pub(crate) contacts: Vec<KnownUser>,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct KnownUser {
    pub(crate) user: UserId,
    /// None if the user was written to by name.
    pub(crate) access_key: Option<AccessKey>,
    /// The account key that the sender has pinned, so that no server can show another to the sender's other devices.
    pub(crate) account: Option<[u8; 32]>,
    /// Whether the user gets the access key of the sender's user.
    pub(crate) is_shared: bool,
}

/// Encodes a value of this module, or a record of the key store.
pub(crate) fn encode(value: &impl Serialize) -> Zeroizing<Vec<u8>> {
    #[expect(clippy::expect_used, reason = "only a sequence of unknown length cannot be encoded")]
    Zeroizing::new(postcard::to_allocvec(value).expect("the value can be encoded"))
}

/// Decodes what [`encode`] has made. It allocates no more than the bytes can fill.
pub(crate) fn decode<T: serde::de::DeserializeOwned>(bytes: &[u8]) -> Option<T> {
    postcard::from_bytes(bytes).ok()
}
