//! Clusters of real processes under faults.
//!
//! A run is a sequence of rounds. Each starts a cluster on fresh disks, has users publish and
//! callers fetch through all nodes, injects one fault after the other, then heals all, sends
//! undecided calls again, counts the pools and checks the history. Every node has a network
//! namespace, an address and an ext4 file system of its own.
//!
//! The seed repeats which faults are injected in which order, not when the threads of the nodes
//! run.
//!
//! The scenario [`routine`] puts a cluster of real size through ordinary operations on the same
//! hosts.

mod alarms;
mod clients;
mod clock;
mod delay;
mod disk;
mod dns;
mod fault;
mod hosts;
mod inject;
mod network;
mod options;
mod report;
mod round;
pub mod routine;
pub mod sandbox;
mod stall;
mod tools;

use std::{fs, process::ExitCode, time::Duration};

use anyhow::{Context, Result};
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};
use tempfile::TempDir;

use crate::{report::print, workload::RetryWindow};
pub use options::Options;
use report::{Report, with_violations};

/// One in so many rounds with mixed faults has a short retry window, beginning with the second.
const SHORT_WINDOW_EVERY: usize = 5;
/// One in so many rounds has nodes with authentication, beginning with the first.
const AUTHENTICATED_EVERY: usize = 3;
/// In one of so many rounds, beginning with the first, each packet between nodes takes
/// [`DISTANCE`]. That is enough for followers to answer writes by themselves.
const DISTANT_EVERY: usize = 2;
const DISTANCE: Duration = Duration::from_millis(4);

/// The command `chaos`: prepares everything, then runs itself again in a [`sandbox`].
pub fn run(options: &Options) -> Result<ExitCode> {
    sandbox::run(&options.out, options.json.as_deref(), run_rounds(options))
}

/// Fails only when the machine lacks something; what the nodes do wrong is in the report.
async fn run_rounds(options: &Options) -> Result<ExitCode> {
    print(&format!("seed {}", options.seed));
    let mut hosts = hosts::Hosts::new(&options.out.join("disks"), options.nodes)?;
    // Each run has a new folder, because a failure may not come again and its logs are then the
    // only evidence.
    let folder = TempDir::with_prefix_in(format!("seed-{}-", options.seed), &options.out)?.keep();
    let mut report = Report::new(options, folder, hosts.clocks.is_some());
    let mut rng = StdRng::seed_from_u64(options.seed);
    let mut faults = fault::Queue::new(report.faults.clone());
    let stalls = stall::Watch::start();
    for number in 1.. {
        if report.is_over() {
            break;
        }
        let dir = report.folder.join(format!("round-{number:03}"));
        let left = report.time_left();
        let round = left.min(Duration::from_secs(options.round_seconds));
        let can_freeze = !left.is_zero() && report.faults.contains(&fault::Fault::Pause);
        let is_short = can_freeze && number % SHORT_WINDOW_EVERY == 2;
        let window = if is_short { RetryWindow::Short } else { RetryWindow::Long };
        // Such a round moves no clock, so it would be idle in a run without other faults.
        let is_authenticated =
            number % AUTHENTICATED_EVERY == 1 && report.faults != [fault::Fault::Clock];
        hosts.network.set_distance((number % DISTANT_EVERY == 1).then_some(DISTANCE))?;
        if let Some(program) = &options.mix_with {
            let is_older = |host: &u16| *host == 1 || *host > 2 && rng.random();
            let older = hosts.network.hosts().filter(is_older);
            hosts.programs = older.map(|host| (host, program.clone())).collect();
        }

        let started =
            round::Round::start(options, &mut hosts, &dir, window, is_authenticated, rng.random())
                .await;
        let result = match started {
            Ok(cluster) if left.is_zero() => cluster.power_cuts(report.power_cuts_left()).await,
            Ok(cluster) => cluster.chaos(round, &mut faults).await,
            Err(error) => Err(error),
        };
        if result.is_ok() && !options.keep {
            fs::remove_dir_all(&dir).with_context(|| format!("cannot remove {}", dir.display()))?;
        }
        report.add(number, result.map_err(|error| with_violations(&dir, error)), stalls.longest());
        print(&format!("{} s: {}", report.began.elapsed().as_secs(), report.progress()));
        fs::write(report.folder.join("report.md"), report.to_string())?;
    }
    print(&format!("\n{report}"));
    let conclusion = report.conclusion();
    conclusion.save(options.json.as_deref())?;
    Ok(conclusion.verdict.into())
}
