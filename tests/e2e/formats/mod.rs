//! This program reads what every version has written, and it means the same. The files are in
//! `../fixtures`.
//!
//! Keys, sessions and signatures expire. So all fixtures are written and read on one day in the
//! past: a test starts itself again in a process whose clock is set back, and nodes, witness and
//! messengers inherit that clock.

mod fixtures;
mod messengers;
mod node;
mod typescript;

use std::{
    env, fs,
    path::{Path, PathBuf},
    process::Command,
    thread,
    time::UNIX_EPOCH,
};

use anyhow::{Context, Result, ensure};
use oncekey_local::{Engine, binary};
use oncekey_types::NodeId;

use self::fixtures::{FIXTURES, released_versions, tar};
use crate::support::{LIMIT, file, shim};

/// 1 January 2017, in Unix seconds.
const WRITTEN_AT: u64 = 1_483_228_800;
const READ_AT: u64 = WRITTEN_AT + 3600;

const VERSION: &str = env!("CARGO_PKG_VERSION");
const ENGINES: [Engine; 2] = [Engine::Fjall, Engine::Sled];

/// One of these is set in a process whose clock is set back. It names the folder of one version.
const TO_WRITE: &str = "ONCEKEY_TEST_WRITE";
const TO_READ: &str = "ONCEKEY_TEST_READ";

#[test]
fn what_every_version_has_written_means_the_same_to_this_one() -> Result<()> {
    work_in_the_past().unwrap_or_else(|| {
        for version in released_versions()? {
            start_again(READ_AT, TO_READ, &file(FIXTURES).join(version))?;
        }
        Ok(())
    })
}

#[test]
#[ignore = "needs time; with KEEP_FIXTURES=1, it adds the fixtures of this version"]
fn new_fixtures_can_be_written_and_read() -> Result<()> {
    work_in_the_past().unwrap_or_else(|| {
        let kept = env::var_os("KEEP_FIXTURES").map(|_| file(FIXTURES).join(VERSION));
        ensure!(
            !kept.as_deref().is_some_and(Path::exists),
            "version {VERSION} has its fixtures, and they must not change; raise the version first"
        );
        let new = tempfile::tempdir()?;
        start_again(WRITTEN_AT, TO_WRITE, new.path())?;
        start_again(READ_AT, TO_READ, new.path())?;
        let Some(kept) = kept else { return Ok(()) };
        fs::create_dir(&kept)?;
        for engine in ENGINES {
            fs::copy(archive(new.path(), engine), archive(&kept, engine))?;
        }
        Ok(())
    })
}

/// Runs the current test in a process whose clock shows `time`.
fn start_again(time: u64, variable: &str, version: &Path) -> Result<()> {
    let dir = tempfile::tempdir()?;
    let output = Command::new(env::current_exe()?)
        .args(["--include-ignored", "--exact"])
        .arg(thread::current().name().context("the thread of the test has no name")?)
        .env("LD_PRELOAD", shim::compile("behind", dir.path())?)
        .env("ONCEKEY_TEST_BEHIND_S", (UNIX_EPOCH.elapsed()?.as_secs() - time).to_string())
        .env(binary::VARIABLE, binary::find()?)
        // Without optimization, each of the many futures in a conversation has a place of its own
        // on the stack.
        .env("RUST_MIN_STACK", (16 << 20).to_string())
        .env(variable, version)
        .output()?;
    let text = String::from_utf8([output.stdout, output.stderr].concat())?;
    ensure!(
        output.status.success() && text.contains(" 1 passed"),
        "{variable}={version:?}: {text}"
    );
    Ok(())
}

/// Does what [`start_again`] has started this process for. In any other process, it returns none.
fn work_in_the_past() -> Option<Result<()>> {
    let to_write = env::var_os(TO_WRITE);
    let version = PathBuf::from(to_write.clone().or_else(|| env::var_os(TO_READ))?);
    Some(ENGINES.into_iter().try_for_each(|engine| {
        let (dir, archive) = (tempfile::tempdir()?.keep(), archive(&version, engine));
        let runtime = tokio::runtime::Runtime::new()?;
        let done = match to_write {
            Some(_) => runtime.block_on(write(&dir, engine, &archive)),
            None => runtime.block_on(read(&dir, &archive)),
        };
        done.with_context(|| format!("with {engine}; the files are in {}", dir.display()))?;
        Ok(fs::remove_dir_all(dir)?)
    }))
}

async fn write(dir: &Path, engine: Engine, archive: &Path) -> Result<()> {
    fs::copy(file(FIXTURES).join(node::DEVICES), dir.join(node::DEVICES))?;

    // The log is purged all the time, so a reader must take the first half from the state engine.
    let first = node::builder(dir).engine(engine).set("raft.log_entries_max", 10);
    let mut cluster = first.start().await?;
    node::begin(&cluster, dir).await?;
    messengers::begin(&cluster, dir).await?;
    cluster.split(Some(2)).await?;
    cluster.wait_split(LIMIT).await?;
    node::back_up(&cluster, dir).await?;
    cluster.stop_all().await?;
    drop(cluster);

    // The node is killed before its next flush, so a reader must apply the second half from the
    // log.
    let mut cluster = node::reopen(dir).await?;
    cluster.split(Some(3)).await?;
    cluster.wait_split(LIMIT).await?;
    messengers::go_on(&cluster, dir).await?;
    node::until_published(&cluster, "carl", 1).await?;
    node::go_on(&cluster, dir).await?;
    cluster.kill(NodeId(1))?;
    drop(cluster);

    // What is excluded has paths of this machine, and a reader creates it again.
    let excluded = ["--exclude=node.toml", "--exclude=node.log", "--exclude=witness.log"];
    tar(
        dir,
        archive,
        &[&["--create", "--sparse", "--numeric-owner"], &excluded[..], &["."]].concat(),
    )
}

async fn read(dir: &Path, archive: &Path) -> Result<()> {
    tar(dir, archive, &["--extract", "--touch", "--no-same-owner"])?;
    let cluster = node::reopen(dir).await?;
    node::check(&cluster, dir).await.context("the data folder")?;
    messengers::check(&cluster, dir).await.context("the messengers")?;
    // Ann has paired a device, and the witness cosigns only a log that continues the one that it
    // knows.
    node::until_published(&cluster, "ann", 2).await?;
    cluster.finish().await?;
    node::check_backup(dir).await.context("the backup")
}

fn archive(version: &Path, engine: Engine) -> PathBuf {
    version.join(format!("{engine}.tar.gz"))
}
