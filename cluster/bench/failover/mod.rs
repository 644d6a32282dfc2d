//! `oncekey-bench failover`: what clients see when the primary fails, in Oncekey and other stores.
//!
//! Each run of the [`experiment`] starts its own [`servers`]. [`measure`] injects the fault while
//! the [`clients`] fetch, and counts from their [`history`]. The [`tables`] and the [`chart`] are
//! made from the raw results alone. `docs/measured/failover.md` publishes them.

mod chart;
mod clients;
mod experiment;
mod history;
mod measure;
mod servers;
mod summary;
mod tables;

use std::{
    fs::{self, File, Permissions},
    io::{self, Write as _},
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
    sync::Mutex,
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, anyhow, ensure};
use clap::{Args, ValueEnum as _, ValueHint, value_parser};
use oncekey_cli::{output, runtime::interruptible};
use oncekey_local::Regions;
use tempfile::TempDir;
use tokio::{runtime, time::sleep_until};

use self::{
    experiment::{Fault, Run, System},
    measure::Outcome,
};
use crate::mutex::lock;

/// The least time between the starts of two runs, because starting takes most of their CPU time.
const STAGGER: Duration = Duration::from_secs(4);

/// Compare the failover of Oncekey, etcd, Redis with Sentinel and PostgreSQL under Patroni.
///
/// Each run starts a cluster in three regions, and kills or partitions its primary under load. The
/// other systems need Linux, a build with `--features rivals`, and etcd, redis-server and patroni
/// (version 4) in PATH. Patroni also needs root. Exits with 0 only if all runs have a result and
/// Oncekey has handed out no key twice.
#[derive(Debug, Args)]
pub(crate) struct Arguments {
    /// Append each result to failover.jsonl in this directory, and skip the runs that it already
    /// has. Then draw failover.svg, and write the tables to failover.md, where they replace
    /// everything from the heading "Results" on.
    #[arg(long, value_name = "DIR", value_hint = ValueHint::DirPath)]
    out: PathBuf,
    /// What to measure. A name with "shortest" stands for the shortest timeouts.
    #[arg(long, value_name = "NAME,…", value_delimiter = ',', value_enum,
          default_values_t = System::value_variants().to_vec())]
    systems: Vec<System>,
    /// What happens to the primary.
    #[arg(long, value_name = "NAME,…", value_delimiter = ',', default_value = "kill,partition")]
    faults: Vec<Fault>,
    /// Failovers for each system and fault. With 0, only the chart and the tables are written.
    #[arg(long, value_name = "N", default_value = "10")]
    runs: u16,
    /// Clusters that run side by side. The results say how idle the CPU was.
    #[arg(long, value_name = "N", default_value = "1", value_parser = value_parser!(u16).range(1..=64))]
    jobs: u16,
}

impl Arguments {
    /// The runs of one system are neighbours, so that a system rarely suffers from another's load.
    fn missing_runs(&self, outcomes: &[Outcome]) -> Vec<Run> {
        let mut runs = Vec::new();
        for &system in &self.systems {
            for number in 1..=self.runs {
                runs.extend(self.faults.iter().map(|&fault| Run { system, fault, number }));
            }
        }
        runs.retain(|run| outcomes.iter().all(|outcome| outcome.run != *run));
        runs
    }
}

pub(super) fn run(arguments: &Arguments) -> Result<()> {
    let dir = &arguments.out;
    let path = dir.join("failover.jsonl");
    fs::create_dir_all(dir).with_context(|| format!("cannot create {}", dir.display()))?;
    let results = File::options().create(true).append(true).open(&path);
    let results = results.with_context(|| format!("cannot write {}", path.display()))?;

    let queue = Queue::new(arguments.missing_runs(&read(&path)?), results)?;
    thread::scope(|scope| {
        let jobs = Vec::from_iter((0..arguments.jobs).map(|_| scope.spawn(|| queue.work())));
        jobs.into_iter()
            .try_for_each(|job| job.join().map_err(|_| anyhow!("a job has panicked"))?)
    })?;

    let outcomes = read(&path)?;
    publish(dir, &outcomes)?;
    for outcome in outcomes.iter().filter(|outcome| outcome.run.system == System::Oncekey) {
        ensure!(outcome.keys.twice == 0, "Oncekey has handed out a key twice");
    }
    let is_complete = arguments.missing_runs(&outcomes).is_empty();
    ensure!(is_complete, "some runs have failed; the same command repeats only those");
    Ok(())
}

/// The runs that the jobs share.
struct Queue {
    runs: Mutex<std::vec::IntoIter<Run>>,
    next_start: Mutex<Instant>,
    results: Mutex<File>,
    cache: TempDir,
}

impl Queue {
    fn new(runs: Vec<Run>, results: File) -> Result<Self> {
        let cache = TempDir::with_prefix("oncekey-failover-")?;
        // PostgreSQL runs as another user and has to get to its folder.
        fs::set_permissions(cache.path(), Permissions::from_mode(0o711))?;
        let runs = Mutex::new(runs.into_iter());
        Ok(Self { runs, next_start: Instant::now().into(), results: results.into(), cache })
    }

    /// The next run, and when it may start.
    fn next(&self) -> Option<(Run, Instant)> {
        let run = lock(&self.runs).next()?;
        let mut next_start = lock(&self.next_start);
        let start = Instant::now().max(*next_start);
        *next_start = start + STAGGER;
        Some((run, start))
    }

    fn work(&self) -> Result<()> {
        while let Some((run, start)) = self.next() {
            // The fronts and connections of a run end with its runtime.
            let runtime = runtime::Builder::new_current_thread().enable_all().build()?;
            let outcome = runtime.block_on(interruptible(async {
                sleep_until(start.into()).await;
                Ok(measure::measure(run, self.cache.path()).await)
            }))?;

            match outcome {
                Ok(outcome) => {
                    let line = serde_json::to_string(&outcome)?;
                    writeln!(lock(&self.results), "{line}")?;
                    output::line(line);
                }
                Err(error) => output::warn(format_args!("{run:?} has failed: {error:#}")),
            }
        }
        Ok(())
    }
}

fn read(path: &Path) -> Result<Vec<Outcome>> {
    let text = fs::read_to_string(path)?;
    let outcomes: Result<_, _> = serde_json::Deserializer::from_str(&text).into_iter().collect();
    outcomes.with_context(|| format!("cannot read {}", path.display()))
}

fn publish(dir: &Path, outcomes: &[Outcome]) -> Result<()> {
    let regions = Regions::continents()?;
    let tables = tables::markdown(&regions, outcomes)?;
    output::line(format_args!("\n{tables}"));

    let page = dir.join("failover.md");
    let old = match fs::read_to_string(&page) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => String::new(),
        old => old.with_context(|| format!("cannot read {}", page.display()))?,
    };
    let kept = old.split(tables::HEADING).next().unwrap_or_default();
    fs::write(page, format!("{kept}{tables}")).context("cannot write the page")?;
    fs::write(dir.join("failover.svg"), chart::svg(&regions, outcomes)?)
        .context("cannot write the chart")
}
