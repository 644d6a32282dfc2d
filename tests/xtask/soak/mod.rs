//! The tasks `soak` and `soak-slice`, which search for bugs with routine operations, chaos, the
//! simulator and the property tests.
//!
//! The soak has optimised programs, a time budget and new seeds. Its slice runs in `.ci/run`, so it
//! uses the builds of the tests and a fixed seed: a change must not be refused for an old bug
//! that a new seed happens to find. The slice has only chaos. The two tiers already run the
//! simulator and the property tests with fixed seeds, and the routine operations take minutes.

mod build;
mod harness;
mod options;
mod properties;
mod report;

use std::{fs::File, path::Path, time::Instant};

use anyhow::{Context, Result, bail, ensure};

pub(crate) use self::options::{HELP, Options};
use self::{
    build::Build,
    options::Search,
    report::{Conclusion, Report, Verdict},
};
use crate::{
    not_run::NotRun,
    shell::{is_root, root},
};

/// A search gets at least an eighth of the soak, even if the routine operations have used it up.
const SHARE_MIN_DIVISOR: u32 = 8;
const SLICE_SEED: u64 = 1;
/// The slice's chaos injects only these faults, because it is short and its nodes have no
/// failpoints.
const SLICE_FAULTS: &str = "leader-mid-pop,leader-cut-off,power-cut-all";
/// On a busy machine, so short a run of chaos may do too little to prove anything. Then it is
/// repeated.
const SLICE_CHAOS_ATTEMPTS: usize = 3;

pub(crate) fn run(options: &Options) -> Result<NotRun> {
    // A second soak would replace the programs that this one runs.
    let lock = File::open(root()).context("cannot open the checkout to lock it")?;
    ensure!(lock.try_lock().is_ok(), "another soak runs in this checkout; wait for its end");
    let seed = options.seed;
    let mut report = Report::new(seed);
    let build = Build::optimised(&options.searches)?;
    let end = Instant::now() + options.duration;
    for (done, search) in options.searches.iter().enumerate() {
        // The shares are of the remaining time, because a search may overrun its own or be unable
        // to run.
        let searches_left = u32::try_from(options.searches.len() - done)?;
        let share = end.saturating_duration_since(Instant::now()) / searches_left;
        let share = share.max(options.duration / SHARE_MIN_DIVISOR);
        let arguments = format!("--seed {seed} --minutes {:.2}", share.as_secs_f64() / 60.0);
        report.add(search.name(), || match search {
            Search::Routine => harness::routine(&build, seed),
            Search::Chaos => harness::chaos(&build, &arguments),
            Search::Simulation => harness::simulate(&build, &arguments),
            Search::Properties { filter } => properties::run(&build, filter, seed, share),
        });
    }
    report.finish()
}

pub(crate) fn run_slice() -> Result<NotRun> {
    let mut report = Report::new(SLICE_SEED);
    let build = Build::of_tests()?;
    report.add(Search::Chaos.name(), || chaos_slice(&build));
    report.finish()
}

fn chaos_slice(build: &Build) -> Result<Conclusion> {
    let arguments = format!("--seed {SLICE_SEED} --minutes 0.3 --faults {SLICE_FAULTS}");
    for _ in 0..SLICE_CHAOS_ATTEMPTS {
        let conclusion = harness::chaos(build, &arguments)?;
        match conclusion.verdict {
            Verdict::Inconclusive => {}
            // Where it could run, chaos must not drop out of `.ci/run` for lack of a package.
            Verdict::NotRun if is_root()? && Path::new("/dev/loop-control").exists() => {
                bail!("{}; run `cargo xtask setup`", conclusion.remarks.join("; "));
            }
            Verdict::Passed | Verdict::Failed | Verdict::NotRun => return Ok(conclusion),
        }
    }
    bail!("{SLICE_CHAOS_ATTEMPTS} runs were inconclusive; try again when the machine is less busy")
}
