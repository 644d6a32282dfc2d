//! All nodes are killed at once and restarted: every acknowledged upload and pop is there.

use anyhow::{Result, ensure};
use oncekey_harness::{
    bob::Bob,
    support::{LIMIT, check_history, small},
    workload::{Load, Workload},
};
use oncekey_local::Engine;
use oncekey_types::limits;

const POOL: usize = 150;
/// Uploaded in several writes, so that the kill falls between two of them.
const LARGE_POOL: usize = 3 * limits::UPLOAD_MAX;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn everything_acknowledged_survives_the_death_of_all_nodes() -> Result<()> {
    kill_all_nodes(Engine::Fjall).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn everything_acknowledged_survives_with_sled() -> Result<()> {
    kill_all_nodes(Engine::Sled).await
}

async fn kill_all_nodes(engine: Engine) -> Result<()> {
    let mut cluster = small().engine(engine).start().await?;
    let bob = Bob::publish(&cluster, "bob", 2, POOL).await?;
    let rotated = bob.devices[0].rotate().await?;
    let fetcher = bob.fetcher(&cluster.endpoints())?;

    let carol = Bob::publish(&cluster, "carol", 1, 0).await?;
    let uploading = async { carol.devices[0].publish(LARGE_POOL).await };
    let workload = Workload::start(&fetcher, &Load::endless("load", 16, 0));
    let dying = async {
        workload.decide(30, LIMIT).await?;
        for node in cluster.nodes() {
            cluster.kill(node)?;
        }
        let in_flight = workload.in_flight();
        workload.stop();
        cluster.start_all().await?;
        anyhow::Ok(in_flight)
    };
    let (uploaded, in_flight) = tokio::join!(uploading, dying);
    ensure!(in_flight? > 0, "no fetch was in flight at the kill: the run shows nothing");
    workload.finish().await?;

    // The upload may have been given up meanwhile; what it began it can always end.
    let published = match uploaded {
        Ok(published) => published,
        Err(error) if error.is_retryable() => carol.devices[0].publish(LARGE_POOL).await?,
        Err(error) => return Err(error.into()),
    };
    ensure!(usize::try_from(published.x25519.count)? == LARGE_POOL, "{published:?}");
    let spk = bob.devices[0].status().await?.server.signed_prekey_id;
    ensure!(spk == Some(rotated), "signed prekey {spk:?} is current, {rotated:?} was acknowledged");
    bob.settle(&fetcher).await?;
    carol.settle(&carol.fetcher(&cluster.endpoints())?).await?;
    check_history(cluster.recorder())?;
    cluster.finish().await
}
