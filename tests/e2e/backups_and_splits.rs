//! Backups and restores do not depend on the shards, even while these split.

use std::{cell::Cell, collections::BTreeSet, time::SystemTime};

use anyhow::{Context, Result, ensure};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use hyper::Method;
use oncekey_admin::{
    backup::{self, Location, Manifest, NextBackup, ReadFrom},
    http::Http,
    nodes::Admin,
};
use oncekey_api::{backup::Restore, header, path};
use oncekey_client::{handshake::Client, internal::Connector};
use oncekey_harness::{
    Cluster,
    backups::{OPERATOR, Wire, admins, awaiting_restore, device, refuse_all, restore},
};
use oncekey_local::wait::{self, Seen};
use oncekey_types::{Epoch, NodeId, PreKeyKind, ShardId, ShardMap, TimestampMs};
use tempfile::TempDir;

use crate::{
    support::{
        LIMIT,
        program::{fails, succeeds},
        small,
    },
    users::counts,
};

/// Enough for a split to take several rounds.
const USERS: u64 = 60;

async fn register(wire: &Wire, users: u64) -> Result<Vec<Client>> {
    let publish = async |number| {
        let device = device(&format!("user-{number}"), 1, wire)?;
        device.publish(1).await?;
        anyhow::Ok(device)
    };
    stream::iter(0..users).map(publish).buffered(8).try_collect().await
}

fn now() -> Result<TimestampMs> {
    Ok(TimestampMs(SystemTime::UNIX_EPOCH.elapsed()?.as_millis().try_into()?))
}

/// A verified backup. Its files have disjoint ranges, and no user twice. So if it has as many users
/// as the cluster, it has each exactly once.
pub(crate) struct Taken {
    folder: TempDir,
    manifest: Manifest,
}

impl Taken {
    /// Takes a backup through `nodes`, which must have this many `users`.
    pub(crate) async fn through(
        cluster: &Cluster,
        nodes: &[NodeId],
        read_from: ReadFrom,
        users: u64,
    ) -> Result<Self> {
        let endpoints = Vec::from_iter(nodes.iter().map(|node| cluster.admin(*node)));
        let admin = Admin::new(&endpoints, Connector::new(), LIMIT)?;
        let folder = tempfile::tempdir()?;
        let location = Location::create(&folder.path().display().to_string())?;
        let next = NextBackup::begin(&admin, &location, OPERATOR.1.public(), now()?).await?;
        next.take(&admin, &OPERATOR.1, read_from, |_| {}).await?;
        let manifest = backup::verify(&next.location, OPERATOR.1.public(), |_| {}).await?.manifest;
        let totals = manifest.totals;
        ensure!((totals.users, totals.devices) == (users, users), "{manifest:?}");
        Ok(Self { folder, manifest })
    }

    pub(crate) fn place(&self) -> String {
        self.folder.path().display().to_string()
    }
}

/// A node that has no replica of the first shard.
async fn node_without_replica(cluster: &Cluster) -> Result<NodeId> {
    wait::until(LIMIT, "the first shard to be placed", async || {
        let placement = cluster.status(NodeId(1)).await?.placement;
        let lacks =
            |node: &NodeId| placement.first().is_some_and(|placed| !placed.replicas.contains(node));
        let node = cluster.nodes().into_iter().find(lacks);
        Ok(node.map_or_else(|| Seen::not_yet(format!("{placement:?}")), Seen::Done))
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_backup_through_one_node_has_each_user_once_while_shards_split() -> Result<()> {
    let cluster = small().nodes(4).replicas(3).shards(1).start().await?;
    let devices = register(&Wire::to(&cluster, "devices")?, USERS).await?;
    let asked = [node_without_replica(&cluster).await?];
    Taken::through(&cluster, &asked, ReadFrom::Quorum, USERS).await?;
    let gap = Taken::through(&cluster, &asked, ReadFrom::NewestReplica, USERS)
        .await
        .err()
        .context("no gap")?;
    ensure!(gap.to_string().contains("100% of the users"), "{gap}");

    let is_split = Cell::new(false);
    let split = async {
        cluster.split(Some(5)).await?;
        cluster.wait_split(LIMIT).await.map(|()| is_split.set(true))
    };
    let write = async {
        for device in devices.iter().cycle().take_while(|_| !is_split.get()) {
            device.replenish(1).await?;
        }
        anyhow::Ok(())
    };
    let back_up = async {
        let mut ends = BTreeSet::new();
        while !is_split.get() {
            let taken = Taken::through(&cluster, &asked, ReadFrom::Quorum, USERS).await?;
            ends.extend(taken.manifest.files.iter().map(|file| file.hashes.end));
        }
        anyhow::Ok(ends)
    };
    let ((), (), ends) = tokio::try_join!(split, write, back_up)?;
    ensure!(ends.len() > 1, "no backup has seen a split");

    Taken::through(&cluster, &cluster.nodes(), ReadFrom::NewestReplica, USERS).await?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backup_fails_when_it_reaches_a_second_cluster() -> Result<()> {
    let start = || small().nodes(1).start();
    let (mut one, other) = tokio::try_join!(start(), start())?;
    let endpoints = [&one, &other].map(|cluster| cluster.admin(NodeId(1)));
    let admin = Admin::new(&endpoints, Connector::new(), LIMIT)?;
    for read_from in [ReadFrom::NewestReplica, ReadFrom::Quorum] {
        let folder = tempfile::tempdir()?;
        let location = Location::create(&folder.path().display().to_string())?;
        let fail_over = |_: &_| one.kill(NodeId(1)).unwrap();
        let next = NextBackup::begin(&admin, &location, OPERATOR.1.public(), now()?).await?;
        let taken = next.take(&admin, &OPERATOR.1, read_from, fail_over).await;
        let error = taken.err().context("it was taken")?;
        ensure!(error.to_string().contains("nodes of two clusters"), "{read_from:?}: {error}");
    }
    other.finish().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_split_waits_for_a_restore_and_its_new_shard_refuses_the_old_epoch() -> Result<()> {
    let old = small().nodes(1).shards(3).start().await?;
    let wire = Wire::to(&old, "devices")?;
    let devices = register(&wire, 8).await?;
    let map = ShardMap::new(2)?;
    ensure!(
        devices.iter().any(|device| map.shard_of(device.user()) == ShardId(1)),
        "nobody will move"
    );
    let taken = Taken::through(&old, &old.nodes(), ReadFrom::Quorum, 8).await?;
    old.finish().await?;

    // The restore is interrupted after its first step. All goes through a node that has no replica.
    let mut new = awaiting_restore(small().nodes(4).replicas(3).shards(1)).await?;
    let asked = node_without_replica(&new).await?;
    let (http, admin, epoch) = (Http::default(), new.admin(asked), Epoch(now()?.0));
    let statement = oncekey_api::operator::epoch_statement(epoch);
    let signature = Some((*OPERATOR.1.sign(&statement).as_bytes()).into());
    let begin = Restore {
        backup: taken.manifest.backup,
        cluster_version: taken.manifest.cluster_version,
        epoch,
        signature,
    };
    wait::until(LIMIT, "all nodes to know of the restore", async || {
        http.json(Method::POST, &format!("{admin}{}", path::RESTORE), &[], &begin).await?;
        for node in new.nodes() {
            let url = format!("{}{}", new.endpoint(node), path::HEALTHZ);
            let health = http.request(Method::GET, &url).await?.text();
            if !health.contains("is being restored") {
                return Ok(Seen::not_yet(format!("node {node}: {health}")));
            }
        }
        Ok(Seen::Done(()))
    })
    .await?;
    new.split(Some(2)).await?;
    wait::until(LIMIT, "the split to say why it waits", async || {
        let splitting = new.status(asked).await?.splitting.context("the split has not waited")?;
        let says_why = splitting.postponed.as_ref().is_some_and(|why| why.contains("restored"));
        Ok(Seen::when(says_why && splitting.running.is_none(), || format!("{splitting:?}")))
    })
    .await?;

    succeeds(&restore(&taken.place(), &admin)).await?;
    new.wait_split(LIMIT).await?;
    new.wait_ready().await?;
    for node in new.nodes() {
        let url = format!("{}{}", new.endpoint(node), path::user(devices[0].user()));
        let headers = http.request(Method::GET, &url).await?.headers;
        let has_epoch = headers.get(header::EPOCH).is_some_and(|value| *value == epoch.to_string());
        ensure!(has_epoch && headers.contains_key(header::EPOCH_SIGNATURE), "{node}: {headers:?}");
    }
    refuse_all(&Wire::to(&new, "late")?, &wire.writes()).await?;
    expect_restored(devices, &new).await?;
    new.finish().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backup_is_restored_into_more_shards_while_these_are_still_splitting() -> Result<()> {
    let old = small().nodes(1).start().await?;
    let wire = Wire::to(&old, "devices")?;
    let devices = register(&wire, 24).await?;
    let taken = Taken::through(&old, &old.nodes(), ReadFrom::Quorum, 24).await?;
    old.finish().await?;

    let mut new = awaiting_restore(small().nodes(1).shards(3)).await?;
    new.split(Some(8)).await?;
    succeeds(&restore(&taken.place(), &admins(&new))).await?;
    new.wait_split(LIMIT).await?;
    new.wait_ready().await?;
    Taken::through(&new, &new.nodes(), ReadFrom::Quorum, 24).await?;
    counts(&new, 24).await?;
    refuse_all(&Wire::to(&new, "late")?, &wire.writes()).await?;
    expect_restored(devices, &new).await?;
    new.finish().await
}

/// Fails unless the cluster knows each device, and has none of its one-time prekeys.
async fn expect_restored(devices: Vec<Client>, cluster: &Cluster) -> Result<()> {
    let wire = Wire::to(cluster, "devices")?;
    for device in devices {
        let device = device.with_transport(wire.clone());
        ensure!(
            device.status().await?.server.pool(PreKeyKind::X25519).count == 0,
            "a key was restored"
        );
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restore_into_a_used_cluster_locks_none_of_its_empty_shards() -> Result<()> {
    let cluster = small().nodes(1).start().await?;
    let (wire, map) = (Wire::to(&cluster, "devices")?, ShardMap::new(2)?);
    let publish_in = async |shard| {
        let mut users = (0..).map(|number| format!("user-{number}"));
        let user = users.find(|name| name.parse().is_ok_and(|user| map.shard_of(&user) == shard));
        anyhow::Ok(device(&user.context("no user")?, 1, &wire)?.publish(1).await.map(drop)?)
    };
    // A restore comes to the first shard last.
    publish_in(ShardId::FIRST).await?;
    let taken = Taken::through(&cluster, &cluster.nodes(), ReadFrom::Quorum, 1).await?;
    fails(&restore(&taken.place(), &admins(&cluster)), "not new").await?;
    publish_in(ShardId(1)).await?;
    cluster.finish().await
}
