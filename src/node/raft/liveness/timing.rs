//! The timeouts after which a node counts as lost, and after which the cluster reacts to that.

use std::time::Duration;

/// The most that [`Timing::lost_after`] returns. It is longer than a restart takes, so that a
/// restart does not cancel a move that has already copied much data.
const LOST_AFTER_MAX: Duration = Duration::from_secs(15);

/// When a node counts as lost, in milliseconds.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Timing {
    /// Interval between pings to each node.
    pub heartbeat_ms: u64,
    /// Time without a reply after which a node on the same network counts as lost and others
    /// campaign for its groups. Must be longer than three pings and than any pause of a healthy
    /// process. Time for distance and jitter is added as it is measured. A process that has ended
    /// is noticed sooner, because connections are refused.
    pub node_timeout_ms: u64,
    /// Time without a reply after which a new disk with the same certificate replaces a node. Must
    /// be longer than a restart.
    pub replace_after_ms: u64,
    /// Time for which all nodes must have been up before shards split by themselves. A split is
    /// permanent, and a node may have been added only so that another one can be drained.
    pub split_after_ms: u64,
    /// Time without a reply after which the replicas of a node are rebuilt on others. Must be
    /// longer than a reboot.
    pub repair_after_ms: u64,
}

impl Timing {
    /// The timing in which a lost node is replaced after a hundred node timeouts, and shards split
    /// after a thousand. Repairs begin after five minutes.
    pub fn new(heartbeat_ms: u64, node_timeout_ms: u64) -> Self {
        Self {
            heartbeat_ms,
            node_timeout_ms,
            replace_after_ms: 100 * node_timeout_ms,
            split_after_ms: 1000 * node_timeout_ms,
            repair_after_ms: 300_000,
        }
    }

    pub(crate) fn heartbeat(self) -> Duration {
        Duration::from_millis(self.heartbeat_ms)
    }

    /// How long a healthy node may pause.
    pub(crate) fn node_timeout(self) -> Duration {
        Duration::from_millis(self.node_timeout_ms)
    }

    pub(crate) fn repair_after(self) -> Duration {
        Duration::from_millis(self.repair_after_ms)
    }

    /// The time after which replicas are rebuilt even if that concentrates voters in one region or
    /// zone, as it does when a whole region is down. The wait is longer because a region is far
    /// more often cut off than destroyed, and all those replicas must move back when the region
    /// returns.
    pub(crate) fn long_repair_after(self) -> Duration {
        6 * self.repair_after()
    }

    /// Time without a reply after which no replica moves to a node.
    pub(crate) fn lost_after(self) -> Duration {
        self.repair_after().min(LOST_AFTER_MAX)
    }
}

impl Default for Timing {
    fn default() -> Self {
        Self::new(50, 300)
    }
}
