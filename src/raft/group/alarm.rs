//! What can keep a node from serving a group while its process runs and answers pings.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use crate::replication::backlog::Backlog;

/// A partial failure that a node has noticed. While it lasts, the node does not report that it leads the group, so the
/// other voters elect another leader if they can.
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
    /// Has the last error of one of the voters.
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
    /// Has the reason.
    #[error("its replica is damaged ({0}), and it is fetching an intact copy")]
    ReplicaDamaged(String),
    #[error(
        "no majority of the replicas agrees with its own, so it hands out no one-time prekeys; start the voters that are down"
    )]
    ReplicasDisagree,
}

impl GroupAlarm {
    /// The values of [`Self::name`].
    const NAMES: [&str; 9] = [
        "log_stalled",
        "state_stalled",
        "unreachable",
        "entries_refused",
        "no_quorum",
        "no_leader",
        "behind",
        "replica_damaged",
        "replicas_disagree",
    ];

    /// Its name in logs and in the API.
    pub fn name(&self) -> &'static str {
        Self::NAMES[match self {
            Self::LogStalled => 0,
            Self::StateStalled => 1,
            Self::Unreachable => 2,
            Self::EntriesRefused(_) => 3,
            Self::NoQuorum => 4,
            Self::NoLeader => 5,
            Self::Behind => 6,
            Self::ReplicaDamaged(_) => 7,
            Self::ReplicasDisagree => 8,
        }]
    }

    /// Whether the cause is probably on this node, so that it should neither lead nor get clients.
    pub fn is_local(&self) -> bool {
        !matches!(self, Self::NoQuorum | Self::NoLeader | Self::Behind | Self::ReplicasDisagree)
    }

    /// Whether a leader with this alarm makes way for another. When replicas disagree, no other would do better, and
    /// the voter that can break the tie needs a leader to catch up with.
    pub(crate) fn deposes(&self) -> bool {
        *self != Self::ReplicasDisagree
    }
}

/// The most that one check adds to a [`Stall`]. A longer gap is a pause of the whole process, which says nothing
/// about the disk or the other nodes.
const GAP_MAX: Duration = Duration::from_millis(100);

/// Measures for how long work has waited without progress.
#[derive(Default)]
pub(super) struct Stall {
    progress: u64,
    checked: Option<Instant>,
    lasted: Duration,
}

impl Stall {
    /// How long the stall has lasted. `progress` is a number that changes whenever some work is done.
    pub(super) fn check(&mut self, is_waiting: bool, progress: u64) -> Duration {
        self.lasted = match self.checked.filter(|_| is_waiting && progress == self.progress) {
            Some(checked) => self.lasted + checked.elapsed().min(GAP_MAX),
            None => Duration::ZERO,
        };
        (self.progress, self.checked) = (progress, Some(Instant::now()));
        self.lasted
    }

    pub(super) fn check_backlog(&mut self, backlog: &Backlog) -> Duration {
        let (is_waiting, finished) = backlog.read();
        self.check(is_waiting, finished)
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_waiting_without_progress_counts_and_a_pause_of_the_process_hardly_does() {
        let mut stall = Stall::default();
        let mut after = async |ms, is_waiting, progress| {
            advance(Duration::from_millis(ms)).await;
            stall.check(is_waiting, progress).as_millis()
        };
        assert_eq!(after(50, false, 0).await, 0);
        assert_eq!(after(50, true, 0).await, 50);
        assert_eq!(after(60_000, true, 0).await, 150);
        assert_eq!(after(50, true, 1).await, 0);
        assert_eq!(after(50, false, 1).await, 0);
    }
}
