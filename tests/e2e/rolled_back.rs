//! All nodes go back to snapshots of their volumes. No node can notice that, but devices do.

use anyhow::{Result, ensure};
use oncekey_client::{Config, Error, Messenger, StoreKey, StoreSecret};
use oncekey_harness::{Builder, Cluster};

use crate::support::{
    chat::{exchange, expect_inbox, post, send, settle},
    expect_log_line, nodes, small, volumes,
};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn devices_repair_and_report_a_rollback_of_all_disks() -> Result<()> {
    Box::pin(play(small())).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn devices_repair_a_rollback_also_with_a_transparency_log() -> Result<()> {
    Box::pin(play(small().nodes(1).witnessed(None).set("tlog.publish_interval_ms", 20))).await
}

async fn play(builder: Builder) -> Result<()> {
    let mut cluster = builder.authenticated().start().await?;
    let ann = first_device(&cluster, "ann").await?;
    let bob = first_device(&cluster, "bob").await?;
    let stolen = open(&cluster, "bob", 2, Config::default()).await?;
    Box::pin(bob.add_device(&stolen.pairing_code().await?)).await?;
    sync(&[&stolen, &bob]).await?;
    settle(&bob, &stolen).await?;
    volumes::snapshot(&mut cluster).await?;

    // Bob uploads no key after the snapshot, Ann rotates her signed prekey, and Dan is new.
    exchange(&ann, &bob, "hello").await?;
    Box::pin(bob.remove_device(2)).await?;
    settle(&bob, &ann).await?;
    expect_inbox(&ann, &["bob no longer uses device 2."]).await?;
    let dan = first_device(&cluster, "dan").await?;
    exchange(&dan, &ann, "welcome").await?;
    drop(ann);
    let mut rotating = Config::default();
    rotating.lifetimes.rotate_after_s = 0;
    let ann = open(&cluster, "ann", 1, rotating).await?;
    sync(&[&ann, &bob, &dan]).await?;
    ensure!(volumes::rollback_reports(&cluster).await? == 0);

    volumes::roll_back(&mut cluster).await?;
    sync(&[&ann, &bob, &dan, &ann, &bob, &dan]).await?;
    let refused = Box::pin(stolen.sync()).await;
    ensure!(matches!(refused, Err(Error::NotPaired)), "{refused:?}");
    ensure!(volumes::rollback_reports(&cluster).await? == 3);
    let names_cure = |node| expect_log_line(&cluster, node, "take a backup now").is_ok();
    ensure!(cluster.nodes().into_iter().any(names_cure));

    let cat = first_device(&cluster, "cat").await?;
    send(&cat, &bob, "first").await?;
    let outbox = cat.outbox().await?;
    ensure!(outbox.iter().all(|envelope| envelope.to != *stolen.address()));
    // The first envelope must open: a used prekey would need a second attempt.
    for envelope in post(&cat, &bob).await? {
        Box::pin(bob.receive(&envelope)).await?;
    }
    expect_inbox(&bob, &["cat: first"]).await?;
    for contact in ["bob", "dan"] {
        Box::pin(ann.devices(contact)).await?;
    }
    exchange(&ann, &bob, "again").await?;
    exchange(&ann, &dan, "once more").await?;
    exchange(&cat, &dan, "new here").await?;
    cluster.finish().await
}

async fn open(cluster: &Cluster, user: &str, device: u32, config: Config) -> Result<Messenger> {
    let folder = cluster.dir().join(format!("{user}-{device}"));
    let key = StoreSecret::Key(StoreKey::from_bytes(&[7; 32]));
    let nodes = nodes(cluster, &cluster.endpoints(), user)?;
    let config = Config { one_time_kem_prekeys: 4, tlog_policy: cluster.tlog_policy()?, ..config };
    Ok(Messenger::open(folder, key, nodes, format!("{user}/{device}").parse()?, config).await?)
}

async fn first_device(cluster: &Cluster, user: &str) -> Result<Messenger> {
    let device = open(cluster, user, 1, Config::default()).await?;
    sync(&[&device]).await?;
    Ok(device)
}

async fn sync(devices: &[&Messenger]) -> Result<()> {
    for device in devices {
        Box::pin(device.sync()).await?;
    }
    Ok(())
}
