//! Sends each line to the node that leads the shard of its user.
//!
//! Any node accepts any line, so this is an optimization. A line takes several reads and writes,
//! and each would cost another node a round trip to the leader. Also, each node throttles only the
//! imports that it has received directly.

use std::{collections::BTreeMap, convert::Infallible, time::Duration};

use futures_util::future::join_all;
use oncekey_api::{cluster::Cluster, path};
use oncekey_types::{ShardId, ShardMap, UserId};
use tokio::{
    sync::{Semaphore, watch},
    time::{sleep, timeout},
};

use crate::nodes::Admin;

/// An admin listener accepts 32 connections. This limit leaves some for health checks and operators.
const REQUESTS_PER_LEADER: usize = 24;
const REFRESH_INTERVAL: Duration = Duration::from_secs(3);
/// A node that takes longer than this to report its shards is not treated as a leader.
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

    /// Calls `send` with a client that asks the leader of `user`'s shard first, or with `fallback` if that leader is
    /// not among the known endpoints. If leadership moves meanwhile, the request is restarted at the new leader,
    /// because the old one may hang.
    pub(super) async fn route<T>(
        &self,
        user: &UserId,
        fallback: &Admin,
        send: impl AsyncFn(&Admin) -> T,
    ) -> T {
        let mut leaders = self.leaders.subscribe();
        loop {
            let leader = leaders.borrow().endpoint_of(user);
            let attempt = async {
                let Some(position) = leader else { return send(fallback).await };
                let _permit = self.permits[position].acquire().await;
                send(&self.admin.beginning_at(position)).await
            };
            let has_moved =
                |now: &Leaders| now.endpoint_of(user).is_some_and(|new| Some(new) != leader);
            tokio::select! {
                biased;
                result = attempt => return result,
                _ = leaders.wait_for(has_moved) => {}
            }
        }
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

#[cfg(test)]
mod tests {
    use std::{future::pending, pin::pin};

    use futures_util::FutureExt as _;
    use oncekey_http::Connector;

    use super::*;

    fn led_by(endpoint: Option<usize>) -> Leaders {
        let endpoints = endpoint.map(|position| (ShardId::FIRST, position));
        Leaders { shards: ShardMap::ONE, endpoints: endpoints.into_iter().collect() }
    }

    #[tokio::test]
    async fn a_request_to_a_leader_that_hangs_starts_again_when_another_endpoint_leads() {
        let endpoints = ["http://a.example".to_owned(), "http://b.example".to_owned()];
        let admin = Admin::new(&endpoints, Connector::new(), Duration::ZERO).unwrap();
        let permits = vec![Semaphore::new(1), Semaphore::new(1)];
        let router =
            Router { admin: &admin, leaders: watch::Sender::new(led_by(Some(0))), permits };
        let user = UserId::new("bob").unwrap();
        let mut request = pin!(router.route(&user, &admin, async |_| pending::<()>().await));
        let mut busy_endpoints_with = |leader| {
            router.leaders.send_replace(led_by(leader));
            assert!(request.as_mut().now_or_never().is_none());
            let busy = (0..2).filter(|position| router.permits[*position].available_permits() == 0);
            Vec::from_iter(busy)
        };
        assert_eq!(busy_endpoints_with(Some(0)), [0]);
        assert_eq!(busy_endpoints_with(None), [0], "the leader may only be slow to say so");
        assert_eq!(busy_endpoints_with(Some(1)), [1]);
    }
}
