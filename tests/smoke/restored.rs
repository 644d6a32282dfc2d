//! A cluster is backed up under load, continues, is lost, and a new one is made from the backup: no
//! key is handed out again, and the devices repair the rest themselves.

use std::{
    collections::BTreeMap,
    fs,
    sync::atomic::{AtomicUsize, Ordering},
};

use anyhow::{Context, Result, bail, ensure};
use oncekey_admin::http::Http;
use oncekey_api::{
    bundle::{Fetch, Fetched},
    path,
};
use oncekey_client::{
    config::PoolPlan,
    handshake::{
        Client, FetchOptions, NewDevice, ReceivedHandshake, SqliteKeyStore, error::CallError,
    },
};
use oncekey_harness::{
    Builder, Cluster,
    backups::{Wire, admins, awaiting_restore, backup, device, refuse_all, restore, verify},
    bob::Bob,
    program::{fails, succeeds},
    support::{LIMIT, check_history, small},
    workload::fetch_call,
};
use oncekey_local::wait::{self, Seen};
use oncekey_types::{DeviceId, NodeId, OneTimePreKeyId, PreKeyKind, UserId};

/// One-time prekeys that a device keeps out at first.
const POOL: usize = 40;

/// Keys that were handed out, each with the fetch that got it.
#[derive(Default)]
struct Issued(BTreeMap<Vec<u8>, (UserId, DeviceId, OneTimePreKeyId, String)>);

impl Issued {
    /// Fetches the bundles of `user` and notes the keys. Gives their number.
    async fn fetch(&mut self, wire: &Wire, user: &str, request: &str) -> Result<usize> {
        let user: UserId = user.parse()?;
        let call = fetch_call(&user, &request.parse()?, &Fetch::default())?;
        let fetched: Fetched = wire.nodes.call(&call).await?.reply;
        let mut count = 0;
        for bundle in fetched.bundles {
            let Some(key) = bundle.issued(PreKeyKind::X25519) else { continue };
            let now = (user.clone(), bundle.device, key.id, request.to_owned());
            if let Some(before) = self.0.insert(key.key.0.clone(), now.clone()) {
                bail!("a key was handed out twice: {before:?}, then {now:?}");
            }
            count += 1;
        }
        Ok(count)
    }

    async fn fetch_some(
        &mut self,
        wire: &Wire,
        user: &str,
        label: &str,
        fetches: usize,
    ) -> Result<usize> {
        let mut count = 0;
        for number in 0..fetches {
            count += self.fetch(wire, user, &format!("{label}-{user}-{number}")).await?;
        }
        Ok(count)
    }

    /// Fetches until the servers hold no key of `devices`, which are those of `user`.
    async fn drain(&mut self, wire: &Wire, user: &str, devices: &[&Client]) -> Result<()> {
        // More than a pool has, because a fetch without a quorum gets no key.
        for number in 0..2 * PoolPlan::default().target {
            self.fetch(wire, user, &format!("drain-{user}-{number}")).await?;
            let mut left = 0;
            for device in devices {
                left += device.status().await?.server.pool(PreKeyKind::X25519).count;
            }
            if left == 0 {
                return Ok(());
            }
        }
        bail!("the pools of {user} cannot be emptied")
    }
}

fn nodes() -> Builder {
    small().set("policy.low_watermark", 1)
}

/// Has a new cluster made from the backup in `place`.
async fn restored(place: &str) -> Result<Cluster> {
    let mut cluster = awaiting_restore(nodes()).await?;
    let admin = admins(&cluster);
    let output = succeeds(&restore(place, &admin)).await?;
    ensure!(output.contains("the cluster is restored"), "{output}");
    cluster.wait_ready().await?;
    Ok(cluster)
}

/// What the old cluster did.
struct Before {
    bob: Client,
    /// The other device of Bob, whose last upload got no answer.
    tablet: Client,
    /// Registered after the backup.
    carol: Client,
    wires: Vec<Wire>,
    issued: Issued,
}

/// A cluster that is backed up to `place`, continues, and is lost.
async fn before(place: &str) -> Result<Before> {
    let mut old = nodes().start().await?;
    let wires = ["bob/1", "bob/2", "carol/1"].map(|name| Wire::to(&old, name));
    let wires = wires.into_iter().collect::<Result<Vec<_>>>()?;
    let alice = Wire::to(&old, "alice")?;
    let bob = device("bob", 1, &wires[0])?;
    let tablet = Client::create(
        SqliteKeyStore::in_memory()?,
        wires[1].clone(),
        NewDevice::new("bob".parse()?, 2),
    )?;
    bob.publish(POOL).await?;
    tablet.publish(POOL).await?;
    let mut issued = Issued::default();
    issued.fetch_some(&alice, "bob", "early", 5).await?;

    // Fetches continue while the backup is taken.
    let admin = admins(&old);
    let arguments = backup(place, &admin);
    let (taken, during) =
        tokio::join!(succeeds(&arguments), issued.fetch_some(&alice, "bob", "during", 10));
    // The tablet is not on the device list yet, so nothing of it is handed out.
    ensure!(taken?.contains("1 user with 2 devices") && during? == 10, "nothing was backed up");

    // After the backup: a list, pops, uploads, pops of what was uploaded, a rotation, a new user.
    bob.add_device(tablet.listed()).await?;
    issued.fetch_some(&alice, "bob", "late", 20).await?;
    bob.publish(POOL).await?;
    bob.rotate().await?;
    wires[1].lose_next_reply();
    let lost = tablet.replenish(POOL).await;
    ensure!(lost.is_err(), "the reply was to be lost");
    let carol = device("carol", 1, &wires[2])?;
    carol.publish(POOL).await?;
    issued.fetch_some(&alice, "bob", "last", POOL).await?;
    issued.fetch_some(&alice, "carol", "last", POOL / 2).await?;
    for node in old.nodes() {
        old.kill(node)?;
        old.wipe(node)?;
    }
    old.finish().await?;
    Ok(Before { bob, tablet, carol, wires, issued })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_the_old_cluster_handed_out_never_comes_again() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let place = folder.path().join("backup").display().to_string();
    let Before { bob, tablet, carol, wires, mut issued } = before(&place).await?;
    succeeds(&verify(&place)).await?;
    let writes: Vec<_> = wires.iter().flat_map(Wire::writes).collect();
    let new = restored(&place).await?;

    // Whatever was on its way to the old cluster arrives at the new one, before the devices look
    // and after.
    let wire = Wire::to(&new, "late")?;
    refuse_all(&wire, &writes).await?;
    let alice = Wire::to(&new, "alice")?;
    let none = issued.fetch_some(&alice, "bob", "at-once", 3).await?;
    ensure!(none == 0, "{none} keys of the backup were handed out");

    let [bob, tablet, carol] = [(bob, "bob/1"), (tablet, "bob/2"), (carol, "carol/1")]
        .map(|(device, name)| Ok::<_, anyhow::Error>(device.with_transport(Wire::to(&new, name)?)));
    let (bob, tablet, carol) = (bob?, tablet?, carol?);
    for device in [&bob, &tablet, &carol] {
        let maintained = device.maintain().await?.context("the device is registered")?;
        ensure!(
            maintained.restored.is_some() && maintained.pools.x25519.count > 0,
            "{maintained:?}"
        );
    }
    refuse_all(&wire, &writes).await?;

    handshake(&new, &bob, &tablet).await?;
    issued.drain(&alice, "bob", &[&bob, &tablet]).await?;
    issued.drain(&alice, "carol", &[&carol]).await?;
    // To the checkers it is a cluster like any other.
    let dave = Bob::publish(&new, "dave", 2, POOL).await?;
    let fetcher = dave.fetcher(&new.endpoints())?;
    dave.settle(&fetcher).await?;
    check_history(new.recorder())?;
    new.finish().await
}

/// A new contact writes to both devices of Bob, as the list says that came after the backup.
async fn handshake(cluster: &Cluster, bob: &Client, tablet: &Client) -> Result<()> {
    let eve = device("eve", 1, &Wire::to(cluster, "eve")?)?;
    eve.publish(1).await?;
    let fetched = eve.fetch(bob.user(), &FetchOptions::default()).await?;
    let mut opened = 0;
    for bundle in fetched.bundles {
        let to = if bundle.device == DeviceId(1) { bob } else { tablet };
        ensure!(bundle.one_time_prekey.is_some(), "device {} has no key", bundle.device);
        let outgoing = eve.initiate(bundle.bundle?, b"hello", b"ad")?;
        let received = to.receive(&outgoing.message, b"ad").await?;
        ensure!(matches!(received, ReceivedHandshake::New { .. }), "{received:?}");
        opened += 1;
    }
    ensure!(opened == 2, "{opened} devices were written to");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn the_last_of_three_disks_is_enough_for_a_new_cluster() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let place = folder.path().display().to_string();
    let mut old = nodes().start().await?;
    let (wire, alice) = (Wire::to(&old, "bob/1")?, Wire::to(&old, "alice")?);
    let bob = device("bob", 1, &wire)?;
    bob.publish(POOL).await?;

    // Fetches and uploads are under way when two of the disks are lost.
    let (mut issued, fetched) = (Issued::default(), AtomicUsize::new(0));
    let lose = async {
        wait::until(LIMIT, "some fetches", async || {
            let fetched = fetched.load(Ordering::Relaxed);
            Ok(Seen::when(fetched >= 30, || fetched.to_string()))
        })
        .await?;
        for node in [1, 2].map(NodeId) {
            old.kill(node)?;
            old.wipe(node)?;
        }
        anyhow::Ok(())
    };
    let (used, lost) = tokio::join!(use_until_lost(&mut issued, &alice, &bob, &fetched), lose);
    used?;
    lost?;

    // The third starts alone.
    let last = NodeId(3);
    old.kill(last)?;
    old.launch(last)?;
    let admin = old.admin(last);
    let backup = backup(&place, &admin);
    let text = succeeds(&[&backup[..], &["--without-quorum"]].concat()).await?;
    ensure!(text.contains("1 user with 1 device ") && text.contains("without a quorum"), "{text}");
    fails(&[&backup[..], &["--timeout-s", "1"]].concat(), "no quorum").await?;
    old.finish().await?;

    let new = restored(&place).await?;
    refuse_all(&Wire::to(&new, "late")?, &wire.writes()).await?;
    let alice = Wire::to(&new, "alice")?;
    let none = issued.fetch_some(&alice, "bob", "at-once", 3).await?;
    ensure!(none == 0, "{none} keys of the last disk were handed out");
    let bob = bob.with_transport(Wire::to(&new, "bob/1")?);
    let maintained = bob.maintain().await?.context("the device is registered")?;
    ensure!(maintained.restored.is_some() && maintained.pools.x25519.count > 0, "{maintained:?}");
    issued.drain(&alice, "bob", &[&bob]).await?;
    new.finish().await
}

/// Fetches keys of Bob, and uploads others, until there is no quorum.
async fn use_until_lost(
    issued: &mut Issued,
    alice: &Wire,
    bob: &Client,
    fetched: &AtomicUsize,
) -> Result<()> {
    for number in 0.. {
        let request = format!("load-{number}");
        // The last upload fails.
        let (_, got) = tokio::join!(bob.replenish(2), issued.fetch(alice, "bob", &request));
        match got {
            Ok(0) => break,
            Ok(_) => drop(fetched.fetch_add(1, Ordering::Relaxed)),
            Err(error) if error.is::<CallError>() => break,
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn old_backups_are_removed_and_every_node_knows_the_time_of_the_last() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let place = folder.path().display().to_string();
    let mut cluster = nodes().start().await?;
    let admin = admins(&cluster);
    for _ in 0..3 {
        succeeds(&[&backup(&place, &admin)[..], &["--keep", "2"]].concat()).await?;
    }
    ensure!(fs::read_dir(folder.path())?.count() == 2, "two are kept");

    let at = last_backup(&cluster, NodeId(1)).await?;
    ensure!(at > 0, "it is not recorded");
    cluster.kill(NodeId(3))?;
    cluster.restart(NodeId(3)).await?;
    for node in cluster.nodes() {
        wait::until(LIMIT, "the node to know the last backup", async || {
            let known = last_backup(&cluster, node).await?;
            Ok(Seen::when(known >= at, || format!("{known}, before {at}")))
        })
        .await?;
    }
    cluster.finish().await
}

/// When the last backup was completed, by the metrics of `node`.
async fn last_backup(cluster: &Cluster, node: NodeId) -> Result<u64> {
    let url = format!("{}{}", cluster.admin(node), path::METRICS);
    let metrics = Http::default().request(hyper::Method::GET, &url).await?.text();
    let name = "oncekey_last_backup_timestamp_seconds ";
    let value = metrics.lines().find_map(|line| line.strip_prefix(name));
    Ok(value.context("no such metric")?.parse()?)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_signed_backups_are_restored_and_only_into_new_clusters() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let place = folder.path().join("backup").display().to_string();
    let other = folder.path().join("other.jwk").display().to_string();
    let key = succeeds(&["backup", "key", "--out", &other]).await?;
    ensure!(key.trim().len() == 43, "{key}");
    let cluster = nodes().nodes(1).start().await?;
    let admin = admins(&cluster);
    succeeds(&["backup", "--admin", &admin, "--to", &place, "--key", &other]).await?;
    succeeds(&["backup", "verify", &place, "--operator-key", key.trim()]).await?;
    fails(&verify(&place), "not signed with this operator's key").await?;
    fails(&restore(&place, &admin), "not signed with this operator's key").await?;
    let unconfirmed = ["restore", "--from", &place, "--admin", &admin, "--key", &other];
    fails(&unconfirmed, "--yes").await?;

    let bob = device("bob", 1, &Wire::to(&cluster, "bob/1")?)?;
    bob.publish(POOL).await?;
    let place = folder.path().join("signed").display().to_string();
    succeeds(&backup(&place, &admin)).await?;
    fails(&restore(&place, &admin), "not new").await?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_that_waits_for_its_restore_serves_nobody() -> Result<()> {
    let cluster = awaiting_restore(nodes().nodes(1)).await?;
    let node = cluster.nodes()[0];
    let bob = device("bob", 1, &Wire::to(&cluster, "bob/1")?)?;
    let refused = bob.publish(POOL).await.map(drop);
    let error = refused.err().context("a device was registered")?;
    ensure!(error.is_retryable() && format!("{error:#}").contains("restored"), "{error:#}");
    let folder = tempfile::tempdir()?;
    let (admin, place) = (cluster.admin(node), folder.path().display().to_string());
    let impatient = [&backup(&place, &admin)[..], &["--timeout-s", "1"]].concat();
    fails(&impatient, "waits to be restored").await?;
    cluster.finish().await
}
