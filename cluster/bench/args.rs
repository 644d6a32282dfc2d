//! The command line of `oncekey-bench`.

use std::path::PathBuf;

use clap::{Parser, Subcommand, ValueHint};
use oncekey_admin::issuer::{AUDIENCE, ISSUER};
use oncekey_cli::input::CaArgument;
use oncekey_local::Engine;

use crate::{
    designs, messages,
    population::{POOL_KEYS, Population},
    rival::Rival,
    server,
};

/// Measure the throughput and latency of fetches.
///
/// Each client sends its next fetch after the response to the last one, over one connection, to one
/// endpoint. The one-time prekeys are published first, for new users in
/// every run, so a cluster in production is only affected by the load and by the records that
/// remain. Every fetch has its own idempotency key. No caller fetches two keys of the same user,
/// and no user is fetched more than 150 times, so the default rate limits withhold nothing. Exits
/// with 0 only if no key was handed out twice, every fetch got its key, and no key was used up
/// without reaching a client.
///
/// The table shows medians of the runs; `min..max` is the range of their throughput. `stored` counts the unused
/// one-time prekeys of this benchmark before the row's first run. `server CPU` is summed over the three nodes of
/// `--local`, and `busiest` is that of the node with the most. `Oncekey / server` is the throughput of Oncekey divided by that of the row's server (see `--noop`).
/// The counts below the table include the warm-ups.
///
/// A build with `--features rivals` also has `--rivals`, which measures etcd, PostgreSQL and Redis.
#[derive(Debug, Parser)]
#[command(
    name = "oncekey-bench",
    version,
    args_conflicts_with_subcommands = true,
    subcommand_negates_reqs = true,
    after_help = "\
Examples:
  oncekey-bench --local --noop --json bench.json
  oncekey-bench --local --tokens --nameless --clients 64
  oncekey-bench --local --kill-leader 10 --clients 64
  oncekey-bench --local --stored 100000,10000000 --clients 64
  oncekey-bench --local --stored 8000000 --pool 8 --clients 16
  oncekey-bench --local --idle-users 1000000 --stored 2000000 --clients 480 --grow 6
  oncekey-bench --endpoints https://10.0.0.1:8080,https://10.0.0.2:8080 --ca ca.pem \\
    --token-key issuer/issuer.jwk"
)]
pub(crate) struct Arguments {
    #[command(subcommand)]
    pub(crate) command: Option<Command>,
    /// The nodes, by the URLs that serve clients; the clients are spread over all of them. Nodes on other
    /// machines must list the address of this one in http.exempt_addresses.
    #[arg(
        long,
        value_name = "URL,…",
        value_delimiter = ',',
        required_unless_present = "local",
        conflicts_with = "local"
    )]
    pub(crate) endpoints: Vec<String>,
    #[command(flatten)]
    pub(crate) ca: CaArgument,
    /// Start three nodes on this machine, with disks in the temporary directory (see TMPDIR). They run the
    /// program oncekey beside this one, or the one that ONCEKEY_BIN names.
    #[arg(long)]
    pub(crate) local: bool,
    /// Use TLS at the local nodes, for clients and between nodes.
    #[arg(long, conflicts_with = "endpoints")]
    pub(crate) tls: bool,
    /// Require tokens and device signatures at the local nodes.
    #[arg(long, conflicts_with = "endpoints")]
    pub(crate) tokens: bool,
    /// Fetch with the access key of each user, in place of a token. Nameless callers get half of each pool, so a run needs
    /// more users. Unlike real clients, these send all keys over one connection, so this measures the nodes only.
    #[arg(long)]
    pub(crate) nameless: bool,
    /// Private key that signs tokens for the nodes, as created by `oncekey token key`. The callers
    /// are 200 users whose names begin with bench-.
    #[arg(long, value_name = "FILE", conflicts_with = "local", value_hint = ValueHint::FilePath)]
    pub(crate) token_key: Option<PathBuf>,
    /// The claim iss of these tokens: auth.issuer of the nodes.
    #[arg(long, value_name = "TEXT", default_value = ISSUER)]
    pub(crate) token_issuer: String,
    /// The claim aud of these tokens: auth.audience of the nodes.
    #[arg(long, value_name = "TEXT", default_value = AUDIENCE)]
    pub(crate) token_audience: String,
    /// Engine that keeps the state of the local nodes, fjall or sled.
    #[arg(long, value_name = "ENGINE", conflicts_with = "endpoints", default_value_t)]
    pub(crate) engine: Engine,
    /// Split the local cluster into so many shards first.
    #[arg(long, value_name = "N", conflicts_with = "endpoints")]
    pub(crate) shards: Option<u16>,
    /// First restore so many more users to the local cluster. Each has a device with a KEM prekey, but no one-time
    /// prekeys, and is never fetched. This is much faster than publishing.
    #[arg(long, value_name = "N", conflicts_with = "endpoints", default_value = "0")]
    pub(crate) idle_users: u32,
    /// Numbers of clients, measured one after the other.
    #[arg(long, value_name = "N,…", value_delimiter = ',', default_value = "1,16,64,256",
          value_parser = clap::value_parser!(u16).range(1..=1000))]
    pub(crate) clients: Vec<u16>,
    /// Times that each number of clients is measured.
    #[arg(long, value_name = "N", default_value = "3",
          value_parser = clap::value_parser!(u16).range(1..=100))]
    pub(crate) runs: u16,
    /// Warm-up before each measurement.
    #[arg(long, value_name = "MS", default_value = "2000",
          value_parser = clap::value_parser!(u64).range(..=600_000))]
    pub(crate) warm_up_ms: u64,
    /// Length of each measurement.
    #[arg(long, value_name = "MS", default_value = "5000",
          value_parser = clap::value_parser!(u64).range(100..=600_000))]
    pub(crate) duration_ms: u64,
    /// One-time prekeys that the nodes hold before the measurements, in total; of several numbers,
    /// everything is measured at each, from the least to the most. More are added if a run
    /// might use them up. Their size on disk is reported if there are at least two million.
    #[arg(long, value_name = "N,…", value_delimiter = ',', default_value = "300000",
          value_parser = clap::value_parser!(u64).range(1..=1_000_000_000))]
    pub(crate) stored: Vec<u64>,
    /// One-time prekeys of each user, a multiple of 4. A smaller pool makes more users.
    #[arg(long, value_name = "N", default_value_t = POOL_KEYS, value_parser = pool)]
    pub(crate) pool: u32,
    /// Threads that drive the clients.
    #[arg(long, value_name = "N", default_value = "1",
          value_parser = clap::value_parser!(u16).range(1..=64))]
    pub(crate) threads: u16,
    /// Also measure a server that does nothing, for comparison.
    #[arg(long)]
    pub(crate) noop: bool,
    /// Afterwards kill, N times and under load, the node that leads most shards.
    #[arg(long, value_name = "N", conflicts_with = "endpoints", num_args = 0..=1, default_value = "0",
          default_missing_value = "1", value_parser = clap::value_parser!(u16).range(..=100))]
    pub(crate) kill_leader: u16,
    /// Afterwards add local nodes until there are N, and split the shards under a steady, light load. Then measure
    /// again, with as many clients for each node as before.
    #[arg(long, value_name = "N", conflicts_with = "endpoints",
          value_parser = clap::value_parser!(u16).range(4..=9))]
    pub(crate) grow: Option<u16>,
    /// Write the result to this file, as JSON.
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath)]
    pub(crate) json: Option<PathBuf>,
    /// Measure these stores beside each run, behind an HTTP server and with as many keys.
    #[cfg(feature = "rivals")]
    #[arg(long, value_name = "RIVAL,…", value_delimiter = ',', conflicts_with = "endpoints")]
    pub(crate) rivals: Vec<Rival>,
}

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    Designs(designs::Arguments),
    Messages(messages::Arguments),
    #[command(hide = true)]
    Server(server::Arguments),
}

impl Arguments {
    /// The users to fetch, before any is published.
    pub(crate) fn population(&self) -> Population {
        if self.nameless { Population::nameless(self.pool) } else { Population::new(0, self.pool) }
    }

    /// What to compare the nodes with.
    pub(crate) fn rivals(&self) -> Vec<Rival> {
        #[cfg_attr(not(feature = "rivals"), expect(unused_mut, reason = "only the no-op server"))]
        let mut rivals = if self.noop { vec![Rival::NoOp] } else { Vec::new() };
        #[cfg(feature = "rivals")]
        rivals.extend(&self.rivals);
        rivals
    }
}

fn pool(text: &str) -> Result<u32, String> {
    let pool = text.parse().ok().filter(|pool| (4..=POOL_KEYS).contains(pool) && pool % 4 == 0);
    pool.ok_or_else(|| format!("a pool has 4 to {POOL_KEYS} keys, a multiple of 4"))
}
