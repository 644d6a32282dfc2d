//! The format of `src/sdk/client/protocol/packet.rs`, as an attacker would write it down. The test
//! fails if it cannot decode a messenger's packet with it.

use oncekey_types::{AccessKey, Seq, TimestampMs};
use serde::{Deserialize, Serialize};

pub(crate) const HANDSHAKE_AD: &[u8] = b"Oncekey v1 messenger";
pub(crate) const VERSION: u8 = 1;

pub(crate) type MessageId = [u8; 16];
pub(crate) type SessionId = [u8; 32];

#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Packet {
    pub(crate) version: u8,
    pub(crate) list: Seq,
    pub(crate) access_key: Option<AccessKey>,
    pub(crate) pairing_proof: Option<PairingProof>,
    pub(crate) body: Body,
    pub(crate) access_key_version: u64,
}

#[derive(Clone, Serialize, Deserialize)]
pub(crate) enum Body {
    Message {
        transmission: Transmission,
        ciphertext: Ciphertext,
    },
    Notice {
        transmission: Transmission,
    },
    Reply {
        receipts: Vec<MessageId>,
        unreadable: Vec<(MessageId, u32)>,
        answer: Option<Ciphertext>,
    },
    Logout {
        messages: Vec<[u8; 16]>,
    },
}

#[derive(Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Transmission {
    pub(crate) id: MessageId,
    pub(crate) number: u32,
    pub(crate) sent_at: TimestampMs,
}

#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Ciphertext {
    pub(crate) session: SessionId,
    pub(crate) handshake: Option<Vec<u8>>,
    pub(crate) bytes: Vec<u8>,
}

#[derive(Serialize)]
pub(crate) struct Payload<'a> {
    pub(crate) id: MessageId,
    pub(crate) content: Option<Content<'a>>,
    /// A thief's sync messages come from the stolen messenger, so the forger writes none.
    pub(crate) sync: Option<()>,
    pub(crate) sent_at: TimestampMs,
    pub(crate) acks: Acks,
    pub(crate) expires_at: Option<TimestampMs>,
}

#[derive(Default, Serialize)]
pub(crate) struct Acks {
    receipts: Vec<MessageId>,
    settled_before: TimestampMs,
    crossed_session: Option<SessionId>,
}

#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct PairingProof {
    account: [u8; 32],
    tag: [u8; 32],
}

#[derive(Serialize)]
pub(crate) struct Content<'a> {
    pub(crate) id: &'a str,
    pub(crate) body: &'a [u8],
}

impl Ciphertext {
    /// The ratchet key and the number in its chain, which together name the message key.
    pub(crate) fn message_key(&self) -> Vec<u8> {
        [&self.bytes[1..33], &self.bytes[37..41]].concat()
    }

    pub(crate) fn nonce(&self) -> &[u8] {
        let share_bytes = usize::from(u16::from_be_bytes([self.bytes[41], self.bytes[42]]));
        &self.bytes[43 + share_bytes..][..24]
    }
}

impl std::fmt::Display for Body {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Message { transmission: Transmission { id, number, .. }, ciphertext } => {
                write!(f, "message {:02x?}/{number} in {:02x?}", &id[..2], &ciphertext.session[..2])
            }
            Self::Notice { .. } => write!(f, "notice"),
            Self::Logout { .. } => write!(f, "logout"),
            Self::Reply { receipts, unreadable, .. } => {
                write!(f, "{} receipts, {} resend requests", receipts.len(), unreadable.len())
            }
        }
    }
}
