//! The command line of `oncekey-bench`.

use std::{path::PathBuf, str::FromStr, time::Duration};

use anyhow::{Context as _, Result, ensure};
use clap::{Parser, Subcommand, ValueHint, value_parser};
use oncekey_admin::issuer::{AUDIENCE, ISSUER};
use oncekey_cli::input::CaArgument;
use oncekey_types::limits::NODES_MAX;

use crate::{
    designs, failover,
    load::Plan,
    messages,
    rivals::{self, Rival},
    workload::{Profile, Workload},
};

/// The nodes with which a local cluster begins.
pub(crate) const NODES: u16 = 3;
/// The name of the plain nodes among the servers.
pub(crate) const ONCEKEY: &str = "oncekey";

const LOCAL: &str = "Nodes on this machine";
const REMOTE: &str = "Your own nodes";

/// Measure what the whole life of a one-time prekey costs: its upload, its storage and its fetch.
///
/// Without options, this starts three nodes with TLS and authentication in the temporary directory
/// (see TMPDIR), and takes a few minutes. The nodes run the program oncekey beside this one, or the
/// one that ONCEKEY_BIN names.
///
/// The clients send the requests of a backend, or with --profile library those of the client
/// library. First, devices publish their keys. Then they get first contacts, each of which takes
/// one X25519 and one ML-KEM-1024 prekey, and they refill their pools. The default rate limits
/// allow a device 140 of the library's or 2,000 of a backend's, so more devices are published
/// whenever a run might need them. The report names the final amount of data.
///
/// The tables show medians of the runs, but `max` is the maximum of all. The latency of a fetch
/// includes the library's concurrent lookup, and `read` is the recipient's count or lookup. `CPU`
/// is the time of all servers for one device or one first contact, with the compactions that
/// follow; `busiest` is that of the server with the most, `front` that of the load balancer or of
/// the front of another store, and `client CPU` that of this program, which makes the keys while it
/// publishes them. `write amp.` is the bytes that one replica writes for a byte of keys. It counts
/// the whole disk, so keep other writers away, and it needs a gigabyte of data or runs of minutes
/// to include the compactions.
///
/// The exit code is 0 only if Oncekey has handed out no key twice, withheld none and lost none. A
/// key counts as lost if a later one of its pool has arrived; the keys after the last that was
/// fetched are not checked.
#[derive(Debug, Parser)]
#[command(
    name = "oncekey-bench",
    version,
    args_conflicts_with_subcommands = true,
    after_help = "\
Examples:
  oncekey-bench
  oncekey-bench --profile library
  oncekey-bench --data-mb 1000 --workloads steady-state --runs 1 --duration-ms 600000
  oncekey-bench --rivals postgres,redis --chart performance.svg   (built with --features rivals)
  oncekey-bench --variant 'old ONCEKEY_BIN=./old' --variant 'sled ONCEKEY_STORAGE_ENGINE=sled'
  oncekey-bench --import 1000
  oncekey-bench --grow 6 --cpu-quota 20 --workloads steady-state
  oncekey-bench --grow 6,12,24 --rate 10 --data-mb 50
  oncekey-bench --split 2 --continents
  oncekey-bench --endpoints https://10.0.0.1:8080,https://10.0.0.2:8080 --ca ca.pem \\
    --backend-key backend.key"
)]
pub(crate) struct Arguments {
    #[command(subcommand)]
    pub(crate) command: Option<Command>,
    /// Whose requests the clients send.
    #[arg(long, value_name = "NAME", default_value = "backend")]
    pub(crate) profile: Profile,
    /// Megabytes of keys that are published first; a device of a backend has 168 kB, and one of the
    /// library 75 kB. Local nodes get a quarter of this as their cache, but no more than by
    /// default.
    #[arg(long, value_name = "MB", default_value = "256", value_parser = value_parser!(u64).range(1..=10_000_000))]
    pub(crate) data_mb: u64,
    /// What to measure then. Default: all of the profile, but none with --idle, --import, --grow or
    /// --split.
    #[arg(long, value_name = "NAME,…", value_delimiter = ',')]
    workloads: Vec<Workload>,
    /// Number of clients. Each makes one first contact at a time.
    #[arg(long, value_name = "N", default_value = "64", value_parser = value_parser!(u16).range(1..=1000))]
    clients: u16,
    /// First contacts per second of the workload fixed-rate, and during an import or a split.
    #[arg(long, value_name = "N", default_value = "200", value_parser = value_parser!(u32).range(1..=1_000_000))]
    pub(crate) rate: u32,
    /// Times that each workload is measured.
    #[arg(long, value_name = "N", default_value = "3", value_parser = value_parser!(u16).range(1..=100))]
    pub(crate) runs: u16,
    /// Length of each run. A warm-up of a fifth of this comes before it. From ten minutes on, nodes
    /// warm up for ten minutes, after which they begin to delete the keys that they have handed
    /// out.
    #[arg(long, value_name = "MS", default_value = "5000", value_parser = value_parser!(u64).range(100..=3_600_000))]
    duration_ms: u64,
    /// Threads that drive the clients.
    #[arg(long, value_name = "N", default_value = "1", value_parser = value_parser!(u16).range(1..=64))]
    pub(crate) threads: u16,
    /// Write all figures to this file, as JSON.
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath)]
    pub(crate) json: Option<PathBuf>,
    /// Draw the comparison of the servers to this file, as SVG.
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath)]
    pub(crate) chart: Option<PathBuf>,

    /// Also measure these stores, in turns with the nodes. Each gets the same requests, behind a
    /// server with the TLS and the checks of a node. All but memory need a build with
    /// `--features rivals`, and their programs in PATH.
    #[arg(long, value_name = "NAME,…", value_delimiter = ',', conflicts_with = "endpoints", help_heading = LOCAL)]
    pub(crate) rivals: Vec<Rival>,
    /// Draw the memory, disk space, threads and file descriptors of the nodes during the workloads
    /// to this file, as SVG. Needs Linux.
    #[arg(long, value_name = "FILE", conflicts_with = "endpoints", value_hint = ValueHint::FilePath, help_heading = LOCAL)]
    pub(crate) resources: Option<PathBuf>,
    /// Also measure nodes with these environment variables, in turns with the others. ONCEKEY_BIN
    /// names their program. May be repeated.
    #[arg(long = "variant", value_name = "NAME VARIABLE=VALUE …", conflicts_with = "endpoints", help_heading = LOCAL)]
    variants: Vec<Variant>,
    /// Let the nodes start from the newest backup in this folder.
    #[arg(long, value_name = "FOLDER", requires = "backup_key", conflicts_with = "endpoints",
          value_hint = ValueHint::DirPath, help_heading = LOCAL)]
    pub(crate) backup: Option<PathBuf>,
    /// The operator's key that has signed that backup.
    #[arg(long, value_name = "FILE", requires = "backup", value_hint = ValueHint::FilePath, help_heading = LOCAL)]
    pub(crate) backup_key: Option<PathBuf>,
    /// Also measure nodes behind HAProxy, which must be in PATH.
    #[arg(long, conflicts_with_all = ["endpoints", "continents"], help_heading = LOCAL)]
    pub(crate) load_balancer: bool,
    /// Measure the wake-ups and the CPU time of idle nodes, before the workloads. Needs Linux.
    #[arg(long, conflicts_with = "endpoints", help_heading = LOCAL)]
    pub(crate) idle: bool,
    /// Import N devices of libsignal, each with 100 keys of both kinds, and compare the fetches
    /// meanwhile with those before.
    #[arg(long, value_name = "N", conflicts_with = "endpoints", value_parser = value_parser!(u32).range(1..),
          help_heading = LOCAL)]
    pub(crate) import: Option<u32>,
    /// Start each cluster a second time, and grow that one under load through these numbers of
    /// nodes. At each size, count the requests between nodes, log entries and syncs of a first
    /// contact, with a third of --rate for each node. Then measure both clusters in turns, with the
    /// same number of clients for each node.
    #[arg(long, value_name = "N,…", value_delimiter = ',', conflicts_with = "endpoints",
          value_parser = value_parser!(u16).range(4..=NODES_MAX as i64), help_heading = LOCAL)]
    grow: Vec<u16>,
    /// Split into N shards instead of as many as fit the nodes; also without --grow.
    #[arg(long, value_name = "N", conflicts_with = "endpoints", value_parser = value_parser!(u16).range(2..),
          help_heading = LOCAL)]
    pub(crate) split: Option<u16>,
    /// Delay the messages between the nodes as if they were on three continents. Each client is
    /// next to its node.
    #[arg(long, conflicts_with_all = ["endpoints", "rivals"], help_heading = LOCAL)]
    pub(crate) continents: bool,
    /// Give each node this percentage of a core during the runs. Leave enough of the machine for
    /// the clients. Needs Linux and root.
    #[arg(long, value_name = "PERCENT", conflicts_with_all = ["endpoints", "rivals"],
          value_parser = value_parser!(u16).range(10..), help_heading = LOCAL)]
    pub(crate) cpu_quota: Option<u16>,

    /// Measure the nodes with these URLs for clients. The devices remain there, with names that
    /// begin with bench-. For --profile library, nodes on other machines must list the address of
    /// this one in http.exempt_addresses.
    #[arg(long, value_name = "URL,…", value_delimiter = ',', help_heading = REMOTE)]
    pub(crate) endpoints: Vec<String>,
    /// File with a backend key of the nodes, as printed by `oncekey token backend`.
    #[arg(long, value_name = "FILE", requires = "endpoints", value_hint = ValueHint::FilePath, help_heading = REMOTE)]
    pub(crate) backend_key: Option<PathBuf>,
    /// For --profile library: the private key that signs tokens for the nodes, as created by
    /// `oncekey token key`.
    #[arg(long, value_name = "FILE", requires = "endpoints", value_hint = ValueHint::FilePath, help_heading = REMOTE)]
    pub(crate) token_key: Option<PathBuf>,
    /// The claim iss of these tokens: auth.issuer of the nodes.
    #[arg(long, value_name = "TEXT", requires = "token_key", default_value = ISSUER, help_heading = REMOTE)]
    pub(crate) token_issuer: String,
    /// The claim aud of these tokens: auth.audience of the nodes.
    #[arg(long, value_name = "TEXT", requires = "token_key", default_value = AUDIENCE, help_heading = REMOTE)]
    pub(crate) token_audience: String,
    #[command(flatten, next_help_heading = REMOTE)]
    pub(crate) ca: CaArgument,
}

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    Designs(designs::Arguments),
    Failover(failover::Arguments),
    Messages(messages::Arguments),
    #[command(hide = true)]
    Front(rivals::FrontArguments),
}

impl Arguments {
    /// Refuses what does not fit together, beyond what clap can see.
    pub(crate) fn check(&self) -> Result<()> {
        let is_backend = self.profile == Profile::Backend;
        let has_workloads = self.workloads.iter().all(|one| self.profile.workloads().contains(one));
        ensure!(has_workloads, "new-connections and polls need --profile library");
        ensure!(!is_backend || self.token_key.is_none(), "--token-key needs --profile library");
        ensure!(is_backend || self.backend_key.is_none(), "--backend-key needs --profile backend");
        ensure!(self.grow.is_sorted_by(|a, b| a < b), "the numbers of --grow must rise");
        Ok(())
    }

    pub(crate) fn workloads(&self) -> &[Workload] {
        let has_experiment = self.idle || self.import.is_some() || self.grows();
        if self.workloads.is_empty() && !has_experiment {
            return self.profile.workloads();
        }
        &self.workloads
    }

    /// All variants, beginning with the plain nodes.
    pub(crate) fn variants(&self) -> Vec<Variant> {
        let plain = Variant { name: ONCEKEY.to_owned(), ..Variant::default() };

        let mut all = vec![plain];
        all.extend_from_slice(&self.variants);
        all
    }

    pub(crate) fn grows(&self) -> bool {
        !self.grow.is_empty() || self.split.is_some()
    }

    /// The numbers of nodes through which a cluster grows. With only --split, it keeps its nodes.
    pub(crate) fn sizes(&self) -> &[u16] {
        if self.grow.is_empty() { &[NODES] } else { &self.grow }
    }

    pub(crate) fn duration(&self) -> Duration {
        Duration::from_millis(self.duration_ms)
    }

    pub(crate) fn plan(&self, workload: Workload) -> Plan {
        let duration = self.duration();
        let rate = (workload == Workload::FixedRate).then_some(self.rate);
        Plan { workload, clients: self.clients, rate, warm_up: duration / 5, duration }
    }
}

/// Local nodes with another program or other settings.
#[derive(Clone, Debug, Default)]
pub(crate) struct Variant {
    pub(crate) name: String,
    pub(crate) variables: Vec<(String, String)>,
}

impl FromStr for Variant {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> Result<Self> {
        let mut words = text.split_whitespace();
        let name = words.next().filter(|name| !name.contains('='));
        let name = name
            .context("a variant must begin with its name, as in 'old ONCEKEY_BIN=./old'")?
            .to_owned();

        let variables = words.map(|word| {
            let (variable, value) = word.split_once('=').context("expected VARIABLE=VALUE")?;
            Ok((variable.to_owned(), value.to_owned()))
        });
        Ok(Self { name, variables: variables.collect::<Result<_>>()? })
    }
}
