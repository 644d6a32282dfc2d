//! A shard splits while its users' keys are fetched: no key is lost or handed out twice.

use std::collections::BTreeSet;

use anyhow::{Result, ensure};
use oncekey_harness::{
    bob::Bob,
    support::{LIMIT, check_history, small},
    workload::{self, Load, Workload},
};

const USERS: [&str; 4] = ["bob", "carol", "dave", "erin"];
/// The pools and the pause between fetches let the keys outlast the split.
const POOL: usize = 80;
const PAUSE_MS: u64 = 200;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn users_move_to_a_new_shard_while_their_keys_are_fetched() -> Result<()> {
    let cluster = small().shards(1).start().await?;
    let mut users = Vec::new();
    for name in USERS {
        users.push(Bob::publish(&cluster, name, 1, POOL).await?);
    }

    let mut workloads = Vec::new();
    for bob in &users {
        let load = Load::endless(format!("for-{}", bob.user), 1, PAUSE_MS);
        workloads.push(Workload::start(&bob.fetcher(&cluster.endpoints())?, &load));
    }
    workload::decide(&workloads, 2 * USERS.len(), LIMIT).await?;
    cluster.split(Some(2)).await?;
    cluster.wait_split(LIMIT).await?;
    workload::decide(&workloads, 2 * USERS.len(), LIMIT).await?;
    for workload in workloads {
        workload.stop();
        workload.finish().await?;
    }

    let mut shards = BTreeSet::new();
    for bob in &users {
        shards.insert(cluster.shard_of(&bob.user).await?);
        bob.settle(&bob.fetcher(&cluster.endpoints())?).await?;
    }
    ensure!(shards.len() == 2, "all users are in {shards:?}, so the run shows nothing");
    check_history(cluster.recorder())?;
    cluster.finish().await
}
