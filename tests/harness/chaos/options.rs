//! The arguments of the command `chaos`.

use std::{env, fs, path::PathBuf, time::Duration};

use clap::ValueEnum as _;
use oncekey_local::Engine;

use super::fault::Fault;
use crate::report::shell_word;

const HELP: &str = "\
Every node is a process with a network namespace, an address and an ext4 file system of its own, which end with
the command. Needs root, iproute2, iptables, e2fsprogs and xfsprogs; clocks are moved if libfaketime is installed.
The nodes run the program that ONCEKEY_BIN names, or else the `oncekey` beside this one. Some faults need its feature
`failpoints`, which the build of `cargo xtask soak` has.

Each round starts a new cluster, injects faults under load, heals the cluster, counts the pools and checks the
history. Each run has a folder in DIR, with its report and the history and logs of a failed round.";

#[derive(Debug, clap::Args)]
#[command(after_long_help = HELP)]
pub struct Options {
    /// How long to run rounds with mixed faults, in minutes. The last round is finished.
    #[arg(long, value_name = "N", default_value_t = 0.0)]
    pub(super) minutes: f64,

    /// After those minutes, cut the power so many times, in rounds without other faults.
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

    /// Let some nodes of each cluster run this program, such as the last release. Choose faults
    /// that it knows.
    #[arg(long, value_name = "PROGRAM", value_parser = |path: &str| fs::canonicalize(path))]
    pub(super) mix_with: Option<PathBuf>,

    /// How long to inject faults into one cluster.
    #[arg(long, value_name = "SECONDS", default_value_t = 60)]
    pub(super) round_seconds: u64,

    /// A folder for the reports.
    #[arg(long, value_name = "DIR", default_value = "target/chaos-report")]
    pub(super) out: PathBuf,

    /// Keep the histories and logs of good rounds, too.
    #[arg(long)]
    pub(super) keep: bool,

    /// Also write the result to this file, as JSON.
    #[arg(long, value_name = "FILE")]
    pub(super) json: Option<PathBuf>,
}

impl Options {
    pub(super) fn duration(&self) -> Duration {
        Duration::from_secs_f64(self.minutes * 60.0)
    }

    /// The command that makes the same choices again.
    pub(super) fn repeat_command(&self) -> String {
        let Self { seed, minutes, power_cuts, nodes, engine, round_seconds, .. } = self;
        let harness = shell_word(&env::current_exe().unwrap_or_default());
        let mut command = format!(
            "{harness} chaos --seed {seed} --minutes {minutes} --power-cuts {power_cuts} \
             --nodes {nodes} --engine {engine} --round-seconds {round_seconds}"
        );
        if self.faults != Fault::value_variants() {
            let faults: Vec<_> = self.faults.iter().map(Fault::to_string).collect();
            command += &format!(" --faults {}", faults.join(","));
        }
        if let Some(program) = &self.mix_with {
            command += &format!(" --mix-with {}", shell_word(program));
        }
        command
    }
}
