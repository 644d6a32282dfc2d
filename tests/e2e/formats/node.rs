//! What the data folder and the backup of a fixture hold. Each imported pool has three keys, and
//! two are handed out.

use std::{fs, path::Path, time::UNIX_EPOCH};

use anyhow::{Context, Result, ensure};
use hyper::Method;
use oncekey_admin::{
    http::{Http, Reply},
    issuer::Claims,
};
use oncekey_api::{
    Code,
    backup::Plan,
    bundle::{Bundle, Fetched},
    import::{Device, Imported},
    keys::{self, PreKey, Published},
    path,
    prekey::{self, SignedPreKey},
    user::User,
};
use oncekey_harness::{
    Builder, Cluster,
    backups::{admins, awaiting_restore},
};
use oncekey_local::{
    ports::Port,
    wait::{self, Seen},
};
use oncekey_types::{NodeId, Seq};
use serde_json::{Value, json};

use crate::support::{LIMIT, program::succeeds};

pub(super) const DEVICES: &str = "devices.jsonl";
/// The users who are erased in the first and in the second half.
const ERASED: [&str; 2] = ["erased early", "erased late"];

fn one_node() -> Builder {
    let node = oncekey_harness::builder().nodes(1).authenticated().set("auth.devices", "token");
    node.set("storage.wal_segment_bytes", 8 * 1024 * 1024)
        // These tests send most requests once, also on a busy machine.
        .set("http.fetch_timeout_ms", 30_000)
        .set("http.write_timeout_ms", 30_000)
}

pub(super) fn builder(dir: &Path) -> Builder {
    one_node().dir(dir.join("cluster")).witnessed(None).set("tlog.publish_interval_ms", 100)
}

/// Starts the cluster in `dir` on ports that are free now.
pub(super) async fn reopen(dir: &Path) -> Result<Cluster> {
    let file = dir.join("cluster/cluster.json");
    let mut plan: Value = serde_json::from_slice(&fs::read(&file)?)?;
    let ports = [Port::any()?, Port::any()?, Port::any()?];
    let [public, peer, admin] = ports.each_ref().map(Port::address);
    plan["nodes"]["1"] = json!({ "public": public, "peer": peer, "admin": admin });
    fs::write(file, plan.to_string())?;
    fs::remove_file(dir.join("cluster/history.jsonl"))?;
    builder(dir).start().await
}

pub(super) async fn begin(cluster: &Cluster, dir: &Path) -> Result<()> {
    for device in devices(dir)? {
        import(cluster, &device).await?.expect_success()?;
        publish_again(cluster, &device).await?.expect_success()?;
        fetch(cluster, &device, 0).await?;
    }
    erase(cluster, dir, ERASED[0]).await
}

pub(super) async fn go_on(cluster: &Cluster, dir: &Path) -> Result<()> {
    for device in devices(dir)? {
        fetch(cluster, &device, 1).await?;
    }
    erase(cluster, dir, ERASED[1]).await
}

pub(super) async fn back_up(cluster: &Cluster, dir: &Path) -> Result<()> {
    let [key, place] = backup_paths(dir);
    succeeds(&["backup", "key", "--out", &key]).await?;
    succeeds(&["backup", "--admin", &admins(cluster), "--key", &key, "--to", &place]).await?;
    Ok(())
}

pub(super) async fn check(cluster: &Cluster, dir: &Path) -> Result<()> {
    ensure!(cluster.status(NodeId(1)).await?.placement.len() == 3);
    for device in devices(dir)? {
        check_device(cluster, &device)
            .await
            .with_context(|| format!("the user {}", device.user))?;
    }
    check_erased(cluster, dir, &ERASED).await
}

async fn check_device(cluster: &Cluster, device: &Device) -> Result<()> {
    ensure!(import(cluster, device).await?.parse::<Imported>()?.repeated);
    // The new fetch comes first, because a node that has forgotten the others would answer them
    // with the same keys.
    for number in [2, 0, 1, 3] {
        let bundle = fetch(cluster, device, number).await?;
        for (pool, got) in device.pools.iter().zip(&bundle.one_time_prekeys) {
            let expected = pool.one_time_prekeys.get(number).or(pool.last_resort.as_ref());
            let prekey = got.prekey.clone().or(got.last_resort.clone()).map(as_published);
            ensure!(prekey.as_ref() == expected, "fetch {number} gets {got:?}");
        }
    }

    let Published { added, .. } = publish_again(cluster, device).await?.parse()?;
    ensure!(added == 0, "used keys are accepted again");
    Ok(())
}

async fn publish_again(cluster: &Cluster, device: &Device) -> Result<Reply> {
    let owner = Claims { device: Some(device.device), ..Claims::new(device.user.as_str()) };
    let (http, url) = caller(cluster, &owner, &path::keys(&device.user, device.device))?;
    let body = json!({ "time": UNIX_EPOCH.elapsed()?.as_millis(), "pools": device.pools });
    http.json(Method::POST, &url, &[], &body).await
}

fn as_published(prekey::PreKey { id, key, signature }: prekey::PreKey) -> PreKey {
    PreKey { id: Some(id.0), key, signature }
}

pub(super) async fn check_backup(dir: &Path) -> Result<()> {
    let mut cluster = awaiting_restore(one_node()).await?;
    let ([key, place], admin) = (backup_paths(dir), admins(&cluster));
    let exported = succeeds(&["export", "--key", &key, "--from", &place]).await?;
    let exported: Vec<Device> =
        exported.lines().map(serde_json::from_str).collect::<Result<_, _>>()?;
    for device in devices(dir)? {
        let is_same =
            |line: &Device| line.user == device.user && line.identity_key == device.identity_key;
        ensure!(exported.iter().any(is_same), "the export lacks {}", device.user);
    }

    succeeds(&["restore", "--yes", "--admin", &admin, "--key", &key, "--from", &place]).await?;
    cluster.wait_ready().await?;
    for device in devices(dir)? {
        let bundle = fetch(&cluster, &device, 0).await?;
        let is_empty = device.pools.iter().all(|pool| bundle.issued(pool.kind).is_none());
        ensure!(is_empty, "a one-time prekey of {} is back", device.user);
    }
    ensure!(user(&cluster, "ann").await?.device_list.is_some());
    check_erased(&cluster, dir, &ERASED[..1]).await?;
    cluster.finish().await
}

/// Waits until the witness has cosigned the device list of `name` with this `seq`.
pub(super) async fn until_published(cluster: &Cluster, name: &str, seq: u64) -> Result<()> {
    wait::until(LIMIT, &format!("list {seq} of {name} in the transparency log"), async || {
        let listed = user(cluster, name).await?.tlog.and_then(|proof| proof.listed);
        let refusals = cluster.witness_refusals()?;
        Ok(Seen::when(listed.is_some_and(|list| list.seq == Seq(seq)), || refusals))
    })
    .await
}

async fn erase(cluster: &Cluster, dir: &Path, name: &str) -> Result<()> {
    let device = device_to_erase(dir, name)?;
    import(cluster, &device).await?.expect_success()?;
    let now = UNIX_EPOCH.elapsed()?.as_millis();
    let url = format!("{}{}?erasure_time={now}", admins(cluster), path::user(&device.user));
    Http::with_timeout(LIMIT).request(Method::DELETE, &url).await?.expect_success()
}

async fn check_erased(cluster: &Cluster, dir: &Path, names: &[&str]) -> Result<()> {
    let url = format!("{}{}", admins(cluster), path::BACKUP);
    let Plan { epoch, .. } = Http::with_timeout(LIMIT).request(Method::GET, &url).await?.parse()?;
    for name in names {
        let device = Device { epoch, ..device_to_erase(dir, name)? };
        let problem = import(cluster, &device).await?.problem()?;
        ensure!(problem.code == Code::UserErased, "the user {name} gets {problem}");
    }
    Ok(())
}

fn device_to_erase(dir: &Path, name: &str) -> Result<Device> {
    Ok(Device { user: name.parse()?, ..devices(dir)?.swap_remove(1) })
}

/// Sends the fetch with this `number`, or retries it, and checks the keys that every bundle of the
/// device has.
async fn fetch(cluster: &Cluster, device: &Device, number: usize) -> Result<Bundle> {
    let (http, url) = caller(cluster, &Claims::new("sender"), &path::user_bundles(&device.user))?;
    let kinds: Vec<_> = device.pools.iter().map(|pool| pool.kind).collect();
    let (key, body) = (format!("{}-{number}", device.user), json!({ "kinds": kinds }));
    let bundle = wait::until(LIMIT, "an answer with a quorum", async || {
        let reply = http.json(Method::POST, &url, &[("idempotency-key", &key)], &body).await?;
        let Fetched { mut bundles, as_of, .. } = reply.parse()?;
        Ok(bundles.pop().filter(|_| as_of.is_none()).context("there is none").into())
    })
    .await?;
    ensure!(bundle.identity_key == device.identity_key);
    if let Some(expected) = &device.signed_prekey {
        let signed = bundle.signed_prekey.clone().context("the signed prekey is missing")?;
        let SignedPreKey { id, key, signature, created, expires } = signed;
        ensure!(keys::SignedPreKey { id, key, signature, created, expires } == *expected);
    }
    ensure!(bundle.registration_id == device.registration_id);
    ensure!(bundle.one_time_prekeys.len() == kinds.len());
    Ok(bundle)
}

async fn user(cluster: &Cluster, name: &str) -> Result<User> {
    let (http, url) = caller(cluster, &Claims::new("sender"), &path::user(&name.parse()?))?;
    http.request(Method::GET, &url).await?.parse()
}

async fn import(cluster: &Cluster, device: &Device) -> Result<Reply> {
    let http = Http::with_timeout(LIMIT);
    http.json(Method::POST, &format!("{}{}", admins(cluster), path::IMPORT), &[], device).await
}

/// A client with a token of these `claims`, and the URL of `path`.
fn caller(cluster: &Cluster, claims: &Claims, path: &str) -> Result<(Http, String)> {
    let token = cluster.issuer().context("the cluster has no issuer")?.token(claims);
    let http = Http::with_timeout(LIMIT).authorized(Some(format!("Bearer {token}").parse()?));
    Ok((http, format!("{}{path}", cluster.endpoint(NodeId(1)))))
}

fn devices(dir: &Path) -> Result<Vec<Device>> {
    let text = fs::read_to_string(dir.join(DEVICES))?;
    text.lines().map(|line| Ok(serde_json::from_str(line)?)).collect()
}

fn backup_paths(dir: &Path) -> [String; 2] {
    ["operator.jwk", "backups"].map(|name| dir.join(name).display().to_string())
}
