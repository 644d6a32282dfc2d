//! Many simulated runs. Each is a process of the program `oncekey-simulator`, and its seed repeats
//! it.

use std::{
    collections::BTreeMap,
    env, fmt, fs,
    num::NonZeroUsize,
    path::{Path, PathBuf},
    process::{Command, ExitCode, Stdio},
    sync::atomic::{AtomicU64, Ordering},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail, ensure};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tempfile::NamedTempFile;
use wait_timeout::ChildExt as _;

use crate::{
    history::Summary,
    report::{Conclusion, Verdict, print, shell_word, table},
};

/// One in so many seeds is run twice, and must leave the same trace.
const REPEAT_EVERY: u64 = 20;
/// After so many failed runs, further ones would mostly show the same bug.
const FAILURES_MAX: usize = 10;
/// Least time between two lines of progress.
const PROGRESS_EVERY: Duration = Duration::from_secs(10);
/// A run that takes this long hangs. Its own deadlines do not help, because simulated time stands
/// still in an endless loop.
const RUN_TIMEOUT: Duration = Duration::from_secs(20 * 60);
/// Fetches that must have got a one-time prekey for each second of faults, on average.
const KEYS_PER_S_MIN: u64 = 5;

/// The event of a run in which the promise that keys keep flowing has applied for long enough to be
/// broken.
pub const PROMISE_CHECKED: &str = "promise_checked";
/// The event of a run in which lasting faults have kept keys from a node's clients, and the node
/// has said so.
pub const OUTAGE_REPORTED: &str = "outage_reported";
/// The event of a split that has moved all its users.
pub const SPLIT: &str = "split";
/// The event of a node that is added, so that the shards split by themselves.
pub const NODE_ADDED: &str = "node_added";
/// The event that a node is lost for good.
pub const NODE_LOST: &str = "node_lost";
/// The event that all nodes of a region are lost for good.
pub const REGION_LOST: &str = "region_lost";
/// The event of a node that dies while users are in transit: released by the source, but not yet
/// adopted.
pub const DIED_IN_TRANSIT: &str = "died_with_users_in_transit";
/// The event of a node that dies after it has deleted a state to make room for a snapshot.
pub const DIED_WITHOUT_STATE: &str = "died_without_state";
/// The event that a node which has just returned is taken down again, while its log has writes
/// waiting.
pub const RELAPSE: &str = "relapse";
/// The event that followers still ask a leader, although they have elected another.
pub const STALE_LEADER: &str = "stale_leader";
/// The event that a leader is replaced while a learner, or one of five voters, still follows it.
/// Too few runs have such a cluster for a search to require it.
pub const STALE_MINORITY: &str = "stale_minority";
/// The event that only a leader and one follower store new entries.
pub const NARROW_QUORUM: &str = "narrow_quorum";

/// Events of a history that must have happened in some run.
const EVENTS: [&str; 32] = [
    SPLIT,
    NODE_ADDED,
    DIED_IN_TRANSIT,
    DIED_WITHOUT_STATE,
    RELAPSE,
    STALE_LEADER,
    NARROW_QUORUM,
    PROMISE_CHECKED,
    OUTAGE_REPORTED,
    "cannot_dial",
    "clock",
    "connections_hang",
    "delay",
    "disk_nearly_full",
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
    "state_corrupt",
    "state_diverged",
    "state_hangs",
    "state_lost",
    "state_unreadable",
    "undiallable",
];
/// What some node must have logged.
const LOGGED: [&str; 6] = [
    "the log has reached its limit",
    "starting an election",
    "the voters have changed",
    "snapshot fetched",
    "deleting a replica's old state to make room for a snapshot",
    "a damaged replica is repaired",
];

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
    /// How long to start runs. The result is inconclusive unless every kind of fault has occurred
    /// by then.
    #[arg(long, value_name = "N", default_value_t = 1.0)]
    minutes: f64,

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

    /// Also write the result to this file, as JSON.
    #[arg(long, value_name = "FILE")]
    json: Option<PathBuf>,
}

#[derive(Debug, Default)]
struct Report {
    simulator: PathBuf,
    /// Whether every kind of event must occur. A few chosen seeds cannot have them all.
    needs_all_events: bool,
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
    failed_seeds: Vec<u64>,
    last_progress: Option<Instant>,
}

/// The command `simulate`: runs one seed after the other.
pub fn run(options: &Options) -> Result<ExitCode> {
    let program = simulator()?;
    let jobs = options.jobs.map_or_else(thread::available_parallelism, Ok)?.get();
    let duration = Duration::try_from_secs_f64(60.0 * options.minutes).context("bad --minutes")?;
    let began = Instant::now();
    let next = AtomicU64::new(0);
    let report = Mutex::new(Report {
        simulator: program.clone(),
        needs_all_events: options.seeds.is_none(),
        seconds: options.seconds,
        ..Report::default()
    });
    let work = || {
        loop {
            let number = next.fetch_add(1, Ordering::Relaxed);
            let is_over = match options.seeds {
                Some(seeds) => number >= seeds,
                None => number > 0 && began.elapsed() >= duration,
            };
            if is_over || report.lock().failed_seeds.len() >= FAILURES_MAX {
                return;
            }
            let seed = options.seed.wrapping_add(number);
            let simulate = || simulate(&program, seed, options.seconds);
            let run = simulate();
            let has_passed = run.as_ref().is_ok_and(|run| run.violations.is_empty());
            let is_repeated = has_passed && number.is_multiple_of(REPEAT_EVERY);
            let repetition = is_repeated.then(simulate);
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
    let conclusion = report.conclusion();
    conclusion.save(options.json.as_deref())?;
    Ok(conclusion.verdict.into())
}

/// The program `oncekey-simulator` beside this one.
fn simulator() -> Result<PathBuf> {
    let path = env::current_exe()?.with_file_name("oncekey-simulator");
    ensure!(path.is_file(), "there is no program at {}; use `cargo xtask soak`", path.display());
    Ok(path)
}

fn simulate(program: &Path, seed: u64, seconds: u64) -> Result<Run> {
    // Pipes that nobody reads would block a run that prints a lot.
    let stdout = NamedTempFile::new()?;
    let stderr = NamedTempFile::new()?;
    let mut child = Command::new(program)
        .args(["--seed", &seed.to_string(), "--seconds", &seconds.to_string()])
        .stdin(Stdio::null())
        .stdout(stdout.reopen()?)
        .stderr(stderr.reopen()?)
        .spawn()
        .with_context(|| format!("cannot run {}", program.display()))?;
    let Some(status) = child.wait_timeout(RUN_TIMEOUT)? else {
        child.kill()?;
        child.wait()?;
        bail!("the run did not end within {RUN_TIMEOUT:?}");
    };
    let stdout = fs::read(stdout)?;
    let stderr = fs::read(stderr)?;
    let line = stdout.split(|byte| *byte == b'\n').rfind(|line| !line.is_empty());
    let run = line.and_then(|line| serde_json::from_slice::<Run>(line).ok());
    // A run may also crash after it has printed a clean result.
    let run = run.filter(|run| status.success() || !run.violations.is_empty());
    run.with_context(|| {
        format!("the run ended with {status}\n{}", String::from_utf8_lossy(&stderr))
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
        if !violations.is_empty() {
            self.failed_seeds.push(seed);
            let violations = violations.join("\n- ");
            let repeat = self.repeat_command(seed);
            print(&format!("\nseed {seed}:\n- {violations}{world}\nrepeat it: {repeat}"));
        }
        if self.last_progress.is_none_or(|at| at.elapsed() >= PROGRESS_EVERY) {
            self.last_progress = Some(Instant::now());
            print(&format!("{}; {} runs failed", self.work(), self.failed_seeds.len()));
        }
    }

    /// It names the program and not cargo, because a seed repeats a run only with the same build.
    fn repeat_command(&self, seed: u64) -> String {
        format!("{} --seed {seed} --seconds {}", shell_word(&self.simulator), self.seconds)
    }

    fn work(&self) -> String {
        let minutes = self.simulated_ms / 60_000;
        format!("{} runs, {minutes} simulated minutes, {}", self.runs, self.summary.in_brief())
    }

    /// Adds the figures of a run. Returns what went wrong in it.
    fn sum_up(&mut self, run: Result<Run>, repetition: Option<Result<Run>>) -> Result<Vec<String>> {
        let mut run = run?;
        self.simulated_ms += run.simulated_ms;
        self.summary.add(&run.summary);
        for (message, times) in &run.logged {
            *self.logged.entry(message.clone()).or_default() += times;
        }
        if let Some(repetition) = repetition.transpose()? {
            if repetition == run {
                self.repeated += 1;
            } else {
                run.violations.push("two runs of this seed print different results".to_owned());
                run.violations.extend(repetition.violations);
            }
        }
        Ok(run.violations)
    }

    fn conclusion(&self) -> Conclusion {
        let failed_seeds = self.failed_seeds.iter();
        let gaps = self.gaps();
        let (verdict, remarks) = if !self.failed_seeds.is_empty() {
            (Verdict::Failed, failed_seeds.clone().map(|seed| format!("seed {seed}")).collect())
        } else if self.summary.fetches_with_key < self.runs * self.seconds * KEYS_PER_S_MIN {
            // Unlike a gap, this is not cured by more time.
            (Verdict::Failed, vec!["too few fetches got a one-time prekey".to_owned()])
        } else if gaps.is_empty() {
            (Verdict::Passed, gaps)
        } else {
            (Verdict::Inconclusive, gaps)
        };
        let repeat_commands = failed_seeds.map(|seed| self.repeat_command(*seed)).collect();
        Conclusion { verdict, work: self.work(), remarks, repeat_commands }
    }

    /// What should have happened in some run, but has not.
    fn gaps(&self) -> Vec<String> {
        let mut gaps = Vec::new();
        if self.needs_all_events {
            let events = EVENTS.iter().filter(|kind| !self.summary.events.contains_key(**kind));
            let is_logged = |start: &str| self.logged.keys().any(|line| line.starts_with(start));
            let logged = LOGGED.iter().filter(|start| !is_logged(start));
            gaps.extend(events.chain(logged).map(|what| format!("no {what:?}")));
            if self.summary.leaders_killed_in_flight == 0 {
                gaps.push("no leader killed with fetches in flight".to_owned());
            }
            if self.summary.answers_without_quorum == 0 {
                gaps.push("no answer without a quorum".to_owned());
            }
        }
        if self.repeated == 0 {
            gaps.push("no run repeated".to_owned());
        }
        gaps
    }
}

/// As Markdown.
impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Conclusion { verdict, remarks, .. } = self.conclusion();
        writeln!(f, "# Simulation: {verdict:?}\n")?;
        remarks.iter().try_for_each(|remark| writeln!(f, "- {remark}"))?;
        let rows = [
            ("runs", self.runs),
            ("repeated with the same trace", self.repeated),
            ("failed", self.failed_seeds.len() as u64),
            ("seconds", self.elapsed_s),
            ("simulated seconds", self.simulated_ms / 1000),
        ];
        table(f, "figure", rows.into_iter().chain(self.summary.rows()))?;
        table(f, "event", &self.summary.events)
    }
}
