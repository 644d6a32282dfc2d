//! Checks a history, one file for each invariant.
//!
//! A checker looks at the history alone. A call without an answer counts as carried out at any time
//! since it was sent, or never, so no cluster is blamed for a lost response. What lacks evidence is
//! reported as not checked, never as correct.

mod account;
mod finding;
mod idempotence;
mod linearizability;
mod replicas;
#[cfg(test)]
mod tests;
mod unique;

use std::{fmt, path::PathBuf, process::ExitCode};

use anyhow::{Result, ensure};

use crate::{
    history::{History, Summary, record::SHORT_RETRY_WINDOW},
    report::print,
};
use finding::KEPT_MAX;
pub use finding::{Finding, Invariant};

const HELP: &str = "\
docs/internals/histories.md describes the format of a history. A call without an answer counts as carried out at any time, or
never: no invariant is called violated for what a lost response may explain. What lacks evidence is reported as not
checked.";

#[derive(Debug, clap::Args)]
#[command(after_long_help = HELP)]
pub struct Options {
    /// A file of JSON lines.
    history: PathBuf,

    /// Fail unless these were checked completely.
    #[arg(long, value_name = "INVARIANTS", value_delimiter = ',')]
    require: Vec<Invariant>,

    /// Fail when fewer fetches were answered.
    #[arg(long, value_name = "N", default_value_t = 1)]
    min_fetches: u64,
}

#[derive(Clone, Debug)]
pub struct Report {
    /// What recorded the history.
    pub source: String,
    /// Repeats the run, if anything does.
    pub seed: Option<u64>,
    /// Bytes of an incomplete last line, which was ignored.
    pub torn_bytes: Option<usize>,
    pub summary: Summary,
    pub findings: Vec<Finding>,
}

impl std::error::Error for Report {}

/// The command `check`.
pub fn run(options: &Options) -> Result<ExitCode> {
    let report = check(&History::open(&options.history)?);
    print(&report.to_string());
    if report.violated() > 0 {
        return Ok(1.into());
    }
    let (answered, least) = (report.summary.fetches_answered, options.min_fetches);
    ensure!(answered >= least, "{answered} fetches were answered, fewer than {least}");
    report.require(&options.require)?;
    Ok(ExitCode::SUCCESS)
}

pub fn check(history: &History) -> Report {
    let mut findings = vec![unique::check(history), replicas::check(history)];
    if history.events.iter().all(|event| event.kind != SHORT_RETRY_WINDOW) {
        findings.insert(1, idempotence::check(history));
        findings.push(linearizability::check(history));
    }

    Report {
        source: history.begin.source.clone(),
        seed: history.begin.seed,
        torn_bytes: history.torn_bytes,
        summary: history.summary(),
        findings,
    }
}

impl Report {
    pub fn violated(&self) -> u64 {
        self.findings.iter().map(|finding| finding.violated).sum()
    }

    /// Fails, with this report, when an invariant is violated, and when one of `required` was not
    /// checked completely.
    pub fn require(self, required: &[Invariant]) -> Result<Self> {
        if self.violated() > 0 {
            return Err(self.into());
        }
        for invariant in required {
            let finding = self.findings.iter().find(|finding| finding.invariant == *invariant);
            let is_complete = finding.is_some_and(Finding::is_complete);
            ensure!(is_complete, "{invariant} was not checked completely\n{self}");
        }
        Ok(self)
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "history of {}", self.source)?;
        if let Some(seed) = self.seed {
            write!(f, ", seed {seed}")?;
        }
        writeln!(f, "\n{}", self.summary)?;
        if let Some(bytes) = self.torn_bytes {
            writeln!(f, "the last line is incomplete; its {bytes} bytes are ignored")?;
        }
        self.findings.iter().try_for_each(|finding| write!(f, "{finding}"))
    }
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { invariant, checked, violated, violations, not_checked } = self;
        match (violated, checked) {
            (0, 0) => writeln!(f, "{invariant:<16} not checked")?,
            (0, _) => writeln!(f, "{invariant:<16} ok, {checked} checked")?,
            _ => writeln!(f, "{invariant:<16} VIOLATED {violated} times, {checked} checked")?,
        }
        violations.iter().try_for_each(|message| writeln!(f, "    {message}"))?;
        if *violated > KEPT_MAX as u64 {
            writeln!(f, "    … and {} more", violated - KEPT_MAX as u64)?;
        }
        not_checked.iter().try_for_each(|why| writeln!(f, "    not checked: {why}"))
    }
}
