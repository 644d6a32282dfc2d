//! The users that the probes ask for, and what the probes have seen.

use std::time::Duration;

use anyhow::{Context as _, Result};
use oncekey_types::{ShardMap, UserId};

/// What a probe has seen.
#[derive(Clone, Copy, Default)]
pub(crate) struct Probed {
    /// When the node last handed out what the pool allows. The history shows whether an empty pool was empty.
    pub(crate) served: Duration,
    pub(crate) ready: Option<Readiness>,
}

/// What a node has last said about its readiness.
#[derive(Clone, Copy)]
pub(crate) struct Readiness {
    pub(crate) is_ready: bool,
    /// Since when it has given this answer.
    pub(crate) first: Duration,
    pub(crate) asked: Duration,
}

impl Probed {
    pub(super) fn note_readiness(&mut self, is_ready: bool, asked: Duration) {
        let same = self.ready.filter(|last| last.is_ready == is_ready);
        self.ready = Some(Readiness { is_ready, first: same.map_or(asked, |it| it.first), asked });
    }
}

/// A user in each of so many `shards`. While there are fewer, each has at least one, too.
pub(super) fn users(shards: u16) -> Result<Vec<UserId>> {
    let map = ShardMap::new(shards)?;
    let user_in = |shard| {
        let mut users = (0..).filter_map(|number| UserId::new(format!("probed-{number}")).ok());
        users.find(|user| map.shard_of(user) == shard).context("a shard has no user")
    };
    map.shards().map(user_in).collect()
}
