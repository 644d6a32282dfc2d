//! The memory, disk space, threads and file descriptors of the local nodes over time. In a long
//! run, a leak is a line that keeps rising.

use std::{
    fmt, fs,
    path::PathBuf,
    sync::mpsc::{self, RecvTimeoutError},
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use anyhow::{Result, anyhow};
use oncekey_local::Cluster;
use serde::Serialize;

use crate::{
    svg::{BOLD, FAINT, INK, MARGIN, Pair, Svg, TITLE, WIDTH, number},
    usage::{disk_bytes, status_field, to_f64},
};

const INTERVAL: Duration = Duration::from_secs(1);
/// A line has at most so many points. Each is the largest of the samples that it stands for.
const POINTS_MAX: usize = 240;
const TOP: f64 = 70.0;
const PANEL: Pair = ((WIDTH - 2.0 * MARGIN) / 2.0, 190.0);
/// The position of the plot within its panel, and its size.
const PLOT_OFFSET: Pair = (40.0, 32.0);
const PLOT: Pair = (365.0, 125.0);

type Quantity = fn(&Sample) -> f64;

const PANELS: [(&str, Quantity); 4] = [
    ("Resident memory, MB", |sample| to_f64(sample.memory_bytes) / 1e6),
    ("Data directory, MB", |sample| to_f64(sample.disk_bytes) / 1e6),
    ("Threads", |sample| to_f64(sample.threads)),
    ("File descriptors", |sample| number(sample.descriptors)),
];

/// What one node uses at one time.
#[derive(Clone, Copy, Debug, Serialize)]
pub(crate) struct Sample {
    seconds: f64,
    memory_bytes: u64,
    disk_bytes: u64,
    threads: u64,
    descriptors: usize,
}

struct Node {
    process: u32,
    data_dir: PathBuf,
}

impl Node {
    /// `None` if the node has ended, or if the system has no `/proc`.
    fn sample(&self, elapsed: Duration) -> Option<Sample> {
        Some(Sample {
            seconds: elapsed.as_secs_f64(),
            memory_bytes: status_field(self.process, "VmRSS:")? * 1024,
            disk_bytes: disk_bytes(&self.data_dir).ok()?,
            threads: status_field(self.process, "Threads:")?,
            descriptors: fs::read_dir(format!("/proc/{}/fd", self.process)).ok()?.count(),
        })
    }
}

/// A thread that samples the nodes until this is stopped or dropped.
pub(crate) struct Sampler {
    stop: mpsc::Sender<()>,
    thread: JoinHandle<Vec<Vec<Sample>>>,
}

impl Sampler {
    pub(crate) fn start(cluster: &Cluster) -> Self {
        let nodes = Vec::from_iter(cluster.nodes().into_iter().filter_map(|id| {
            Some(Node {
                process: cluster.process_id(id)?,
                data_dir: cluster.data_dir(id)?.to_owned(),
            })
        }));
        let (stop, stopped) = mpsc::channel();
        let thread = thread::spawn(move || {
            let started = Instant::now();
            let mut samples = vec![Vec::new(); nodes.len()];
            while stopped.recv_timeout(INTERVAL) == Err(RecvTimeoutError::Timeout) {
                for (node, samples) in nodes.iter().zip(&mut samples) {
                    samples.extend(node.sample(started.elapsed()));
                }
            }
            samples
        });
        Self { stop, thread }
    }

    /// Returns the samples of each node.
    pub(crate) fn stop(self) -> Result<Vec<Vec<Sample>>> {
        drop(self.stop);
        self.thread.join().map_err(|_| anyhow!("the thread that samples the nodes has panicked"))
    }
}

/// A chart with one panel for each resource, and one line for each of the `nodes`.
pub(crate) fn svg(nodes: &[Vec<Sample>], conditions: &str) -> Result<String, fmt::Error> {
    let mut svg = Svg::new(TOP + 2.0 * PANEL.1)?;
    svg.text((MARGIN, 32.0), INK, TITLE, "What each node uses over time")?;
    svg.text((MARGIN, 51.0), FAINT, "", conditions)?;
    for (position, (title, quantity)) in PANELS.into_iter().enumerate() {
        let x = MARGIN + PANEL.0 * number(position % 2);
        let y = TOP + PANEL.1 * number(position / 2);
        svg.text((x, y + 16.0), INK, BOLD, title)?;
        let lines = Vec::from_iter(nodes.iter().map(|samples| {
            let chunks = samples.chunks(samples.len().div_ceil(POINTS_MAX).max(1));
            let largest = |chunk: &[Sample]| chunk.iter().map(quantity).fold(0.0, f64::max);
            chunks.map(|chunk| (chunk[0].seconds, largest(chunk))).collect()
        }));
        svg.plot((x + PLOT_OFFSET.0, y + PLOT_OFFSET.1), PLOT, &lines)?;
    }
    Ok(svg.finish())
}
