//! The requests that nodes send to each other, with the type of each reply and the connection that
//! carries both.

use bytes::Bytes;
use oncekey_state_machine::{outcome::Outcome, query::QueryResult};
use oncekey_storage::metrics::Counter;
use oncekey_types::LogIndex;
use openraft::raft::{TransferLeaderResponse, VoteResponse};

use crate::{
    cluster::state::ClusterResult,
    group::{
        early_commit::Announce,
        error::LeaderError,
        read_index::{GetVote, ReadIndex},
        voters::{ChangeFailure, ChangeGroup, GetApplied},
    },
    liveness::messages::{Ping, Pong},
    membership::{
        bootstrap::{FormCluster, FreshNode, Probe},
        discard::GetHeader,
        group::Propose,
        join::{Join, JoinReply},
    },
    node::running::Node,
    replication::{
        comparison::{ChecksumReply, GetChecksum},
        network::{
            Append, AppendResponse, Heartbeat, InstallSnapshot, Installed, RequestVote,
            TransferLeader,
        },
        outgoing::{OpenSnapshot, OpenedSnapshot, PullSnapshot},
        types::{TypeConfig, Vote},
    },
    requests::{
        commands::ForwardWrite,
        follower_read::{Answer, GetReadIndex, ReadLeader, ReadVoter},
        local_read::{LocalRead, ReadReplica},
        remote_watch::AwaitChange,
        replica_backup::{OpenBackup, OpenedBackup, PullBackup},
    },
    shard::{forwarder::ForwardCommands, outcomes::Outcomes, shortcut::Redeem},
    status::reports::{GetReport, NodeReport},
    transport::{
        link::KeepAlive,
        pool::{ListPeers, Peers},
        wire::{Class, Request},
    },
    upkeep::scrubber::{Check, CheckProgress},
};

/// Lets tests do the same with the type of every request, so that they cannot miss a new one.
#[cfg(feature = "test-util")]
pub(crate) trait RequestVisitor {
    fn visit<R: Request>(&mut self, name: &str);
}

/// Implements [`Request`] for each row `number: connection, request => reply`.
macro_rules! requests {
    ($($kind:literal: $class:ident, $request:ident => $reply:ty,)*) => {
        $(impl Request for $request {
            const KIND: u8 = $kind;
            const CLASS: Class = Class::$class;
            type Reply = $reply;
        })*

        /// The name of each request, with its number.
        const NAMES: &[(&str, u8)] = &[$((stringify!($request), $kind)),*];

        #[cfg(feature = "test-util")]
        pub(crate) fn visit_requests(visitor: &mut impl RequestVisitor) {
            $(visitor.visit::<$request>(stringify!($request));)*
        }
    };
}

// The numbers identify the requests on the wire, so never change or reuse one. `TransferLeader`
// uses the data connection, because it must not overtake the entries that the next leader needs.
requests! {
    0: Data, ListPeers => Peers,
    1: Data, Append => AppendResponse,
    2: Control, RequestVote => VoteResponse<TypeConfig>,
    3: Data, TransferLeader => TransferLeaderResponse<TypeConfig>,
    4: Data, InstallSnapshot => Option<Installed>,
    5: Data, OpenSnapshot => OpenedSnapshot,
    6: Data, PullSnapshot => Bytes,
    7: Data, ForwardCommands => Result<Outcomes, LeaderError>,
    8: Data, ChangeGroup => Result<(), ChangeFailure>,
    9: Control, Ping => Pong,
    10: Data, Probe => FreshNode,
    11: Data, FormCluster => (),
    12: Data, Join => JoinReply,
    13: Data, Propose => Result<ClusterResult, LeaderError>,
    14: Data, ReadReplica => Option<LocalRead>,
    15: Writes, ForwardWrite => Result<(Outcome, LogIndex), LeaderError>,
    16: Data, ReadLeader => Result<Answer, LeaderError>,
    17: Data, GetReadIndex => Result<ReadIndex, LeaderError>,
    18: Data, AwaitChange => Option<QueryResult>,
    19: Data, GetReport => NodeReport,
    20: Control, Heartbeat => AppendResponse,
    21: Data, KeepAlive => (),
    22: Data, GetHeader => (Vote, Bytes),
    23: Control, GetApplied => Option<u64>,
    24: Data, PullBackup => Option<Bytes>,
    25: Data, OpenBackup => OpenedBackup,
    26: Data, GetChecksum => ChecksumReply,
    27: Data, Check => CheckProgress,
    28: Data, Announce => (),
    29: Data, Redeem => Option<Outcomes>,
    30: Data, ReadVoter => Result<Answer, LeaderError>,
    31: Control, GetVote => Option<Vote>,
}

impl Node {
    /// How many requests of each kind the other members have sent to this node.
    pub fn peer_requests(&self) -> impl Iterator<Item = (&'static str, &Counter)> {
        let received = &self.inner.groups.pool.received;
        NAMES.iter().map(|(name, kind)| (*name, &received[usize::from(*kind)]))
    }
}
