//! Many simulated runs. Each is a process of the program `oncekey-simulator`, and its seed repeats it.

use std::{
    collections::BTreeMap,
    env, fmt,
    num::NonZeroUsize,
    path::{Path, PathBuf},
    process::{Command, ExitCode, Output, Stdio},
    sync::atomic::{AtomicU64, Ordering},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::{
    WORKSPACE,
    history::Summary,
    report::{Verdict, print, table},
};

/// One in so many seeds is run twice, and must leave the same trace.
const REPEAT_EVERY: u64 = 20;
/// Least time between two lines of progress.
const PROGRESS_EVERY: Duration = Duration::from_secs(10);
/// Fetches that a run must have answered for each second of faults, on average.
const ANSWERED_PER_S_MIN: u64 = 5;

/// The event of a run in which the promise that keys keep flowing has applied for long enough to be broken.
pub const PROMISE_CHECKED: &str = "promise_checked";
/// The event of a run in which lasting faults have kept keys from a node's clients, and the node has said so.
pub const OUTAGE_REPORTED: &str = "outage_reported";
/// The event of a split that has moved all its users.
pub const SPLIT: &str = "split";
/// The event of a node that is added, so that the shards split by themselves.
pub const NODE_ADDED: &str = "node_added";
/// The event of a node that dies while users are in transit: released by the source, but not yet adopted.
pub const DIED_IN_TRANSIT: &str = "died_with_users_in_transit";

/// Events of a history that must have happened in some run.
const EVENTS: [&str; 24] = [
    SPLIT,
    NODE_ADDED,
    DIED_IN_TRANSIT,
    PROMISE_CHECKED,
    OUTAGE_REPORTED,
    "cannot_dial",
    "clock",
    "connections_hang",
    "delay",
    "disk_stopped",
    "isolation",
    "kill",
    "log_hangs",
    "membership",
    "one_way",
    "outage",
    "partition",
    "pause",
    "power_cut",
    "power_cut_all",
    "slow_disk",
    "state_hangs",
    "state_lost",
    "undiallable",
];
/// What some node must have logged.
const LOGGED: [&str; 3] = ["starting an election", "the voters have changed", "snapshot fetched"];

/// The result of one run. `oncekey-simulator` prints it as its last line.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Run {
    /// What the seed has drawn, in words.
    pub world: String,
    /// A digest of everything that happened; a repetition has the same.
    pub trace: String,
    pub simulated_ms: u64,
    pub summary: Summary,
    /// What nodes logged, how often.
    pub logged: BTreeMap<String, u64>,
    pub violations: Vec<String>,
}

#[derive(Debug, clap::Args)]
pub struct Options {
    /// How long to start runs.
    #[arg(long, value_name = "N", default_value_t = 1)]
    minutes: u64,

    /// The number of runs, instead of a time.
    #[arg(long, value_name = "N", conflicts_with = "minutes")]
    seeds: Option<u64>,

    /// The first seed; the others follow. Random when absent.
    #[arg(long, default_value_t = std::process::id().into(), hide_default_value = true)]
    seed: u64,

    /// Runs at the same time; one for each core when absent.
    #[arg(long, value_name = "N")]
    jobs: Option<NonZeroUsize>,

    /// Simulated seconds in which faults come and go, in each run. Lasting faults follow.
    #[arg(long, value_name = "N", default_value_t = 120)]
    seconds: u64,
}

#[derive(Debug, Default)]
struct Report {
    /// Simulated seconds with faults in each run.
    seconds: u64,
    runs: u64,
    /// Runs whose repetition left the same trace.
    repeated: u64,
    elapsed_s: u64,
    simulated_ms: u64,
    summary: Summary,
    /// What nodes logged, how often.
    logged: BTreeMap<String, u64>,
    failures: u64,
    last_progress: Option<Instant>,
}

/// The command `simulate`: runs one seed after the other.
pub fn run(options: &Options) -> Result<ExitCode> {
    let program = simulator()?;
    let jobs = options.jobs.map_or_else(thread::available_parallelism, Ok)?.get();
    let (began, duration) = (Instant::now(), Duration::from_secs(60 * options.minutes));
    let next = AtomicU64::new(0);
    let report = Mutex::new(Report { seconds: options.seconds, ..Report::default() });
    let work = || {
        loop {
            let number = next.fetch_add(1, Ordering::Relaxed);
            let is_over = match options.seeds {
                Some(seeds) => number >= seeds,
                None => began.elapsed() >= duration,
            };
            if is_over {
                return;
            }
            let seed = options.seed.wrapping_add(number);
            let simulate = || simulate(&program, seed, options.seconds);
            let run = simulate();
            let repetition = number.is_multiple_of(REPEAT_EVERY).then(simulate);
            report.lock().add(seed, run, repetition);
        }
    };
    thread::scope(|scope| {
        for _ in 0..jobs {
            scope.spawn(work);
        }
    });
    let report = Report { elapsed_s: began.elapsed().as_secs(), ..report.into_inner() };
    print(&format!("\n{report}"));
    Ok(report.verdict().0.into())
}

/// The program `oncekey-simulator`. Under cargo it is built first.
fn simulator() -> Result<PathBuf> {
    const PACKAGE: &str = "oncekey-simulator";
    if let Some(cargo) = env::var_os("CARGO") {
        let mut build = Command::new(cargo);
        build.args(["build", "--quiet", "--package", PACKAGE]).current_dir(WORKSPACE);
        if !cfg!(debug_assertions) {
            build.arg("--release");
        }
        let status = build.status().context("cannot run cargo")?;
        ensure!(status.success(), "{PACKAGE} does not build");
    }
    let path = env::current_exe()?.with_file_name(PACKAGE);
    let advice = format!("build it with `cargo build -p {PACKAGE}`");
    ensure!(path.is_file(), "there is no program at {}; {advice}", path.display());
    Ok(path)
}

fn simulate(program: &Path, seed: u64, seconds: u64) -> Result<Run> {
    let Output { status, stdout, stderr } = Command::new(program)
        .args(["--seed", &seed.to_string(), "--seconds", &seconds.to_string()])
        .stdin(Stdio::null())
        .output()
        .with_context(|| format!("cannot run {}", program.display()))?;
    let line = stdout.split(|byte| *byte == b'\n').rfind(|line| !line.is_empty());
    line.and_then(|line| serde_json::from_slice(line).ok()).with_context(|| {
        let errors = String::from_utf8_lossy(&stderr);
        let errors: Vec<_> = errors.lines().rev().take(5).collect();
        format!("the run ended with {status}: {}", errors.join(" / "))
    })
}

impl Report {
    /// Adds the run of `seed`, and prints what went wrong in it.
    fn add(&mut self, seed: u64, run: Result<Run>, repetition: Option<Result<Run>>) {
        self.runs += 1;
        let world =
            run.as_ref().map(|run| format!("\nits world: {}", run.world)).unwrap_or_default();
        let violations = self.sum_up(run, repetition);
        let violations = violations.unwrap_or_else(|error| vec![format!("{error:#}")]);
        self.failures += u64::from(!violations.is_empty());
        let (seconds, runs, failures) = (self.seconds, self.runs, self.failures);
        if !violations.is_empty() {
            let violations = violations.join("\n- ");
            print(&format!(
                "\nseed {seed}:\n- {violations}{world}\nrepeat it: cargo run --release -p oncekey-simulator -- \
                 --seed {seed} --seconds {seconds}"
            ));
        }
        if self.last_progress.is_none_or(|at| at.elapsed() >= PROGRESS_EVERY) {
            self.last_progress = Some(Instant::now());
            let minutes = self.simulated_ms / 60_000;
            print(&format!("{runs} runs, {minutes} simulated minutes, {failures} failed"));
        }
    }

    /// Adds the figures of a run. Returns what went wrong in it.
    fn sum_up(&mut self, run: Result<Run>, repetition: Option<Result<Run>>) -> Result<Vec<String>> {
        let Run { trace, simulated_ms, summary, logged, mut violations, .. } = run?;
        self.simulated_ms += simulated_ms;
        self.summary.add(&summary);
        for (message, times) in logged {
            *self.logged.entry(message).or_default() += times;
        }
        if let Some(repetition) = repetition {
            if repetition?.trace == trace {
                self.repeated += 1;
            } else {
                violations.push("a repetition left another trace".to_owned());
            }
        }
        Ok(violations)
    }

    /// The verdict, and what is missing if the runs are inconclusive.
    fn verdict(&self) -> (Verdict, Vec<String>) {
        if self.failures > 0 {
            return (Verdict::Bad, Vec::new());
        }
        let events = EVENTS.iter().filter(|kind| !self.summary.events.contains_key(**kind));
        let logged = LOGGED.iter().filter(|message| !self.logged.contains_key(**message));
        let mut missing: Vec<_> = events.chain(logged).map(|what| format!("no {what:?}")).collect();
        let least = self.runs * self.seconds * ANSWERED_PER_S_MIN;
        for (is_missing, what) in [
            (self.summary.leaders_killed_in_flight == 0, "no leader killed with fetches in flight"),
            (self.summary.answers_without_quorum == 0, "no answer without a quorum"),
            (self.summary.fetches_answered < least, "too few fetches answered"),
            (self.repeated == 0, "no run repeated"),
        ] {
            if is_missing {
                missing.push(what.to_owned());
            }
        }
        let is_good = missing.is_empty();
        (if is_good { Verdict::Good } else { Verdict::Inconclusive }, missing)
    }
}

/// As Markdown.
impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (verdict, missing) = self.verdict();
        writeln!(f, "# Simulation: {verdict:?}\n")?;
        missing.iter().try_for_each(|what| writeln!(f, "- {what}"))?;
        let rows = [
            ("runs", self.runs),
            ("repeated with the same trace", self.repeated),
            ("failed", self.failures),
            ("seconds", self.elapsed_s),
            ("simulated seconds", self.simulated_ms / 1000),
        ];
        table(f, "figure", rows.into_iter().chain(self.summary.rows()))?;
        table(f, "event", &self.summary.events)
    }
}
