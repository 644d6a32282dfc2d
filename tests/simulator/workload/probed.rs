//! The users that the probes ask for, and what the probes have seen.

use std::time::Duration;

use anyhow::{Context as _, Result};
use oncekey_types::{ShardMap, UserId};

/// What a probe has seen.
#[derive(Clone, Copy, Default)]
pub(crate) struct Probed {
    /// When the node last stored an upload, or handed out what the pool allows. The history shows
    /// whether an empty pool was empty.
    pub(crate) served: Duration,
    /// Whether it has passed its readiness check.
    pub(crate) ready: Option<Claim>,
    /// Whether it has passed the health check of load balancers.
    pub(crate) healthy: Option<Claim>,
    /// Whether its list of alarms was empty.
    pub(crate) without_alarms: Option<Claim>,
}

/// What a node has last said about its health.
#[derive(Clone, Copy)]
pub(crate) struct Claim {
    pub(crate) is_well: bool,
    /// Since when it has given this answer.
    pub(crate) first: Duration,
    pub(crate) asked: Duration,
}

impl Claim {
    /// The claim that follows the `last` one.
    pub(super) fn after(last: Option<Self>, is_well: bool, asked: Duration) -> Self {
        let same = last.filter(|last| last.is_well == is_well);
        Self { is_well, first: same.map_or(asked, |last| last.first), asked }
    }
}

/// A user in each of so many `shards`, whose name begins with `name`. While there are fewer shards,
/// each has at least one, too.
pub(super) fn users(name: &str, shards: u16) -> Result<Vec<UserId>> {
    let map = ShardMap::new(shards)?;
    let user_in = |shard| {
        let mut users = (0..).filter_map(|number| UserId::new(format!("{name}-{number}")).ok());
        users.find(|user| map.shard_of(user) == shard).context("a shard has no user")
    };
    map.shards().map(user_in).collect()
}
