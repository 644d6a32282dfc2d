//! Alarms: what can keep a node from serving a group although its process runs and answers pings.

use serde::{Deserialize, Serialize};

/// A partial failure that a node has noticed. While it lasts, the node does not report that it
/// leads the group, so the other voters elect another leader if they can. The exceptions are
/// `ReplicasDisagree` and `NoRoom`, with which a leader goes on leading.
///
/// Each message continues a sentence about the node, and says what to do.
#[derive(
    Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize, thiserror::Error,
)]
pub enum GroupAlarm {
    #[error("its disk has not finished a write to the log for seconds; check the disk")]
    LogStalled,
    #[error("its state engine has not applied an entry for seconds; check the disk")]
    StateStalled,
    #[error(
        "it reaches the other voters, but they cannot connect to it; check its peer address and the firewall"
    )]
    Unreachable,
    /// Contains the last error that one of the voters returned.
    #[error("it leads, but most voters do not accept its entries ({0}); see their logs")]
    EntriesRefused(String),
    #[error("it leads, but most voters do not answer; check their processes, disks and network")]
    NoQuorum,
    #[error("it reaches no leader; check the processes, disks and network of the voters")]
    NoLeader,
    #[error(
        "its replica is seconds behind the leader; unless it has just come back, check its disk and the bandwidth to the leader"
    )]
    Behind,
    /// Contains a description of the damage.
    #[error("its replica is damaged ({0}), and it is fetching an intact copy")]
    ReplicaDamaged(String),
    #[error(
        "no majority of the replicas agrees with its own, so it hands out no one-time prekeys; start the voters that are down"
    )]
    ReplicasDisagree,
    #[error("it has deleted its outdated replica to make room for a snapshot; wait for that")]
    StateDeleted,
    /// It is reported beside the group's other alarm, and has no effect on leadership.
    #[error("it needs a snapshot that does not fit on its disk; free space or grow the volume")]
    NoRoom,
}

impl GroupAlarm {
    /// The alarm's name in logs and in the API.
    pub fn name(&self) -> &'static str {
        match self {
            Self::LogStalled => "log_stalled",
            Self::StateStalled => "state_stalled",
            Self::Unreachable => "unreachable",
            Self::EntriesRefused(_) => "entries_refused",
            Self::NoQuorum => "no_quorum",
            Self::NoLeader => "no_leader",
            Self::Behind => "behind",
            Self::ReplicaDamaged(_) => "replica_damaged",
            Self::ReplicasDisagree => "replicas_disagree",
            Self::StateDeleted => "state_deleted",
            Self::NoRoom => "no_room",
        }
    }

    /// Whether the cause is probably on this node, so that it should neither lead nor get clients.
    pub fn is_local(&self) -> bool {
        !matches!(
            self,
            Self::NoQuorum | Self::NoLeader | Self::Behind | Self::ReplicasDisagree | Self::NoRoom
        )
    }

    /// Whether a leader with this alarm steps down. When replicas disagree, no other leader would
    /// do better, and the voter that can break the tie needs a leader to catch up with.
    pub(crate) fn deposes_leader(&self) -> bool {
        !matches!(self, Self::ReplicasDisagree | Self::NoRoom)
    }
}
