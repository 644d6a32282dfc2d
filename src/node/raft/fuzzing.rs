//! Gives fuzz targets access to the decoders of frames and files.

use std::collections::BTreeMap;

use bytes::Bytes;
use oncekey_state_machine::{
    ClusterVersion, Ownership,
    command::{Caller, Command, Fetch, Ingest, RawRecord},
    outcome::{Outcome, Refusal},
    query::Query,
};
use oncekey_types::{CallerId, HashRange, IdempotencyKey, LogIndex, NodeId, ShardId, UserId};
use openraft::{
    EntryPayload, Membership, raft::AppendEntriesRequest, vote::leader_id_adv::LeaderId,
};
use serde::Serialize;

use crate::{
    cluster::{
        identity::{self, LogPosition, LogProgress},
        known_members::MemberList,
        member::{Announcement, Incarnation, Location, Member, NodeInfo, Protocols},
        state::{ClusterCommand, ClusterState},
    },
    membership::{group::Propose, join::Join},
    node::protocol,
    replication::{
        codec::{self, StateHeader},
        network::Append,
        outgoing::PullSnapshot,
        types::{Entry, LogId, Proposal, StoredMembership, Vote},
    },
    requests::follower_read::ReadLeader,
    shard::forwarder::{ForwardCommands, Outcomes},
    transport::{
        pool::{ListPeers, Peers},
        wire::{self, Class, Hello, HelloReply, Purpose, Request, RequestHead},
    },
};

/// A format that this crate decodes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Format {
    Hello,
    HelloReply,
    Request,
    /// A reply. The head of its request comes first, because it has the kind.
    Reply,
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
    /// The protocol between nodes.
    pub const PEERS: &[Self] = &[Self::Hello, Self::HelloReply, Self::Request, Self::Reply];
    /// The files of a node.
    pub const DISK: &[Self] = &[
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
            Self::Hello => wire::reencoded::<Hello>(bytes),
            Self::HelloReply => wire::reencoded::<HelloReply>(bytes),
            Self::Request | Self::Reply => {
                let (head, body) = wire::split_head(&Bytes::copy_from_slice(bytes)).ok()?;
                let RequestHead { kind, .. } = head;
                let body = if self == Self::Reply {
                    protocol::reencoded_reply(kind, &body)?
                } else {
                    protocol::reencoded_request(kind, &body)?
                };
                Some([encoded(&head), body].concat())
            }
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
            Self::Hello => purposes().into_iter().map(|purpose| encoded(&hello(purpose))).collect(),
            Self::HelloReply => hello_replies().iter().map(encoded).collect(),
            Self::Request => requests(),
            Self::Reply => replies(),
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

fn encoded(message: &impl Serialize) -> Vec<u8> {
    wire::encode(message).map(Into::into).unwrap_or_default()
}

const GROUP: ShardId = ShardId(3);

fn head<R: Request>() -> RequestHead {
    let position = LogPosition(12);
    RequestHead { id: 300, position, kind: R::KIND }
}

fn request<R: Request>(request: R) -> Vec<u8> {
    encoded(&(head::<R>(), request))
}

fn reply<R: Request>(reply: R::Reply) -> Vec<u8> {
    encoded(&(head::<R>(), Ok::<_, String>(reply)))
}

fn requests() -> Vec<Vec<u8>> {
    let Some(command) = fetch() else { return Vec::new() };
    let Ok(user) = UserId::new("bob") else { return Vec::new() };
    let rpc = AppendEntriesRequest {
        vote: vote(),
        prev_log_id: Some(log_id()),
        entries: entries(),
        leader_commit: Some(log_id()),
    };
    let announcement =
        Announcement { member: member(1), incarnation: incarnation(), info: node_info() };
    vec![
        request(Append { group: GROUP, rpc }),
        request(PullSnapshot { transfer: 1 << 40, offset: 9000, length: 40, received: 7 }),
        request(ForwardCommands {
            shard: GROUP,
            commands: vec![command, ingest()],
            version: ClusterVersion::FIRST,
            traces: Vec::new(),
            timeout: std::time::Duration::from_secs(2),
        }),
        request(ReadLeader {
            shard: GROUP,
            query: Query::Peek { user, devices: None },
            vote: None,
        }),
        request(Propose(ClusterCommand::Announce { node: NodeId(1), announcement })),
    ]
}

fn replies() -> Vec<Vec<u8>> {
    let members = MemberList {
        revision: 9,
        members: BTreeMap::from([(NodeId(1), member(1)), (NodeId(2), member(2))]),
    };
    vec![
        reply::<PullSnapshot>(Bytes::from_static(&[7; 40])),
        reply::<ForwardCommands>(Ok(Outcomes::new(
            &[
                Outcome::Refused(Refusal::UnknownUser),
                Outcome::Refused(Refusal::NotOwner { owned: HashRange::EMPTY }),
                Outcome::SplitAdvanced(Ownership::default()),
            ],
            LogIndex(77),
        ))),
        reply::<ListPeers>(Peers { known: vec![NodeId(1), NodeId(2)], members }),
    ]
}

fn member(number: u64) -> Member {
    Member { peer: format!("10.0.0.{number}:7080"), public: format!("10.0.0.{number}:8080") }
}

fn progress() -> LogProgress {
    LogProgress { run: 5, at_start: 3, written: 12 }
}

fn incarnation() -> Incarnation {
    Incarnation(7)
}

fn hello(purpose: Purpose) -> Hello {
    Hello {
        protocols: Protocols::default(),
        cluster: "oncekey".to_owned(),
        node: NodeId(1),
        incarnation: incarnation(),
        progress: progress(),
        member: member(1),
        purpose,
    }
}

fn node_info() -> NodeInfo {
    NodeInfo {
        location: Location { region: "eu".to_owned(), zone: "a".to_owned() },
        program: "1.0.0".to_owned(),
        versions: Default::default(),
    }
}

fn purposes() -> Vec<Purpose> {
    vec![
        Purpose::Serve {
            by: NodeId(2),
            class: Class::Data,
            is_relayed: false,
            padding: Default::default(),
        },
        Purpose::Relay { by: NodeId(2), to: NodeId(3), target: NodeId(4), class: Class::Control },
        Purpose::Ask { kind: Join::KIND, request: encoded(&Join(node_info())).into() },
    ]
}

fn hello_replies() -> Vec<HelloReply> {
    let node = NodeId(2);
    let incarnation = incarnation();
    let progress = progress();
    let protocol = Protocols::default().newest;
    vec![
        HelloReply::Welcome { protocol, node, incarnation, progress, padding: Default::default() },
        HelloReply::UnknownIncarnation { node, incarnation, progress },
        HelloReply::Reply { node, reply: Bytes::from_static(b"\x00") },
        HelloReply::Refused { reason: "another cluster".to_owned() },
        HelloReply::IncarnationMismatch { incarnation },
        HelloReply::DiskRolledBack,
        HelloReply::Removed { incarnation },
    ]
}

fn fetch() -> Option<Command> {
    Some(Command::Fetch(Fetch {
        kinds: vec![oncekey_types::PreKeyKind::X25519],
        user: UserId::new("bob").ok()?,
        devices: None,
        caller: Caller::Identified(CallerId::new("alice").ok()?),
        idempotency_key: IdempotencyKey::new("0f8fad5b").ok()?,
        is_one_of_many: false,
        require_one_time_prekey: false,
    }))
}

fn ingest() -> Command {
    Command::Ingest(Box::new(Ingest {
        range: HashRange { start: 0, end: 1 << 20 },
        index: LogIndex(77),
        offset: 1,
        records: vec![RawRecord { key: vec![2; 9], value: vec![7; 40] }],
        retries: Vec::new(),
        queued_for_tlog: UserId::new("bob").into_iter().collect(),
        adopt: None,
    }))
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
        EntryPayload::Normal(Proposal(Bytes::from_static(b"\x01batch"))),
        EntryPayload::Membership(group_members()),
    ];
    payloads.into_iter().map(|payload| Entry { log_id: log_id(), payload }).collect()
}
