//! This program takes over the clusters and the backups of the last release.

use anyhow::{Context, Result, bail, ensure};
use oncekey_harness::{
    Cluster,
    backups::{admins, awaiting_restore, backup, restore, verify},
    check::{self, Invariant},
    history::Recorder,
    released,
    traffic::Traffic,
    workload::{FetchOutcome, Load, Workload},
};
use oncekey_types::PreKeyKind;
use tokio::process::Command;

use crate::{
    support::{Bob, program::succeeds, small},
    upgraded,
};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the build of `cargo xtask last-release`"]
async fn its_cluster_is_upgraded_downgraded_upgraded_again_and_finalized() -> Result<()> {
    Box::pin(upgraded::roll_out_from(released::program()?)).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the build of `cargo xtask last-release`"]
async fn its_backup_is_restored_and_no_key_comes_again() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let place = folder.path().display().to_string();

    let mut old = small().program(released::program()?).start().await?;
    let traffic = Traffic::of(&old, "bob").await?;
    traffic.check_during(back_up(&old, &place)).await?;
    // These fetches take the keys that were in the pool during the backup.
    traffic.bob.settle(&traffic.bob.fetcher(&old.endpoints())?).await?;
    old.stop_all().await?;

    succeeds(&verify(&place)).await?;
    let mut new = awaiting_restore(small()).await?;
    succeeds(&restore(&place, &admins(&new))).await?;
    new.wait_ready().await?;

    let bob = traffic.bob.through(&new.endpoints())?;
    Traffic::of(&new, "carol").await?.check_during(refill(&bob, &new, old.recorder())).await?;
    new.finish().await?;
    old.finish().await
}

async fn back_up(cluster: &Cluster, place: &str) -> Result<()> {
    let admin = admins(cluster);
    let output = Command::new(released::program()?).args(backup(place, &admin)).output().await?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    Ok(())
}

/// Bob is back without his one-time prekeys, and publishes new ones. His `history` spans both
/// clusters.
async fn refill(bob: &Bob, restored: &Cluster, history: &Recorder) -> Result<()> {
    let fetcher = bob.fetcher(&restored.endpoints())?;
    let outcome = fetcher.fetch(&"alice".parse()?, &"restored".parse()?, 0).await?;
    let FetchOutcome::Committed(fetched) = outcome else { bail!("Bob is lost: {outcome:?}") };
    let bundle = fetched.bundles.first().context("Bob's device is lost")?;
    ensure!(bundle.issued(PreKeyKind::X25519).is_none(), "a key of the backup is handed out");

    let keys_before = count_unique_keys(history)?;
    for device in &bob.devices {
        device.maintain().await?;
    }
    Workload::start(&fetcher, &Load::new("refilled", 4, 10)).finish().await?;
    ensure!(count_unique_keys(history)? > keys_before, "Bob's new keys are not handed out");
    Ok(())
}

/// A restore empties the pools, so of all invariants only this one holds across it.
fn count_unique_keys(history: &Recorder) -> Result<u64> {
    let findings = check::check(&history.history()?).findings;
    let unique = findings.iter().find(|finding| finding.invariant == Invariant::Unique);
    let unique = unique.context("the report says nothing about keys")?;
    ensure!(unique.violated == 0, "{unique}");
    Ok(unique.checked)
}
