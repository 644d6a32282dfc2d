//! Sends each line to the node that leads the shard of its user.
//!
//! Any node takes any line. But a leader trusts no other node, so it parses and checks a forwarded line again. And each
//! node paces only the imports that it has received itself.

use std::{collections::BTreeMap, convert::Infallible, time::Duration};

use futures_util::future::join_all;
use oncekey_api::{cluster::Cluster, path};
use oncekey_types::{ShardId, ShardMap, UserId};
use tokio::{
    sync::{Semaphore, SemaphorePermit, watch},
    time::{sleep, timeout},
};

use crate::nodes::Admin;

/// An admin listener takes 32 connections. This leaves some to probes and operators.
const REQUESTS_PER_LEADER: usize = 24;
const REFRESH_INTERVAL: Duration = Duration::from_secs(10);
/// A node that takes longer to say what it leads gets no lines as a leader.
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) struct Router<'a> {
    admin: &'a Admin,
    leaders: watch::Sender<Leaders>,
    /// Limits the concurrent requests to each endpoint.
    permits: Vec<Semaphore>,
}

/// The leaders that are among the endpoints.
struct Leaders {
    shards: ShardMap,
    /// The position of each shard's leader among the endpoints.
    endpoints: BTreeMap<ShardId, usize>,
}

impl<'a> Router<'a> {
    pub(super) async fn new(admin: &'a Admin) -> Self {
        let permits = admin.each_node().map(|_| Semaphore::new(REQUESTS_PER_LEADER)).collect();
        Self { admin, leaders: watch::Sender::new(Leaders::find(admin).await), permits }
    }

    /// Follows changes of leaders and splits, until it is dropped.
    pub(super) async fn refresh(&self) -> Infallible {
        loop {
            sleep(REFRESH_INTERVAL).await;
            self.leaders.send_replace(Leaders::find(self.admin).await);
        }
    }

    /// Waits until the leader for `user` can take another request, and returns a client that asks it first. None if no
    /// endpoint is known to be that leader.
    pub(super) async fn leader_of(&self, user: &UserId) -> Option<(Admin, SemaphorePermit<'_>)> {
        let position = self.leaders.borrow().endpoint_of(user)?;
        let permit = self.permits[position].acquire().await.ok()?;
        Some((self.admin.beginning_at(position), permit))
    }
}

impl Leaders {
    /// Asks every endpoint which shards it leads.
    async fn find(admin: &Admin) -> Self {
        let ask = async |node: Admin| {
            timeout(STATUS_TIMEOUT, node.get::<Cluster>(path::CLUSTER)).await.ok()?.ok()
        };
        let views = join_all(admin.each_node().map(ask)).await;
        let mut endpoints = BTreeMap::new();
        let mut shard_count = 0;
        for (position, view) in views.iter().enumerate() {
            let Some(view) = view else { continue };
            let led = view.placement.iter().filter(|shard| shard.leader == Some(view.node));
            endpoints.extend(led.map(|placement| (placement.shard, position)));
            shard_count = shard_count.max(view.placement.len());
        }
        let shards = u16::try_from(shard_count).ok().and_then(|count| ShardMap::new(count).ok());
        Self { shards: shards.unwrap_or(ShardMap::ONE), endpoints }
    }

    fn endpoint_of(&self, user: &UserId) -> Option<usize> {
        self.endpoints.get(&self.shards.shard_of(user)).copied()
    }
}
