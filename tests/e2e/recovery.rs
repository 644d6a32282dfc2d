//! An operator fences a cluster, restores it from a location with several backups, or moves its
//! devices by an export.

use std::{
    fmt::Display,
    fs,
    sync::atomic::{AtomicU64, Ordering},
    time::UNIX_EPOCH,
};

use anyhow::{Context as _, Result, ensure};
use hyper::{Method, StatusCode};
use oncekey_admin::http::{Http, Reply};
use oncekey_api::{bundle::Fetched, import::Device, path, user::User};
use oncekey_harness::{
    Cluster,
    backups::{self, Wire, admins, awaiting_restore, backup, operator_key, restore},
};
use oncekey_local::wait::{self, Seen};
use oncekey_types::{ByteString, NodeId, PreKeyKind, UserId};
use serde_json::{Value, json};

use crate::support::{
    LIMIT, file,
    program::{self, fails, succeeds},
    small,
};

/// The time of a new write, which is later than that of the last one.
fn time() -> Result<u64> {
    static LAST: AtomicU64 = AtomicU64::new(0);
    LAST.fetch_max(UNIX_EPOCH.elapsed()?.as_millis().try_into()?, Ordering::Relaxed);
    Ok(LAST.fetch_add(1, Ordering::Relaxed) + 1)
}

fn opaque(text: &str) -> ByteString {
    text.as_bytes().to_vec().into()
}

/// A backend that passes on what its apps send, whose keys are opaque.
struct Backend(String);

impl Backend {
    fn of(cluster: &Cluster, node: u64) -> Self {
        Self(cluster.endpoint(NodeId(node)))
    }

    async fn call(&self, method: Method, path: &str, body: Value) -> Result<Reply> {
        let http = Http::with_timeout(LIMIT);
        let url = format!("{}/v1/users/{path}", self.0);
        if body.is_null() {
            return http.request(method, &url).await;
        }
        let key = format!("{:032}", time()?);
        http.json(method, &url, &[("idempotency-key", &key)], &body).await
    }

    async fn publish(
        &self,
        user: &str,
        device: impl Display,
        identity: &str,
        ids: &[u32],
    ) -> Result<Reply> {
        let keys = ids.iter().map(|id| json!({ "id": id, "key": opaque(&format!("key {id}")) }));
        let body = json!({
            "time": time()?,
            "identity_key": { "kind": "opaque", "key": opaque(identity) },
            "pools": [{ "kind": "x25519", "one_time_prekeys": Vec::from_iter(keys) }],
        });
        self.call(Method::POST, &format!("{user}/devices/{device}/keys"), body).await
    }

    async fn devices(&self, user: &str) -> Result<Vec<u32>> {
        let reply = self.call(Method::GET, user, Value::Null).await?;
        if reply.status == StatusCode::NOT_FOUND {
            return Ok(Vec::new());
        }
        Ok(reply.parse::<User>()?.devices.iter().map(|device| device.device.0).collect())
    }

    /// Takes all one-time prekeys of the user's first device.
    async fn drain(&self, user: &str) -> Result<Vec<u32>> {
        let mut ids = Vec::new();
        loop {
            let fetched: Fetched =
                self.call(Method::POST, &format!("{user}/bundles"), json!({})).await?.parse()?;
            let Some(key) = fetched.bundles[0].issued(PreKeyKind::X25519) else { return Ok(ids) };
            ids.push(key.id.0);
        }
    }
}

fn folder_in(output: &str) -> Result<String> {
    let folder = output.lines().find_map(|line| line.strip_prefix("it is in "));
    Ok(folder.with_context(|| format!("the output names no folder: {output}"))?.to_owned())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_earlier_backup_brings_back_no_key_no_erased_user_and_no_removed_device() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let place = dir.path().join("backups").display().to_string();
    let one_node = || small().nodes(1).shards(2);
    let (old, mut new) = tokio::try_join!(one_node().start(), awaiting_restore(one_node()))?;
    let backend = Backend::of(&old, 1);
    for (user, device) in [("olga", 1), ("bob", 1), ("bob", 2), ("carol", 1), ("mia", 1)] {
        backend.publish(user, device, user, &[device]).await?.expect_success()?;
    }
    let earlier = folder_in(&succeeds(&backup(&place, &admins(&old))).await?)?;

    backend.publish("olga", 1, "olga", &[1, 2, 3]).await?.expect_success()?;
    ensure!(backend.drain("olga").await? == [1, 2, 3]);
    succeeds(&["user", "erase", "mia", "--yes", "--admin", &admins(&old)]).await?;
    let newest = folder_in(&succeeds(&backup(&place, &admins(&old))).await?)?;

    // While the newest backup is damaged, nobody can tell that Mia was erased.
    let [file, aside] = ["users-ffffffff.backup", "aside"].map(|name| format!("{newest}/{name}"));
    fs::rename(&file, &aside)?;
    fails(&restore(&earlier, &admins(&new)), "its erasures are unknown").await?;
    fs::rename(&aside, &file)?;

    // Bob has removed his second device, Carol has a new phone, and Dave has signed up.
    let list = dir.path().join("devices.jsonl").display().to_string();
    let current = [("olga", "olga"), ("bob", "bob"), ("carol", "new phone"), ("dave", "dave")];
    let line = |(user, identity)| {
        let identity_key = json!({ "kind": "opaque", "key": opaque(identity) });
        json!({ "user": user, "device": 1, "identity_key": identity_key }).to_string()
    };
    fs::write(&list, current.map(line).join("\n"))?;
    let admin = admins(&new);
    let output =
        succeeds(&[&restore(&earlier, &admin)[..], &["--devices", &list]].concat()).await?;
    let missing = output.lines().filter_map(|line| line.strip_prefix("must register again: "));
    let expected = [r#"{"user":"carol","device":1}"#, r#"{"user":"dave","device":1}"#];
    ensure!(missing.eq(expected) && output.contains("users to erase again: 1;"), "{output}");

    fails(&restore(&earlier, &admin), "with other --devices").await?;
    new.wait_ready().await?;
    let backend = Backend::of(&new, 1);
    for (user, devices) in [("olga", &[1][..]), ("bob", &[1]), ("carol", &[]), ("mia", &[])] {
        ensure!(backend.devices(user).await? == devices, "{user}");
    }
    ensure!(backend.publish("bob", 2, "bob", &[9]).await?.status.is_client_error());
    for ids in [&[1, 2, 3][..], &[1, 2, 3, 4]] {
        backend.publish("olga", 1, "olga", ids).await?.expect_success()?;
    }
    ensure!(backend.drain("olga").await? == [4]);

    // The new cluster takes over the location, and prunes the backups of the old one.
    succeeds(&[&backup(&place, &admin)[..], &["--keep", "1"]].concat()).await?;
    ensure!(fs::read_dir(&place)?.count() == 1);
    fails(&backup(&place, &admins(&old)), "has the backups of another cluster").await?;
    tokio::try_join!(old.finish(), new.finish()).map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_fenced_cluster_acknowledges_no_write_even_at_a_node_that_was_down() -> Result<()> {
    let mut cluster = small().nodes(3).shards(1).start().await?;
    Backend::of(&cluster, 1).publish("bob", 1, "bob", &[1]).await?.expect_success()?;
    cluster.kill(NodeId(2))?;
    cluster.kill(NodeId(3))?;
    let admin = cluster.admin(NodeId(1));
    let fence = ["cluster", "fence", "--admin", &admin];
    let output = succeeds(&[&fence[..], &["--json"]].concat()).await?;
    ensure!(output.trim() == r#"{"unconfirmed":[2,3]}"#, "{output}");

    // Node 3 has missed the fence, and is a quorum with node 1.
    cluster.kill(NodeId(1))?;
    cluster.launch(NodeId(1))?;
    cluster.launch(NodeId(3))?;
    let backend = Backend::of(&cluster, 3);
    wait::until(LIMIT, "node 3 to be fenced", async || {
        let Ok(reply) = backend.publish("bob", 1, "bob", &[2]).await else {
            return Ok(Seen::not_yet("it is down"));
        };
        ensure!(!reply.status.is_success(), "a write was acknowledged");
        Ok(Seen::when(reply.text().contains("has stopped the writes"), || reply.text()))
    })
    .await?;
    cluster.wait_ready_of(&[NodeId(1), NodeId(3)]).await?;
    let stale: Fetched =
        backend.call(Method::POST, "bob/bundles?allow=stale", json!({})).await?.parse()?;
    ensure!(stale.bundles[0].issued(PreKeyKind::X25519).is_none());
    succeeds(&backup(&cluster.dir().join("backups").display().to_string(), &admin)).await?;
    wait::until(LIMIT, "the alarm", async || {
        let status = program::status(&admin).await?;
        Ok(Seen::when(status.contains("is fenced"), || status))
    })
    .await?;

    succeeds(&[&fence[..], &["--lift"]].concat()).await?;
    ensure!(backend.drain("bob").await? == [1]);
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lifted_fence_does_not_return_with_the_only_node_that_had_it() -> Result<()> {
    let mut cluster = small().nodes(3).shards(1).start().await?;
    let [one, two, three] = [1, 2, 3].map(NodeId);
    [one, two].into_iter().try_for_each(|node| cluster.kill(node))?;
    succeeds(&["cluster", "fence", "--admin", &cluster.admin(three)]).await?;
    cluster.kill(three)?;

    [one, two].into_iter().try_for_each(|node| cluster.launch(node))?;
    cluster.wait_ready_of(&[one, two]).await?;
    succeeds(&["cluster", "fence", "--lift", "--admin", &cluster.admin(one)]).await?;
    cluster.launch(three)?;
    cluster.wait_ready().await?;
    wait::until(LIMIT, "node 3 to acknowledge a write", async || {
        let reply = Backend::of(&cluster, 3).publish("bob", 1, "bob", &[1]).await?;
        Ok(Seen::when(reply.status.is_success(), || reply.text()))
    })
    .await?;
    cluster.finish().await
}

async fn export(cluster: &Cluster) -> Result<String> {
    let place = cluster.dir().join("backups").display().to_string();
    succeeds(&backup(&place, &admins(cluster))).await?;
    succeeds(&["export", "--from", &place, "--operator-key", &operator_key()]).await
}

async fn import(cluster: &Cluster, lines: &str, options: &[&str]) -> Result<String> {
    let file = cluster.dir().join("devices.jsonl").display().to_string();
    fs::write(&file, lines)?;
    succeeds(&[&["import", &file, "--admin", &admins(cluster)], options].concat()).await
}

/// What senders see of a user, apart from what each cluster assigns.
async fn read(cluster: &Cluster, user: &UserId) -> Result<Value> {
    let url = format!("{}{}", cluster.endpoint(NodeId(1)), path::user(user));
    let mut user: Value = Http::with_timeout(LIMIT).request(Method::GET, &url).await?.parse()?;
    for device in user["devices"].as_array_mut().context("no devices")? {
        device["installation"].take();
        device["last_active"].take();
    }
    Ok(user)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_export_gives_a_new_cluster_the_same_devices_in_every_format() -> Result<()> {
    let (old, new) =
        tokio::try_join!(small().nodes(1).shards(2).start(), small().nodes(1).start())?;
    let fixtures = fs::read_to_string(file("tests/e2e/fixtures/devices.jsonl"))?;
    for line in fixtures.lines() {
        // Some of the KeyPackages have expired, which only those of last resort may.
        let mut device: Device = serde_json::from_str(line)?;
        device.pools.iter_mut().for_each(|pool| pool.one_time_prekeys.clear());
        import(&old, &serde_json::to_string(&device)?, &[]).await?;
    }
    for device in [2, 1] {
        Backend::of(&old, 1)
            .publish("only-one-time", device, "olm", &[device])
            .await?
            .expect_success()?;
    }
    let signer = backups::device("signer", 1, &Wire::to(&old, "signer")?)?;
    signer.publish(5).await?;

    let exported = export(&old).await?;
    let devices: Vec<Device> =
        exported.lines().map(serde_json::from_str).collect::<Result<_, _>>()?;
    ensure!(devices.len() == fixtures.lines().count() + 3, "{exported}");
    let by_age = devices.iter().filter(|line| line.user.as_str() == "only-one-time");
    ensure!(by_age.map(|line| line.device.to_string()).eq(["2", "1"]));

    import(&new, &exported, &["--dry-run"]).await?;
    import(&new, &exported, &[]).await?;
    ensure!(export(&new).await? == exported);
    for Device { user, .. } in &devices {
        ensure!(read(&new, user).await? == read(&old, user).await?, "{user} differs");
    }

    // The device that signs goes on with the new cluster.
    let signer = signer.with_transport(Wire::to(&new, "signer")?);
    for _ in 0..2 {
        signer.maintain().await?;
    }
    let sender = backups::device("sender", 1, &Wire::to(&new, "sender")?)?;
    let fetched = sender.fetch(signer.user(), &Default::default()).await?;
    ensure!(fetched.bundles.len() == 1 && !Backend::of(&new, 1).drain("signer").await?.is_empty());
    tokio::try_join!(old.finish(), new.finish()).map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn devices_keep_their_names_through_a_restore_an_export_and_an_import() -> Result<()> {
    let single = || oncekey_harness::builder().nodes(1);
    let (old, mut restored, imported) =
        tokio::try_join!(single().start(), awaiting_restore(single()), single().start())?;
    for user in ["bob", "carol"] {
        for device in ["LAPTOP", "07", "7", "gone", "new%0Aline"] {
            Backend::of(&old, 1).publish(user, device, device, &[1]).await?.expect_success()?;
        }
    }
    let exported = export(&old).await?;
    let current = Vec::from_iter(exported.lines().filter(|line| !line.contains("gone")));
    ensure!(current.len() == 8, "{exported}");
    let current = current.join("\n") + "\n";

    let list = old.dir().join("current.jsonl").display().to_string();
    fs::write(&list, &current)?;
    let (place, admin) = (old.dir().join("backups").display().to_string(), admins(&restored));
    succeeds(&[&restore(&place, &admin)[..], &["--devices", &list]].concat()).await?;
    restored.wait_ready().await?;
    import(&imported, &current, &["--dry-run"]).await?;
    import(&imported, &current, &[]).await?;

    for cluster in [&restored, &imported] {
        ensure!(export(cluster).await? == current);
        let shown = succeeds(&["user", "show", "bob", "--admin", &admins(cluster)]).await?;
        for device in ["LAPTOP", "07", "7", r"new\nline"] {
            ensure!(shown.lines().any(|line| line.starts_with(&format!("{device} "))), "{shown}");
        }
    }
    tokio::try_join!(old.finish(), restored.finish(), imported.finish()).map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_dry_run_refuses_a_user_who_has_too_many_devices_with_those_in_the_cluster() -> Result<()>
{
    let cluster = small().nodes(1).start().await?;
    let lines = |devices: std::ops::RangeInclusive<u32>| {
        let identity_key = json!({ "kind": "opaque", "key": opaque("identity") });
        let line =
            |device, user| json!({ "user": user, "device": device, "identity_key": identity_key });
        String::from_iter(
            devices.map(|device| format!("{}\n{}\n", line(device, "a"), line(device, "b"))),
        )
    };
    for options in [&["--dry-run"][..], &[]] {
        import(&cluster, &lines(1..=10), options).await?;
    }

    import(&cluster, &lines(5..=32), &["--dry-run"]).await?;
    for (options, verb) in [(&["--dry-run"][..], "would be imported"), (&[], "imported")] {
        let error =
            import(&cluster, &lines(5..=40), options).await.err().context("all is accepted")?;
        let totals = format!("devices: 44 {verb}, 12 imported before, 16 refused");
        ensure!(error.to_string().contains(&totals), "{error}");
    }
    cluster.finish().await
}
