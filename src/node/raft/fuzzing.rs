//! Gives fuzz targets, and the tests of frozen bytes, access to the codecs of messages and files.

use std::collections::BTreeMap;

use bytes::{Bytes, BytesMut};
use oncekey_state_machine::outcome::Outcome;
use oncekey_types::{LogIndex, NodeId};
use openraft::{EntryPayload, Membership, vote::leader_id_adv::LeaderId};
use serde::{Serialize, de::DeserializeOwned};
use tokio_util::codec::{Decoder as _, Encoder as _};

use crate::{
    cluster::{
        identity,
        member::Member,
        state::{ClusterCommand, ClusterState},
    },
    node::protocol::{self, RequestVisitor},
    replication::{
        codec::{self, StateHeader},
        types::{Entry, LogId, Proposal, StoredMembership, Vote},
    },
    shard::outcomes::Outcomes,
    transport::wire::{self, Hello, HelloReply, ReplyHead, Request, RequestHead},
};

/// A type of message between nodes, or a part that all messages have.
#[derive(Debug)]
pub struct PeerMessage {
    /// The name of a request or a reply contains the request's number.
    pub name: String,
    /// Encodes the value that a JSON text describes.
    pub encode: fn(&str) -> Result<Vec<u8>, EncodeError>,
    /// Decodes bytes and encodes them again. Returns `None` if they are invalid.
    pub reencode: fn(&[u8]) -> Option<Vec<u8>>,
}

/// The JSON does not describe a value of the type, or the value is too large.
pub type EncodeError = Box<dyn std::error::Error>;

impl PeerMessage {
    /// Everything that nodes send to each other.
    pub fn all() -> Vec<Self> {
        let mut messages = vec![
            Self { name: "Frame".to_owned(), encode: encode_frame, reencode: reencode_frame },
            Self::of::<Hello>("Hello"),
            Self::of::<HelloReply>("HelloReply"),
            Self::of::<RequestHead>("RequestHead"),
            Self::of::<ReplyHead>("ReplyHead"),
            Self { encode: encode_outcomes, ..Self::of::<Outcomes>("Outcomes") },
        ];
        protocol::visit_requests(&mut messages);
        messages
    }

    fn of<T: Serialize + DeserializeOwned>(name: &str) -> Self {
        Self {
            name: name.to_owned(),
            encode: |json| Ok(wire::encode(&serde_json::from_str::<T>(json)?)?.into()),
            reencode: wire::reencoded::<T>,
        }
    }
}

impl RequestVisitor for Vec<PeerMessage> {
    fn visit<R: Request>(&mut self, name: &str) {
        let kind = R::KIND;
        self.push(PeerMessage::of::<R>(&format!("request {kind} {name}")));
        self.push(PeerMessage::of::<Result<R::Reply, String>>(&format!("reply {kind} {name}")));
    }
}

fn encode_frame(json: &str) -> Result<Vec<u8>, EncodeError> {
    Ok(framed(serde_json::from_str(json)?)?)
}

fn reencode_frame(bytes: &[u8]) -> Option<Vec<u8>> {
    let content = wire::frames().decode(&mut BytesMut::from(bytes)).ok()??;
    framed(content.freeze()).ok()
}

fn framed(content: Bytes) -> std::io::Result<Vec<u8>> {
    let mut frame = BytesMut::new();
    wire::frames().encode(content, &mut frame)?;
    Ok(frame.into())
}

/// To serde, the outcomes in a reply are only bytes, because their constructor has encoded them.
fn encode_outcomes(json: &str) -> Result<Vec<u8>, EncodeError> {
    let (outcomes, index): (Vec<Outcome>, LogIndex) = serde_json::from_str(json)?;
    Ok(wire::encode(&Outcomes::new(&outcomes, index))?.into())
}

/// A format of a node's files.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Format {
    Entry,
    Vote,
    LogId,
    /// The header of a group's state, which also comes with a snapshot.
    Header,
    Identity,
    ClusterCommand,
    ClusterState,
}

impl Format {
    pub const ALL: &[Self] = &[
        Self::Entry,
        Self::Vote,
        Self::LogId,
        Self::Header,
        Self::Identity,
        Self::ClusterCommand,
        Self::ClusterState,
    ];

    /// Decodes `bytes` and encodes them again. Returns `None` if they are invalid.
    pub fn reencode(self, bytes: &[u8]) -> Option<Vec<u8>> {
        match self {
            Self::Entry => {
                let entry = codec::decode_entry(&Bytes::copy_from_slice(bytes)).ok()?;
                codec::encode_entry(&entry).ok().map(Into::into)
            }
            Self::Vote => codec::encode_vote(&codec::decode_vote(bytes).ok()?).ok().map(Into::into),
            Self::LogId => {
                codec::encode_log_id(&codec::decode_log_id(bytes).ok()?).ok().map(Into::into)
            }
            Self::Header => {
                codec::encode_header(&codec::decode_header(bytes).ok()?).ok().map(Into::into)
            }
            Self::Identity => identity::reencoded(bytes),
            Self::ClusterCommand => stored(&codec::decode::<ClusterCommand>(bytes).ok()?),
            Self::ClusterState => stored(&codec::decode::<ClusterState>(bytes).ok()?),
        }
    }

    /// Valid encodings, as seeds for the fuzzer.
    pub fn examples(self) -> Vec<Vec<u8>> {
        match self {
            Self::Entry => entries()
                .iter()
                .filter_map(|entry| codec::encode_entry(entry).ok())
                .map(Into::into)
                .collect(),
            Self::Vote => codec::encode_vote(&vote()).ok().map(Into::into).into_iter().collect(),
            Self::LogId => {
                codec::encode_log_id(&log_id()).ok().map(Into::into).into_iter().collect()
            }
            Self::Header => {
                let membership = StoredMembership::new(Some(log_id()), group_members());
                let header =
                    StateHeader { applied: Some(log_id()), membership, ..Default::default() };
                codec::encode_header(&header).ok().map(Into::into).into_iter().collect()
            }
            Self::Identity => vec![IDENTITY.to_vec()],
            Self::ClusterCommand => {
                Vec::from_iter(stored(&ClusterCommand::Remove { node: NodeId(2) }))
            }
            Self::ClusterState => Vec::from_iter(stored(&ClusterState::default())),
        }
    }
}

const IDENTITY: &[u8] = br#"{
  "version": 10,
  "cluster": "oncekey",
  "node": 1,
  "incarnation": 11400714819323198485,
  "peers": { "2": 7, "3": 9 },
  "progress": { "2": { "run": 5, "at_start": 3, "written": 12 } },
  "own_progress": 14,
  "excluded": null,
  "initial_members": null,
  "pinned_version": 1,
  "checksum": 974293960
}"#;

fn stored(record: &impl Serialize) -> Option<Vec<u8>> {
    codec::encode(record).ok().map(Into::into)
}

fn member(number: u64) -> Member {
    Member { peer: format!("10.0.0.{number}:7080"), public: format!("10.0.0.{number}:8080") }
}

fn vote() -> Vote {
    Vote::new_committed(3, NodeId(2))
}

fn log_id() -> LogId {
    LogId::new(LeaderId { term: 3, node_id: NodeId(2) }, 1000)
}

fn group_members() -> Membership<NodeId, Member> {
    let nodes: BTreeMap<_, _> = [1, 2, 3].map(|number| (NodeId(number), member(number))).into();
    Membership::new(vec![nodes.keys().copied().collect()], nodes).unwrap_or_default()
}

fn entries() -> Vec<Entry> {
    let payloads = [
        EntryPayload::Blank,
        EntryPayload::Normal(Proposal::from(Bytes::from_static(b"\x01batch"))),
        EntryPayload::Membership(group_members()),
    ];
    payloads.into_iter().map(|payload| Entry { log_id: log_id(), payload }).collect()
}
