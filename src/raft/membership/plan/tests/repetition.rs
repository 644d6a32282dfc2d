//! Neither a search nor a transfer of leadership is repeated in vain.

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use super::*;
use crate::{environment::Blocking, membership::rebalancer::Backoff};

#[tokio::test]
async fn the_search_is_repeated_only_after_a_change() {
    let searches = Arc::new(AtomicUsize::new(0));
    let counter = Arc::clone(&searches);
    let blocking = Blocking::Inline(Arc::new(move |_| {
        counter.fetch_add(1, Ordering::Relaxed);
        Box::pin(async {})
    }));
    let nodes = Vec::from_iter((1..=4).map(|id| (id, ACTIVE, "", "")));
    let state = Arc::new(cluster(&nodes, &[ALL]));
    let mut cache = PlanCache::default();
    let mut has_move = async |health| {
        let inputs = Inputs { state: Arc::clone(&state), health, membership_voters: ids(ALL) };
        cache.get(inputs, &blocking).await.unwrap().next_move.is_some()
    };
    for _ in 0..3 {
        assert!(!has_move(ClusterHealth::default()).await);
    }
    // A move that the membership group did not commit must be offered again.
    for _ in 0..3 {
        assert!(has_move(health_of(Health::Dead, &[3])).await);
    }
    assert_eq!(searches.load(Ordering::Relaxed), 2);
}

#[tokio::test(start_paused = true)]
async fn a_chain_whose_later_transfer_keeps_failing_is_not_undone() {
    let nodes = Vec::from_iter((1..=5).map(|id| (id, ACTIVE, "", "")));
    // The chain goes from node 1 through node 2 to node 3. Node 2 holds less than node 3, so it is the better leader.
    let mut shards: Vec<&[u64]> = vec![&[1, 2, 4], &[1, 4, 5], &[2, 3, 4]];
    // Eight shards all weigh the same. The others have no leader, so they stay out of the plan.
    shards.resize(8, &[3, 4, 5]);
    let state = cluster(&nodes, &shards);
    let mut leaders = BTreeMap::from_iter((0..).map(ShardId).zip([1, 1, 2].map(NodeId)));
    let mut backoff = Backoff::default();
    let mut failures = 0;
    let mut succeeded = Vec::new();
    for _ in 0..3600 {
        backoff.forget(&state);
        match backoff.next_transfer(&state, &leaders, &ids(ALL)) {
            Some(LeadershipTransfer { shard: ShardId(0), .. }) => failures += 1,
            Some(LeadershipTransfer { shard, to, .. }) => {
                leaders.insert(shard, to);
                succeeded.push((shard, to));
            }
            None => {}
        }
        tokio::time::advance(Duration::from_secs(1)).await;
    }
    assert_eq!(succeeded, [(ShardId(2), NodeId(3))]);
    assert_eq!(failures, 11, "the failing transfer is retried ever more seldom");

    // A drain does not wait for the chain.
    let mut draining = state.clone();
    drain(&mut draining, &[3]);
    let back =
        LeadershipTransfer { shard: ShardId(2), to: NodeId(2), reason: TransferReason::Drain };
    assert_eq!(backoff.next_transfer(&draining, &leaders, &ids(&[1, 2])), Some(back));
}
