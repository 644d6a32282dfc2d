//! The program `oncekey-simulator`: one simulated run of a cluster and its clients.
//!
//! With one build, the same seed gives the same run, to the byte. Libraries that ask the system for
//! the time or for random numbers get those of the simulation, so every run needs a process of its
//! own. `oncekey-harness simulate` runs many seeds.

mod auth;
mod clock;
mod corruption;
mod damage;
mod faults;
mod keys;
mod lasting;
mod log;
mod loss;
mod narrow_quorum;
mod network;
mod node;
mod plan;
mod promise;
mod run;
mod splits;
mod stale_leader;
mod sweeps;
mod thresholds;
mod trace;
mod witness;
mod workload;
mod world;

use std::{
    fs,
    io::{self, Write as _},
    panic,
    path::PathBuf,
    process::ExitCode,
    sync::Arc,
    time::Duration,
};

use ahash::random_state::{RandomSource, set_random_source};
use anyhow::{Context as _, Result, anyhow};
use clap::Parser;
use parking_lot::Mutex;
use rand::{SeedableRng as _, rngs::StdRng};
use tracing_subscriber::{Layer as _, filter::Targets, layer::SubscriberExt as _};

use crate::{log::Messages, plan::Plan};

/// Something was found that must not be.
const VIOLATED: u8 = 1;
/// The run did not finish.
const BROKEN: u8 = 2;

/// Simulates a cluster, its clients and faults.
#[derive(Debug, Parser)]
#[command(name = "oncekey-simulator", version)]
struct Arguments {
    /// Determines everything that happens.
    #[arg(long)]
    seed: u64,
    /// Simulated seconds in which faults come and go. Lasting faults follow.
    #[arg(long, default_value_t = 60, value_parser = clap::value_parser!(u64).range(1..=3600))]
    seconds: u64,
    /// Where to keep the history, which `oncekey-harness check` reads.
    #[arg(long, value_name = "FILE")]
    history: Option<PathBuf>,
    /// Log to the standard error, as this filter says: `info`, `oncekey_raft=debug`.
    #[arg(long, value_name = "FILTER")]
    log: Option<String>,
}

/// Replaces the addresses that `ahash` mixes into its seeds, which differ between processes. Hashes
/// decide the order in which a flush updates the cache, and so which later read waits for the disk.
struct FixedHashSeed;

impl RandomSource for FixedHashSeed {
    fn gen_hasher_seed(&self) -> usize {
        0
    }
}

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    match simulate(arguments) {
        Ok(violated) if violated => VIOLATED.into(),
        Ok(_) => ExitCode::SUCCESS,
        Err(error) => {
            // If standard error is closed, nobody wants to know.
            let _ = writeln!(io::stderr(), "oncekey-simulator: {error:#}");
            BROKEN.into()
        }
    }
}

/// Prints the result of the run, and returns whether something is wrong.
fn simulate(arguments: Arguments) -> Result<bool> {
    let messages = Messages::default();
    let filter = arguments.log.as_deref().map(str::parse::<Targets>).transpose()?;
    let to_stderr = filter.map(|filter| {
        // The clock is the simulation's, too.
        let layer = tracing_subscriber::fmt::layer().with_ansi(false).with_writer(io::stderr);
        layer.with_filter(filter)
    });
    let counted = messages.clone().with_filter(log::counted());
    tracing::subscriber::set_global_default(
        tracing_subscriber::registry().with(counted).with(to_stderr),
    )?;
    let panics = Arc::new(Mutex::new(Vec::new()));
    {
        let (panics, print) = (Arc::clone(&panics), panic::take_hook());
        panic::set_hook(Box::new(move |panic| {
            panics.lock().push(panic.to_string());
            print(panic);
        }));
    }
    let plan = Plan::draw(arguments.seed, Duration::from_secs(arguments.seconds));
    // Also a run that never ends should say what it is about.
    writeln!(io::stderr(), "seed {}: {plan}", plan.seed)?;
    thresholds::vary(plan.seed);
    // The folder is created first, because a name that another run has taken would cost random
    // numbers.
    let folder = tempfile::tempdir()?;
    let key_stores = folder.path().to_owned();
    mad_turmoil::rand::set_rng(StdRng::seed_from_u64(plan.seed));
    set_random_source(FixedHashSeed).map_err(|_| anyhow!("ahash was used before it was seeded"))?;
    let _clocks = mad_turmoil::time::SimClocksGuard::init();
    // On a fresh thread: what hashes are keyed with is drawn once for each.
    let running = std::thread::spawn(move || {
        oncekey_client::internal::run_blocking_work_inline();
        run::run(plan, key_stores, &messages, &panics)
    });
    let (run, history) = running.join().map_err(|_| anyhow!("the simulation panicked"))??;
    if let Some(path) = arguments.history {
        fs::write(&path, history).with_context(|| format!("cannot write {}", path.display()))?;
    }
    writeln!(io::stdout(), "{}", serde_json::to_string(&run)?)?;
    Ok(!run.violations.is_empty())
}
