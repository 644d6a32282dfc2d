//! What the end-to-end tests share.
//!
//! The tests run real `oncekey` processes, and [`oncekey_local::binary`] builds the program first. A test that fails
//! leaves configurations, logs and data of its nodes and prints where.

pub(crate) mod chat;
pub(crate) mod node;
pub(crate) mod postgres;
pub(crate) mod provider;
pub(crate) mod shim;
pub(crate) mod volumes;

use std::{
    env, fs,
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use oncekey_client::{
    handshake::{Client, NewDevice, SqliteKeyStore},
    internal::Transport,
};
pub(crate) use oncekey_harness::bob::{Bob, any_node};
use oncekey_harness::{
    Builder, Cluster,
    check::{self, Invariant, Report},
    history::Recorder,
};
pub(crate) use oncekey_harness::{nodes, program};
use oncekey_local::Engine;
use oncekey_types::NodeId;

/// Time for anything that a test waits for.
pub(crate) const LIMIT: Duration = Duration::from_secs(60);

/// Three nodes, two shards, short logs, no limits on callers, a history.
pub(crate) fn small() -> Builder {
    oncekey_harness::builder()
        .shards(2)
        .set("policy.per_caller_capacity", 0)
        .set("policy.per_target_capacity", 0)
        .set("storage.wal_segment_bytes", 8 * 1024 * 1024)
        .set("raft.log_entries_max", 30)
}

/// The path of `program`, which a test needs. Such a test is `#[ignore]`d, and `cargo xtask ignored` runs it.
pub(crate) fn installed(program: &str) -> Result<PathBuf> {
    let path = env::var_os("PATH").unwrap_or_default();
    let folders = env::split_paths(&path).chain(["/usr/sbin".into()]);
    let found = folders.map(|dir| dir.join(program)).find(|file| file.is_file());
    found.with_context(|| format!("{program} is not installed; run `cargo xtask setup`"))
}

/// A command for a `program` of Kubernetes, Helm or SeaweedFS, whose working folder and home is `dir`.
pub(crate) fn server(program: &str, dir: &Path) -> Result<Command> {
    let path = file("target/servers/bin").join(program);
    ensure!(path.is_file(), "{program} is not installed; run `cargo xtask setup`");
    let mut command = Command::new(path);
    command.current_dir(dir).env_clear().env("HOME", dir);
    Ok(command)
}

/// A file of the repository.
pub(crate) fn file(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").join(path)
}

/// All Rust files of the repository.
pub(crate) fn rust_files() -> Result<Vec<PathBuf>> {
    let mut folders = vec![file("src"), file("cluster"), file("tests")];
    let mut files = Vec::new();
    while let Some(folder) = folders.pop() {
        for entry in fs::read_dir(&folder)? {
            let path = entry?.path();
            if path.is_dir() && !path.ends_with("target") {
                folders.push(path);
            } else if path.extension().is_some_and(|extension| extension == "rs") {
                files.push(path);
            }
        }
    }
    Ok(files)
}

pub(crate) async fn for_every_engine(
    mut test: impl AsyncFnMut(Engine) -> Result<()>,
) -> Result<()> {
    for engine in [Engine::Fjall, Engine::Sled] {
        test(engine).await.with_context(|| format!("with {engine}"))?;
    }
    Ok(())
}

pub(crate) fn device<T: Transport>(user: &str, nodes: T) -> Result<Client<T>> {
    Ok(Client::create(SqliteKeyStore::in_memory()?, nodes, NewDevice::new(user.parse()?, 1))?)
}

/// Checks a history whose users have all been [settled](Bob::settle). The states of replicas are
/// not compared.
pub(crate) fn check_history(recorder: &Recorder) -> Result<Report> {
    let required = [Invariant::Unique, Invariant::Idempotence, Invariant::Linearizability];
    check::check(&recorder.history()?).require(&required)
}

pub(crate) fn expect_log_line(cluster: &Cluster, node: NodeId, text: &str) -> Result<()> {
    let log = fs::read_to_string(cluster.log(node))?;
    ensure!(
        log.lines().any(|line| line.contains(text)),
        "the log of node {node} has no line with {text:?}; its end:\n{}",
        cluster.log_tail(node, 20)?
    );
    Ok(())
}
