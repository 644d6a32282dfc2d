//! Counts the users and devices of the cluster from the reports of its nodes, without reading any
//! state.

use oncekey_state_machine::NetCount;

use crate::status::{
    node_status::PlacementStatus,
    reports::{NodeReport, ShardReport},
};

/// The size of a cluster.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct UserCount {
    /// The users who have a device.
    pub users: u64,
    pub devices: u64,
}

/// Counts the users and devices of the shards in `placement`. Returns `None` if it is empty, or if
/// the `reports` lack a shard that has users.
pub(crate) fn users(
    placement: &[PlacementStatus],
    reports: impl Iterator<Item = NodeReport>,
) -> Option<UserCount> {
    if placement.is_empty() {
        return None;
    }

    let replicas: Vec<ShardReport> = reports.flat_map(|report| report.shards).collect();

    // Count each shard once, by the intact replica that has applied the most entries.
    let mut sum = NetCount::default();
    for placed in placement {
        let of_shard = replicas.iter().filter(|replica| replica.shard == placed.shard);
        let with_state = of_shard.filter(|replica| replica.count.is_some());
        let newest = with_state.max_by_key(|replica| replica.applied);
        match newest.and_then(|replica| replica.count) {
            Some(count) => sum = sum + count,
            None if placed.has_users() => return None,
            None => {}
        }
    }

    // The sum can be negative for a moment. A user may register in one shard, move in a split,
    // and be removed in another, and the second shard's report may be newer than the first
    // one's.
    let at_least_zero = |number: i64| u64::try_from(number).unwrap_or(0);
    Some(UserCount { users: at_least_zero(sum.users), devices: at_least_zero(sum.devices) })
}
