//! Frames between nodes.
//!
//! A frame is a 32-bit big-endian length and that many bytes of bincode, up to
//! [`FRAME_MAX_BYTES`](oncekey_types::limits::FRAME_MAX_BYTES). The first frame of each side is a
//! [`Hello`] or its [`HelloReply`]. A node that is not a member gets only this reply. A member then
//! sends requests, and gets a reply to each, in any order. `node::protocol` lists them.
//!
//! Two nodes use the newest version of the protocol that both speak, and refuse each other if there
//! is none.

use bincode::{
    config::{Configuration, Limit, LittleEndian, Varint},
    enc::write::SizeWriter,
    error::{DecodeError, EncodeError},
};
use bytes::Bytes;
use oncekey_types::limits;
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use tokio_util::codec::LengthDelimitedCodec;

use crate::cluster::{
    identity::{LogPosition, LogProgress},
    member::{Incarnation, Member, Protocols},
};

/// Limits the memory that decoding allocates.
const LIMITED: Configuration<LittleEndian, Varint, Limit<{ limits::FRAME_MAX_BYTES }>> =
    bincode::config::standard().with_limit::<{ limits::FRAME_MAX_BYTES }>();

/// A request from one node to another.
pub(crate) trait Request: Serialize + DeserializeOwned + Send + 'static {
    /// Identifies the request in its frame. Stable, never reuse.
    const KIND: u8;
    type Reply: Serialize + DeserializeOwned + Send + 'static;
}

/// The first frame of the side that dials.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Hello {
    pub(crate) protocols: Protocols,
    pub(crate) cluster: String,
    pub(crate) shards: u16,
    pub(crate) node: u64,
    pub(crate) incarnation: Incarnation,
    pub(crate) progress: LogProgress,
    pub(crate) member: Member,
    pub(crate) purpose: Purpose,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Purpose {
    /// A member wants to send requests to the node `by`.
    Serve { by: u64 },
    /// A node sends one request that needs no membership.
    Ask { kind: u8, request: Bytes },
}

/// The first frame of the side that was dialled.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum HelloReply {
    /// The member is served.
    Welcome {
        protocol: u32,
        node: u64,
        incarnation: Incarnation,
        progress: LogProgress,
    },
    /// The member is not served yet, because its incarnation is unknown: the replying node learns
    /// it when it connects to the member's address itself.
    UnknownIncarnation {
        node: u64,
        incarnation: Incarnation,
        progress: LogProgress,
    },
    /// The reply to [`Purpose::Ask`].
    Answer {
        node: u64,
        reply: Bytes,
    },
    Refused {
        reason: String,
    },
    OtherIncarnation,
    /// The dialling node reported `before` earlier, and its log is behind that now.
    DiskRolledBack {
        before: LogProgress,
    },
    Removed,
}

/// The request follows.
#[derive(Serialize, Deserialize)]
pub(crate) struct RequestHead {
    /// Repeated in the reply.
    pub(crate) id: u64,
    /// The sender's log position.
    pub(crate) position: LogPosition,
    pub(crate) kind: u8,
}

/// The reply follows, or the reason why there is none.
#[derive(Serialize, Deserialize)]
pub(crate) struct ReplyHead {
    pub(crate) id: u64,
    pub(crate) position: LogPosition,
}

pub(crate) fn frames() -> LengthDelimitedCodec {
    LengthDelimitedCodec::builder().max_frame_length(limits::FRAME_MAX_BYTES).new_codec()
}

pub(crate) fn encode(message: &impl Serialize) -> Result<Bytes, EncodeError> {
    // Measuring is cheaper than growing the buffer: most of a message is long byte strings.
    let (config, mut size) = (bincode::config::standard(), SizeWriter::default());
    bincode::serde::encode_into_writer(message, &mut size, config)?;
    let mut bytes = Vec::with_capacity(size.bytes_written);
    bincode::serde::encode_into_std_write(message, &mut bytes, config)?;
    Ok(bytes.into())
}

pub(crate) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, DecodeError> {
    let (message, used) = bincode::serde::borrow_decode_from_slice(bytes, LIMITED)?;
    if used == bytes.len() {
        Ok(message)
    } else {
        Err(DecodeError::Other("bytes follow the message"))
    }
}

/// The head of `frame`, and what follows it.
pub(crate) fn split_head<T: DeserializeOwned>(frame: &Bytes) -> Result<(T, Bytes), DecodeError> {
    let (head, used) = bincode::serde::decode_from_slice(frame, LIMITED)?;
    Ok((head, frame.slice(used..)))
}

/// The versions in a greeting, even if this program cannot decode the rest.
pub(crate) fn protocols_of(hello: &[u8]) -> Result<Protocols, DecodeError> {
    Ok(bincode::serde::decode_from_slice(hello, LIMITED)?.0)
}

/// Decodes and encodes a message; none when it is refused.
#[cfg(feature = "fuzzing")]
pub(crate) fn reencoded<T: Serialize + DeserializeOwned>(bytes: &[u8]) -> Option<Vec<u8>> {
    encode(&decode::<T>(bytes).ok()?).ok().map(Into::into)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_nodes_use_the_newest_version_that_both_speak() {
        let versions = |oldest, newest| Protocols { newest, oldest };
        for (mine, theirs, agreed) in [
            (versions(3, 4), versions(3, 3), Some(3)),
            (versions(3, 4), versions(4, 5), Some(4)),
            (versions(3, 3), versions(4, 5), None),
            (versions(4, 5), versions(2, 2), None),
        ] {
            assert_eq!(mine.agree(theirs), agreed, "{mine} and {theirs}");
            assert_eq!(theirs.agree(mine), agreed, "{theirs} and {mine}");
        }
    }

    #[test]
    fn the_versions_in_a_greeting_of_an_unknown_protocol_are_readable() {
        let coming = encode(&(9u32, 8u32, "whatever follows")).unwrap();
        assert_eq!(protocols_of(&coming).unwrap(), Protocols { newest: 9, oldest: 8 });
    }
}
