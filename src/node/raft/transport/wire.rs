//! Frames between nodes.
//!
//! A frame is a 32-bit big-endian length and that many bytes of bincode, up to
//! [`FRAME_MAX_BYTES`](oncekey_types::limits::FRAME_MAX_BYTES). The first frame of each side is a
//! [`Hello`] or its [`HelloReply`]. A node that is not a member gets only this reply. A member then
//! sends requests, and gets a reply to each, in any order. `node::protocol` lists them.
//!
//! Two nodes use the newest version of the protocol that both speak, and refuse each other if there
//! is none. Most changes need no new version: a node refuses a request that it does not know, and
//! ignores the bytes after the last field of a message. CONTRIBUTING.md says how to use both.

use bincode::error::DecodeError;
use bytes::Bytes;
use oncekey_state_machine::codec::{self, TooLarge, decode_limit};
use oncekey_types::{NodeId, limits};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use tokio_util::codec::LengthDelimitedCodec;

use crate::cluster::{
    identity::{LogPosition, LogProgress},
    member::{Incarnation, Member, Protocols},
};

/// The MTU of a network with jumbo frames, which is the largest that is common.
const PACKET_MAX_BYTES: usize = 9216;

/// Bytes without meaning, which make a message fill at least one packet of the largest size.
///
/// If the MTU of a path is smaller than its ends assume, as after a change to a VPN, only large
/// packets are lost. Small messages would then make a node look healthy that no upload reaches. So
/// greetings and some pings are padded, and such a path fails like one that is cut.
#[derive(Default, Debug, Serialize, Deserialize)]
pub(crate) struct Padding(Bytes);

impl Padding {
    pub(crate) const fn full_packet() -> Self {
        Self(Bytes::from_static(&[0; PACKET_MAX_BYTES]))
    }
}

/// A request from one node to another.
pub(crate) trait Request: Serialize + DeserializeOwned + Send + 'static {
    /// Identifies the request in its frame. Never reuse a number.
    const KIND: u8;
    /// The connection that carries the request and its reply.
    const CLASS: Class;
    type Reply: Serialize + DeserializeOwned + Send + 'static;
}

/// Selects one of the three connections to a member. The position of each variant is part of the
/// protocol, so never reorder or reuse one.
///
/// TCP delivers in order, so a heartbeat behind megabytes of entries, bundles or snapshot would be
/// late, and its node would count as lost. A queue with priorities would not help, because most of
/// these bytes already wait in the kernel.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub(crate) enum Class {
    /// Entries, snapshots, fetches and reads: their size or number depends on clients.
    Data,
    /// The small requests that decide who is alive and who leads.
    Control,
    /// The writes of clients on their way to a leader. On a slow link, fetches would wait for
    /// seconds behind them.
    Writes,
}

/// The first frame of the side that dials.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Hello {
    pub(crate) protocols: Protocols,
    pub(crate) cluster: String,
    pub(crate) node: NodeId,
    pub(crate) incarnation: Incarnation,
    pub(crate) progress: LogProgress,
    pub(crate) member: Member,
    pub(crate) purpose: Purpose,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Purpose {
    /// A member wants to send requests to the node `by`.
    Serve { by: NodeId, class: Class, is_relayed: bool, padding: Padding },
    /// A node sends one request that needs no membership.
    Ask { kind: u8, request: Bytes },
    /// A member wants the node `by` to pass the bytes of this connection on to the member `to`, on
    /// their way to `target`. See [`routes`](crate::transport::routes).
    Relay { by: NodeId, to: NodeId, target: NodeId, class: Class },
}

/// The first frame of the side that was dialled. Each `incarnation` is that side's own.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum HelloReply {
    /// The member is served, or its bytes are relayed.
    Welcome {
        protocol: u32,
        node: NodeId,
        incarnation: Incarnation,
        progress: LogProgress,
        padding: Padding,
    },
    /// The member is not served yet, because its incarnation is unknown: the replying node learns
    /// it when it connects to the member's address itself.
    UnknownIncarnation {
        node: NodeId,
        incarnation: Incarnation,
        progress: LogProgress,
    },
    /// The reply to [`Purpose::Ask`].
    Reply {
        node: NodeId,
        reply: Bytes,
    },
    Refused {
        reason: String,
    },
    /// The dialling node had another disk before.
    IncarnationMismatch {
        incarnation: Incarnation,
    },
    /// The log of the dialling node is behind what that node reported earlier.
    DiskRolledBack,
    /// The dialling node was removed from the cluster.
    Removed {
        incarnation: Incarnation,
    },
}

/// The beginning of a frame with a request.
#[derive(Serialize, Deserialize)]
pub(crate) struct RequestHead {
    /// Repeated in the reply.
    pub(crate) id: u64,
    /// The sender's log position.
    pub(crate) position: LogPosition,
    pub(crate) kind: u8,
}

/// The beginning of a frame with a reply, or with the reason why there is none.
#[derive(Serialize, Deserialize)]
pub(crate) struct ReplyHead {
    pub(crate) id: u64,
    pub(crate) position: LogPosition,
}

pub(crate) fn frames() -> LengthDelimitedCodec {
    LengthDelimitedCodec::builder().max_frame_length(limits::FRAME_MAX_BYTES).new_codec()
}

/// Encodes a message.
///
/// Fails if it is longer than [`MESSAGE_MAX_BYTES`](limits::MESSAGE_MAX_BYTES). Any message within
/// that limit fits into a frame with its head, and can be decoded.
pub(crate) fn encode(message: &impl Serialize) -> Result<Bytes, TooLarge> {
    let size = codec::size(message);
    TooLarge::check(size, limits::MESSAGE_MAX_BYTES, "bytes")?;
    let mut bytes = Vec::with_capacity(size);
    codec::append(message, &mut bytes);
    Ok(bytes.into())
}

/// Encodes the reply that refuses a request for this `reason`.
pub(crate) fn refusal(reason: &str) -> Bytes {
    let mut bytes = Vec::new();
    codec::append(&Err::<(), _>(reason), &mut bytes);
    bytes.into()
}

/// The frame of an encoded `reply`.
pub(crate) fn reply_frame(head: &ReplyHead, reply: &[u8]) -> Vec<u8> {
    let mut frame = Vec::with_capacity(codec::size(head) + reply.len());
    codec::append(head, &mut frame);
    frame.extend_from_slice(reply);
    frame
}

/// Decodes a message, and ignores the fields that a later release has appended to it.
pub(crate) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, DecodeError> {
    Ok(take(bytes)?.0)
}

/// The head of `frame`, and what follows it.
pub(crate) fn split_head<T: DeserializeOwned>(frame: &Bytes) -> Result<(T, Bytes), DecodeError> {
    let (head, used) = take(frame)?;
    Ok((head, frame.slice(used..)))
}

/// Decodes only the protocol versions at the start of a greeting. That works even if the rest has a
/// format that this program does not know.
pub(crate) fn protocols_of(hello: &[u8]) -> Result<Protocols, DecodeError> {
    decode(hello)
}

/// The first value of `bytes`, and its length.
fn take<T: DeserializeOwned>(bytes: &[u8]) -> Result<(T, usize), DecodeError> {
    const SHORT: usize = decode_limit(limits::HELLO_MAX_BYTES);
    const LONG: usize = decode_limit(limits::FRAME_MAX_BYTES);

    let config = bincode::config::standard();
    // Anybody can send a greeting, so a length in one must not make this node allocate much.
    if bytes.len() <= limits::HELLO_MAX_BYTES {
        bincode::serde::borrow_decode_from_slice(bytes, config.with_limit::<SHORT>())
    } else {
        bincode::serde::borrow_decode_from_slice(bytes, config.with_limit::<LONG>())
    }
}

/// Decodes a message and encodes it again. Returns `None` if it is invalid.
#[cfg(feature = "test-util")]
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
    #[ignore = "slow"]
    fn the_longest_message_fits_into_a_frame_and_is_decoded() {
        let position = LogPosition(u64::MAX);
        let head = ReplyHead { id: u64::MAX, position };
        // Small numbers need the highest limit. The length of this many takes five bytes.
        let mut numbers = vec![0u64; limits::MESSAGE_MAX_BYTES - 5];
        let frame = reply_frame(&head, &encode(&numbers).unwrap());
        assert!(frame.len() <= limits::FRAME_MAX_BYTES);
        let (_, reply) = split_head::<ReplyHead>(&frame.into()).unwrap();
        assert!(decode::<Vec<u64>>(&reply).unwrap() == numbers);
        numbers.push(0);
        assert!(encode(&numbers).is_err());
    }

    #[test]
    fn a_field_that_a_later_release_appends_is_ignored() {
        let later = encode(&Ok::<_, String>((NodeId(7), "a new field"))).unwrap();
        assert_eq!(decode::<Result<NodeId, String>>(&later).unwrap(), Ok(NodeId(7)));
    }

    #[test]
    fn the_versions_in_a_greeting_of_an_unknown_protocol_are_readable() {
        let coming = encode(&(9u32, 8u32, "whatever follows")).unwrap();
        assert_eq!(protocols_of(&coming).unwrap(), Protocols { newest: 9, oldest: 8 });
    }
}
