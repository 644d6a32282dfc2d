//! CPU time, memory and disk space, as Linux reports them.

use std::{
    fs, io,
    os::unix::fs::{FileExt as _, MetadataExt as _},
    panic::resume_unwind,
    path::Path,
    thread::{self, ScopedJoinHandle},
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result};
use oncekey_local::Cluster;
use oncekey_server::process::cpu_time;
use oncekey_types::NodeId;
use tokio::time::sleep;

/// Time without a change after which a state engine has written everything to disk.
const SETTLE_TIME: Duration = Duration::from_secs(5);
const SETTLE_TIMEOUT: Duration = Duration::from_secs(300);

/// The CPU time of each node since it started.
pub(crate) fn cpu_times(cluster: &Cluster) -> Option<Vec<Duration>> {
    cluster.nodes().into_iter().map(|node| cpu_time(cluster.process_id(node)?)).collect()
}

/// The CPU time of all nodes between two readings of [`cpu_times`].
pub(crate) fn seconds_between(before: &[Duration], after: &[Duration]) -> f64 {
    after.iter().sum::<Duration>().saturating_sub(before.iter().sum()).as_secs_f64()
}

/// Waits until the engines of `nodes` have written everything, and returns the size of each on disk.
pub(crate) async fn settled_bytes(cluster: &Cluster, nodes: &[NodeId]) -> Result<Vec<u64>> {
    let size = |node: &NodeId| {
        anyhow::Ok(disk_bytes(&cluster.data_dir(*node).context("no such node")?.join("state"))?)
    };
    let (started, mut last) = (Instant::now(), None);
    loop {
        let sizes = nodes.iter().map(size).collect::<Result<Vec<_>>>()?;
        let now: u64 = sizes.iter().sum();
        // An idle node writes a little, too.
        let is_settled = last.replace(now).is_some_and(|last| now.abs_diff(last) <= last / 1000);
        if is_settled || started.elapsed() > SETTLE_TIMEOUT {
            return Ok(sizes);
        }
        sleep(SETTLE_TIME).await;
    }
}

/// The most memory that the process `id` has had resident.
pub(crate) fn peak_memory_bytes(id: u32) -> Option<u64> {
    let status = fs::read_to_string(format!("/proc/{id}/status")).ok()?;
    let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:"))?;
    Some(line.split_ascii_whitespace().next()?.parse::<u64>().ok()? * 1024)
}

/// Disk space of the files below `dir`.
fn disk_bytes(dir: &Path) -> io::Result<u64> {
    const BLOCK_BYTES: u64 = 512;
    let mut sum = 0;
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let bytes = entry.metadata().and_then(|at| {
            if at.is_dir() { disk_bytes(&entry.path()) } else { Ok(at.blocks() * BLOCK_BYTES) }
        });
        sum += match bytes {
            // A running engine removes files and folders.
            Err(error) if error.kind() == io::ErrorKind::NotFound => 0,
            bytes => bytes?,
        };
    }
    Ok(sum)
}

/// Median time of a small write with its sync, while `writers` threads write to `dir` at once.
pub(crate) fn sync_ms(dir: &Path, writers: u16) -> io::Result<f64> {
    let mut took = thread::scope(|scope| {
        let probe =
            |writer| scope.spawn(move || time_syncs(&dir.join(format!("sync-probe-{writer}"))));
        let probes: Vec<_> = (0..writers).map(probe).collect();
        let join = |probe: ScopedJoinHandle<'_, _>| {
            probe.join().unwrap_or_else(|panic| resume_unwind(panic))
        };
        probes.into_iter().map(join).collect::<io::Result<Vec<_>>>()
    })?
    .concat();
    took.sort_unstable();
    Ok(took[took.len() / 2].as_secs_f64() * 1e3)
}

/// Times of small writes with their syncs, to a file that does not grow, like a node's log.
fn time_syncs(path: &Path) -> io::Result<Vec<Duration>> {
    const TIMES: u64 = 300;
    const BLOCK: [u8; 512] = [7; 512];
    let file = fs::File::create(path)?;
    file.write_all_at(&BLOCK.repeat(300), 0)?;
    file.sync_all()?;
    let mut took = Vec::new();
    for number in 0..TIMES {
        let started = Instant::now();
        file.write_all_at(&BLOCK, number * 512)?;
        file.sync_data()?;
        took.push(started.elapsed());
    }
    fs::remove_file(path)?;
    Ok(took)
}
