//! The leader is killed with SIGKILL while it hands out keys: each request gets one key, and no
//! key goes to two requests.

use anyhow::{Result, ensure};
use oncekey_harness::{
    bob::Bob,
    support::{LIMIT, check_history, small},
    workload::{Load, Workload},
};
use oncekey_local::Engine;

const ROUNDS: usize = 3;
const CALLERS: usize = 24;
/// More keys than a round takes, so that the leader is killed while it hands out keys.
const POOL: usize = 150;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_key_is_issued_twice_when_leaders_are_killed_mid_pop() -> Result<()> {
    rounds(Engine::Fjall).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn no_key_is_issued_twice_with_sled() -> Result<()> {
    rounds(Engine::Sled).await
}

async fn rounds(engine: Engine) -> Result<()> {
    let mut cluster = small().engine(engine).start().await?;
    let bob = Bob::publish(&cluster, "bob", 2, POOL).await?;
    let fetcher = bob.fetcher(&cluster.endpoints())?;
    for round in 0..ROUNDS {
        bob.replenish(POOL).await?;
        let leader = cluster.leader_of(&bob.user).await?;
        let workload =
            Workload::start(&fetcher, &Load::endless(format!("round{round}"), CALLERS, 0));
        workload.decide(CALLERS, LIMIT).await?;
        cluster.kill(leader)?;
        workload.stop();
        workload.finish().await?;
        cluster.restart(leader).await?;
    }
    bob.settle(&fetcher).await?;
    let summary = check_history(cluster.recorder())?.summary;
    let leaders = summary.leaders_killed_in_flight;
    ensure!(leaders > 0, "no leader was killed with fetches in flight: the run shows nothing");
    ensure!(summary.fetches_retried > 0, "no fetch had to be retried: the run shows nothing");
    cluster.finish().await
}
