//! What the end-to-end tests in `tests/smoke`, `tests/e2e` and `tests/interop` share.

use std::{
    env, fs,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use hyper::Method;
use oncekey_api::path;
use oncekey_client::{
    handshake::{Client, NewDevice, SqliteKeyStore},
    internal::Transport,
};
use oncekey_local::Engine;
use oncekey_types::NodeId;

use crate::{
    Builder, Cluster, WORKSPACE,
    check::{self, Invariant, Report},
    history::Recorder,
};

/// Time for anything that a test waits for.
pub const LIMIT: Duration = Duration::from_secs(60);

/// Builds a cluster of three nodes and two shards, with short logs and no rate limits on fetches.
pub fn small() -> Builder {
    crate::builder()
        .shards(2)
        .set("policy.per_caller_capacity", 0)
        .set("storage.wal_segment_bytes", 8 * 1024 * 1024)
        .set("raft.log_entries_max", 30)
}

pub async fn for_every_engine(mut test: impl AsyncFnMut(Engine) -> Result<()>) -> Result<()> {
    for engine in [Engine::Fjall, Engine::Sled] {
        test(engine).await.with_context(|| format!("with {engine}"))?;
    }
    Ok(())
}

/// A device without an account key. It can publish and fetch, but nobody accepts its bundles.
pub fn device(user: &str, nodes: impl Transport) -> Result<Client> {
    Ok(Client::create(SqliteKeyStore::in_memory()?, nodes, NewDevice::new(user.parse()?, 1))?)
}

/// A device that publishes a signed device list, so that others can start sessions with it.
pub fn listed_device(user: &str, nodes: impl Transport) -> Result<Client> {
    let new = NewDevice::new(user.parse()?, 1).with_new_account();
    Ok(Client::create(SqliteKeyStore::in_memory()?, nodes, new)?)
}

/// Checks a history whose users have all been [settled](crate::bob::Bob::settle). The states of
/// replicas are not compared.
pub fn check_history(recorder: &Recorder) -> Result<Report> {
    let required = [Invariant::Unique, Invariant::Idempotence, Invariant::Linearizability];
    check::check(&recorder.history()?).require(&required)
}

pub fn expect_log_line(cluster: &Cluster, node: NodeId, text: &str) -> Result<()> {
    let log = fs::read_to_string(cluster.log(node))?;
    ensure!(
        log.lines().any(|line| line.contains(text)),
        "the log of node {node} has no line with {text:?}; its end:\n{}",
        cluster.log_tail(node, 20)?
    );
    Ok(())
}

/// What `node` serves at `/metrics`.
pub async fn metrics(cluster: &Cluster, node: NodeId) -> Result<String> {
    let url = format!("{}{}", cluster.admin(node), path::METRICS);
    let reply = cluster.http().clone().timeout(LIMIT).request(Method::GET, &url).await?;
    reply.expect_success()?;
    Ok(reply.text())
}

/// A file of the repository.
pub fn file(path: &str) -> PathBuf {
    Path::new(WORKSPACE).join(path)
}

/// The path of `program`, which a test needs. Such a test is `#[ignore]`d, and a task of
/// `cargo xtask` runs it.
pub fn installed(program: &str) -> Result<PathBuf> {
    let path = env::var_os("PATH").unwrap_or_default();
    let folders = env::split_paths(&path).chain(["/usr/sbin".into(), file("target/go/bin")]);
    let found = folders.map(|dir| dir.join(program)).find(|file| file.is_file());
    found.with_context(|| {
        format!("{program} is not installed; install it, or run `cargo xtask setup-all`")
    })
}
