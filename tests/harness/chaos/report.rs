//! What a run did and found.

use std::{
    collections::BTreeMap,
    fmt,
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use anyhow::Result;
use oncekey_local::UnexpectedExit;

use super::{Options, fault::Fault};
use crate::{
    HISTORY, check,
    conversations::Violation,
    history::{
        History, Summary,
        record::{
            BACKEND_STEP, CONVERSATION_FINISHED, MESSAGE_DEFERRED, MESSAGE_SENT, MESSAGE_SHOWN,
        },
    },
    report::{Conclusion, Verdict, table},
};

/// A run in which fewer fetches get a one-time prekey for each second of faults is inconclusive.
const KEYS_PER_S_MIN: u64 = 10;
/// A run is inconclusive if more than one round in so many is void.
const VOID_PART: usize = 4;
/// A stall of the machine that explains a timeout.
const STALL_MIN: Duration = Duration::from_secs(5);

/// A round in which nothing was wrong.
#[derive(Debug)]
pub(super) struct Round {
    /// How long faults were injected; zero in a round of power cuts alone.
    pub(super) chaos: Duration,
    /// The faults that were injected, and where nodes died.
    pub(super) faults: Vec<String>,
    pub(super) summary: Summary,
}

/// All rounds of a run.
#[derive(Debug)]
pub(super) struct Report<'a> {
    options: &'a Options,
    /// It has the report, and the history and logs of a failed round.
    pub(super) folder: PathBuf,
    /// The faults that can be injected on this machine.
    pub(super) faults: Vec<Fault>,
    pub(super) began: Instant,
    rounds: usize,
    /// How long faults were injected.
    chaos: Duration,
    /// In rounds that have nothing else.
    power_cuts: usize,
    /// How often each fault was injected.
    injected: BTreeMap<String, u64>,
    summary: Summary,
    /// The round that failed, and why.
    failure: Option<String>,
    /// Rounds that failed while the machine stood still, and how.
    void: Vec<String>,
}

impl<'a> Report<'a> {
    pub(super) fn new(options: &'a Options, folder: PathBuf, has_clocks: bool) -> Self {
        let mut faults = options.faults.clone();
        faults.retain(|fault| has_clocks || *fault != Fault::Clock);
        Self {
            options,
            folder,
            faults,
            began: Instant::now(),
            rounds: 0,
            chaos: Duration::ZERO,
            power_cuts: 0,
            injected: BTreeMap::new(),
            summary: Summary::default(),
            failure: None,
            void: Vec::new(),
        }
    }

    pub(super) fn time_left(&self) -> Duration {
        self.options.duration().saturating_sub(self.began.elapsed())
    }

    pub(super) fn power_cuts_left(&self) -> usize {
        self.options.power_cuts.saturating_sub(self.power_cuts)
    }

    pub(super) fn is_over(&self) -> bool {
        let is_done = self.time_left().is_zero() && self.power_cuts_left() == 0;
        is_done || self.failure.is_some()
    }

    /// Adds round `number`, in which the machine stood still for at most `stall`.
    pub(super) fn add(&mut self, number: usize, result: Result<Round>, stall: Duration) {
        match result {
            Ok(Round { chaos, faults, summary }) => {
                self.rounds += 1;
                self.chaos += chaos;
                if chaos.is_zero() {
                    self.power_cuts += faults.len();
                }
                for fault in faults {
                    *self.injected.entry(fault).or_default() += 1;
                }
                self.summary.add(&summary);
            }
            Err(error) => {
                if is_explained_by_stall(&error, stall) {
                    self.void.push(format!("round {number} after a stall of {stall:?}: {error:#}"));
                } else {
                    self.failure = Some(format!("round {number}: {error:#}"));
                }
            }
        }
    }

    pub(super) fn conclusion(&self) -> Conclusion {
        let work = self.progress();
        if let Some(failure) = &self.failure {
            let headline = failure.lines().next().unwrap_or_default().to_owned();
            let logs = format!("the logs are in {}", self.folder.display());
            let remarks = vec![headline, logs];
            let repeat_commands = vec![self.options.repeat_command()];
            return Conclusion { verdict: Verdict::Failed, work, remarks, repeat_commands };
        }
        let mut remarks = self.gaps();
        let verdict = if remarks.is_empty() { Verdict::Passed } else { Verdict::Inconclusive };
        if !self.void.is_empty() {
            let void = self.void.len();
            remarks.push(format!("{void} rounds timed out while the machine stood still"));
        }
        if self.faults.len() < self.options.faults.len() {
            remarks.push("no clock was moved, because libfaketime is not installed".to_owned());
        }
        Conclusion { verdict, work, remarks, repeat_commands: Vec::new() }
    }

    /// What should have happened, but has not.
    fn gaps(&self) -> Vec<String> {
        let mut reasons = Vec::new();
        if !self.options.duration().is_zero() {
            let is_missing = |fault: &&Fault| !self.injected.contains_key(&fault.to_string());
            let missing = self.faults.iter().filter(is_missing);
            let missing: Vec<_> = missing.map(Fault::to_string).collect();
            if !missing.is_empty() {
                reasons.push(format!("never injected {}", missing.join(", ")));
            }
        }
        let least = KEYS_PER_S_MIN * self.chaos.as_secs().max(1);
        let Summary { fetches_with_key, leaders_killed_in_flight, .. } = self.summary;
        if fetches_with_key < least {
            reasons.push(format!(
                "{fetches_with_key} fetches got a one-time prekey, fewer than {least}"
            ));
        }
        if leaders_killed_in_flight == 0 {
            reasons.push("no leader was killed with fetches in flight".to_owned());
        }
        if self.void.len() * VOID_PART > self.rounds {
            reasons.push("too many rounds timed out".to_owned());
        }
        if self.power_cuts_left() > 0 {
            reasons.push(format!("{} power cuts are missing", self.power_cuts_left()));
        }
        reasons
    }

    pub(super) fn progress(&self) -> String {
        // The table also counts missed faults and the failpoints at which nodes died.
        let counts = self.faults.iter().filter_map(|fault| self.injected.get(&fault.to_string()));
        let faults: u64 = counts.sum();
        format!("{} rounds, {faults} faults, {}", self.rounds, self.summary.in_brief())
    }
}

/// As Markdown.
impl fmt::Display for Report<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Conclusion { verdict, remarks, .. } = self.conclusion();
        writeln!(f, "# Chaos: {verdict:?}\n")?;
        match &self.failure {
            Some(failure) => {
                writeln!(f, "- {failure}\n- repeat it: {}", self.options.repeat_command())?;
            }
            None => remarks.iter().try_for_each(|remark| writeln!(f, "- {remark}"))?,
        }
        self.void.iter().try_for_each(|void| writeln!(f, "- void: {void}"))?;
        let Options { nodes, engine, seed, .. } = self.options;
        writeln!(f, "\n{nodes} nodes with {engine}, seed {seed}, {}", self.progress())?;
        table(f, "figure", self.summary.rows())?;
        let events =
            [MESSAGE_SENT, MESSAGE_DEFERRED, MESSAGE_SHOWN, CONVERSATION_FINISHED, BACKEND_STEP];
        table(f, "event", events.map(|kind| (kind, self.summary.count(kind))))?;
        table(f, "fault", &self.injected)
    }
}

/// Whether `error` can be a timeout that came because the machine stood still for `stall`.
pub(super) fn is_explained_by_stall(error: &anyhow::Error, stall: Duration) -> bool {
    let is_timeout =
        !error.is::<check::Report>() && !error.is::<UnexpectedExit>() && !error.is::<Violation>();
    is_timeout && stall >= STALL_MIN
}

/// Checks the history of a round that failed early: a broken invariant says more than `error`.
pub(super) fn with_violations(dir: &Path, error: anyhow::Error) -> anyhow::Error {
    let history = History::open(&dir.join(HISTORY));
    match history.map(|history| check::check(&history)) {
        Ok(report) if report.violated() > 0 && !error.is::<check::Report>() => {
            anyhow::Error::new(report).context(format!("{error:#}"))
        }
        _ => error,
    }
}
