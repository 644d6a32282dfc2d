//! The arguments of the command `chaos`.

use std::{path::PathBuf, time::Duration};

use clap::ValueEnum as _;
use oncekey_local::Engine;

use super::fault::Fault;

const HELP: &str = "\
Every node is a process with a network namespace, an address and an ext4 file system of its own, which end with
the command. Needs root, iproute2, iptables, e2fsprogs and xfsprogs; clocks are moved if libfaketime is installed.

Each round starts a new cluster, injects faults under load, heals the cluster, drains the pools and checks the
history. The report is in DIR/report.md; histories and logs of failed rounds stay in DIR.";

#[derive(Debug, clap::Args)]
#[command(after_long_help = HELP)]
pub struct Options {
    /// How long to inject faults, in minutes.
    #[arg(long, value_name = "N", default_value_t = 0.0)]
    pub(super) minutes: f64,

    /// Power cuts in rounds that have nothing else.
    #[arg(long, value_name = "N", default_value_t = 0)]
    pub(super) power_cuts: usize,

    /// Nodes of a cluster.
    #[arg(long, value_name = "3|5", default_value_t = 3, value_parser = clap::value_parser!(u16).range(3..=9))]
    pub(super) nodes: u16,

    /// Repeats the choice of faults; random when absent.
    #[arg(long, default_value_t = rand::random(), hide_default_value = true)]
    pub(super) seed: u64,

    /// Only these faults, separated by commas.
    #[arg(long, value_name = "FAULTS", value_delimiter = ',', hide_default_value = true,
        default_values_t = Fault::value_variants().to_vec())]
    pub(super) faults: Vec<Fault>,

    /// The engine of the nodes, fjall or sled.
    #[arg(long, default_value_t = Engine::Fjall)]
    pub(super) engine: Engine,

    /// How long to inject faults into one cluster.
    #[arg(long, value_name = "SECONDS", default_value_t = 60)]
    pub(super) round_seconds: u64,

    /// The program of the nodes; built with failpoints when absent.
    #[arg(long, value_name = "PATH")]
    pub(super) server: Option<PathBuf>,

    /// A folder for the report.
    #[arg(long, value_name = "DIR", default_value = "target/chaos-report")]
    pub(super) out: PathBuf,

    /// Keep the histories and logs of good rounds, too.
    #[arg(long)]
    pub(super) keep: bool,

    /// Install missing packages with apt-get.
    #[arg(long)]
    pub(super) install: bool,
}

impl Options {
    pub(super) fn duration(&self) -> Duration {
        Duration::from_secs_f64(self.minutes * 60.0)
    }
}
