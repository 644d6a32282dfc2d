//! A node whose disk is full or fails to sync stops with one clear line; the others go on, and
//! once the disk is well the node comes back. A split does not begin on a disk that it could fill.

use std::{
    fs::{self, File},
    io::Write,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context, Result, bail, ensure};
use oncekey_harness::{
    Cluster,
    workload::{Load, Workload},
};
use oncekey_local::wait::{Seen, until};
use oncekey_types::NodeId;
use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;

use crate::support::{Bob, LIMIT, check_history, program, shim, small};

/// The node with the faulty disk.
const NODE: NodeId = NodeId(3);
const POOL: usize = 200;
/// Size of the disk that fills up, in MiB.
const DISK_MIB: usize = 96;
/// Exit code of a node that met a fault of its disk.
const FAULT: i32 = 3;
/// Exit code after which a service manager restarts the node.
const RESTART: i32 = 1;
const OPERATOR_LINE: &str = "this node stops";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root"]
async fn a_full_disk_stops_the_node_and_not_the_cluster() -> Result<()> {
    let disk = SmallDisk::mount()?;
    let cluster = small().shards(1).data_dir(NODE, disk.path().join("data")).start().await?;
    let filler = disk.path().join("filler");
    let end = || Ok(fs::remove_file(&filler)?);
    with_disk_fault(cluster, "space left", RESTART, || fill(&filler), end).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root"]
async fn a_split_waits_until_every_disk_has_room_for_it() -> Result<()> {
    let disk = SmallDisk::mount()?;
    let cluster = small().shards(1).data_dir(NODE, disk.path().join("data")).start().await?;
    disk.mount_with("remount,size=38m")?;
    let admin = cluster.admin(NodeId(1));
    until(LIMIT, "the alarm", async || {
        let status = program::status(&admin).await?;
        Ok(Seen::when(status.contains("the disk of node 3 is nearly full"), || status))
    })
    .await?;
    let split = ["cluster", "split", "--shards", "2", "--timeout-s", "1", "--admin", &admin];
    until(LIMIT, "the command to name the disk", async || {
        Ok(program::fails(&split, "MiB does not fit on node 3").await.into())
    })
    .await?;
    ensure!(cluster.status(NODE).await?.placement.len() == 1, "the split has begun");
    disk.enlarge()?;
    cluster.wait_split(LIMIT).await?;
    ensure!(cluster.status(NODE).await?.placement.len() == 2, "the split was forgotten");
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_failed_sync_stops_the_node_and_not_the_cluster() -> Result<()> {
    let dir = TempDir::new()?;
    let shim = shim::compile("fail_sync", dir.path())?;
    let trigger = dir.path().join("trigger");
    let path = |path: &Path| path.to_str().map(str::to_owned).context("a path in UTF-8");
    let cluster = small()
        .variable(NODE, "LD_PRELOAD", path(&shim)?)
        .variable(NODE, "ONCEKEY_TEST_FAIL_SYNC", path(&trigger)?)
        .start()
        .await?;
    let begin = || Ok(fs::write(&trigger, [])?);
    with_disk_fault(cluster, "Input/output error", FAULT, begin, || Ok(fs::remove_file(&trigger)?))
        .await
}

/// The node has one worker thread: a sync on it would block both responses and heartbeats.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_answers_while_a_sync_of_its_identity_file_hangs() -> Result<()> {
    let dir = TempDir::new()?;
    let (cluster, trigger) = stall(dir.path(), "identity.json").await?;
    cluster.status(NODE).await?;
    fs::remove_file(&trigger)?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_whose_log_hangs_ends_on_sigterm_and_names_the_disk() -> Result<()> {
    let dir = TempDir::new()?;
    let (mut cluster, _) = stall(dir.path(), "/log/").await?;
    let process = cluster.process_id(NODE).and_then(|id| Pid::from_raw(id.try_into().ok()?));
    kill_process(process.context("the node does not run")?, Signal::TERM)?;
    let status = cluster.wait_exit(NODE, LIMIT).await?;
    let log = cluster.log_tail(NODE, 5)?;
    ensure!(
        status.code() == Some(FAULT) && log.contains("the disk did not finish"),
        "{status}: {log}"
    );
    cluster.finish().await
}

/// Starts a cluster in which [`NODE`] hangs in a sync of a file with this `name`, until the
/// returned file is removed.
async fn stall(dir: &Path, name: &str) -> Result<(Cluster, PathBuf)> {
    let (shim, trigger) = (shim::compile("stall_sync", dir)?, dir.join("trigger"));
    let cluster = small()
        .set("http.drain_timeout_ms", 1000)
        .variable(NODE, "TOKIO_WORKER_THREADS", "1")
        .variable(NODE, "LD_PRELOAD", shim.display().to_string())
        .variable(NODE, "ONCEKEY_TEST_STALL_PATH", name)
        .variable(NODE, "ONCEKEY_TEST_STALL_SYNC", trigger.display().to_string())
        .start()
        .await?;
    let bob = Bob::publish(&cluster, "bob", 1, 10).await?;
    fs::write(&trigger, [])?;
    // Something must be written: the node saves its peers' log positions only when they change.
    bob.replenish(20).await?;
    let hangs = async || Ok(Seen::when(fs::metadata(&trigger)?.len() > 0, || "no sync".into()));
    until(LIMIT, "a sync that hangs", hangs).await?;
    Ok((cluster, trigger))
}

/// Calls `begin` to inject the fault under load, and `end` to lift it once the node is gone.
async fn with_disk_fault(
    mut cluster: Cluster,
    reason: &str,
    code: i32,
    begin: impl Fn() -> Result<()>,
    end: impl Fn() -> Result<()>,
) -> Result<()> {
    let bob = Bob::publish(&cluster, "bob", 1, POOL).await?;
    let fetcher = bob.fetcher(&cluster.endpoints())?;
    let workload = Workload::start(&fetcher, &Load::endless("faulted", 4, 0));
    workload.decide(20, LIMIT).await?;
    // The fault is repeated, because a node frees space by itself.
    let status = until(LIMIT, "the node to stop", async || {
        begin()?;
        Ok(cluster.exit_status(NODE)?.map_or_else(|| Seen::not_yet("it runs"), Seen::Done))
    })
    .await?;
    ensure!(status.code() == Some(code), "the node ended with {status}");
    let lines = operator_lines(&cluster)?;
    let [line] = &lines[..] else { bail!("not one line for the operator: {lines:#?}") };
    ensure!(line.contains(reason), "the line does not say why: {line}");

    workload.decide(20, LIMIT).await?;
    cluster.check_running()?;
    end()?;
    cluster.restart(NODE).await?;
    workload.stop();
    workload.finish().await?;
    bob.settle(&fetcher).await?;
    check_history(cluster.recorder())?;
    cluster.finish().await
}

/// What the node with the faulty disk reported to its operator.
fn operator_lines(cluster: &Cluster) -> Result<Vec<String>> {
    let log = fs::read_to_string(cluster.log(NODE))?;
    Ok(log.lines().filter(|line| line.contains(OPERATOR_LINE)).map(str::to_owned).collect())
}

/// Writes to `path` until there is no room left.
fn fill(path: &Path) -> Result<()> {
    let mut file = File::options().create(true).append(true).open(path)?;
    for size in [64 * 1024, 4096, 1] {
        let block = vec![0; size];
        while file.write(&block).is_ok_and(|written| written > 0) {}
    }
    Ok(())
}

/// A small disk in memory.
struct SmallDisk(TempDir);

impl SmallDisk {
    fn mount() -> Result<Self> {
        let disk = Self(TempDir::with_prefix("oncekey-disk-")?);
        disk.mount_with(&format!("size={DISK_MIB}m"))?;
        Ok(disk)
    }

    fn enlarge(&self) -> Result<()> {
        self.mount_with("remount,size=1g")
    }

    fn mount_with(&self, options: &str) -> Result<()> {
        let mounted = Command::new("mount")
            .args(["-t", "tmpfs", "-o", options, "tmpfs"])
            .arg(self.path())
            .status()
            .context("cannot run mount")?;
        ensure!(mounted.success(), "cannot mount a tmpfs; run this test as root");
        Ok(())
    }

    fn path(&self) -> &Path {
        self.0.path()
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        // Lazily: a node may still be ending. The folder itself is removed by `TempDir`.
        let _ = Command::new("umount").arg("-l").arg(self.path()).status();
    }
}
