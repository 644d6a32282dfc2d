//! The table with which a soak ends. It is Markdown, for the message of a release's tag.

use std::{
    thread,
    time::{Duration, Instant},
};

use anyhow::{Result, ensure};
use serde::Deserialize;

use crate::{
    not_run::NotRun,
    shell::{Run as _, command},
};

#[derive(Clone, Copy, PartialEq, Eq, Debug, Deserialize)]
pub(super) enum Verdict {
    Passed,
    Failed,
    /// Nothing was wrong, but the search did too little, such as never injecting some kind of
    /// fault.
    Inconclusive,
    /// This machine lacks something that the search needs.
    NotRun,
}

/// The result of one search. The harness writes the same type as JSON; to import it, every task
/// would have to build the client library first.
#[derive(Deserialize)]
pub(super) struct Conclusion {
    pub(super) verdict: Verdict,
    /// How much was done, in words.
    pub(super) work: String,
    /// What has failed, or else what was left out.
    pub(super) remarks: Vec<String>,
    /// One shell command for each failure.
    pub(super) repeat_commands: Vec<String>,
}

impl Conclusion {
    pub(super) fn without_work(verdict: Verdict, reason: String) -> Self {
        Self { verdict, work: "–".to_owned(), remarks: vec![reason], repeat_commands: Vec::new() }
    }

    fn result(&self) -> String {
        let remarks = self.remarks.join("; ").replace(['|', '\n'], " ");
        match self.verdict {
            Verdict::Passed if remarks.is_empty() => "no violation".to_owned(),
            Verdict::Passed => format!("no violation; {remarks}"),
            Verdict::Inconclusive => format!("no violation, but **inconclusive**: {remarks}"),
            Verdict::Failed => format!("**failed**: {remarks}"),
            Verdict::NotRun => format!("**not run**: {remarks}"),
        }
    }
}

pub(super) struct Report {
    heading: String,
    entries: Vec<Entry>,
}

struct Entry {
    search: String,
    elapsed: Duration,
    conclusion: Conclusion,
}

impl Report {
    /// Call this before the build, because the developer may go on editing and committing while the
    /// soak runs.
    pub(super) fn new(first_seed: u64) -> Self {
        let commit = commit().unwrap_or_else(|_| "unknown".to_owned());
        let cores = thread::available_parallelism().map_or(1, usize::from);
        let heading = format!("Commit {commit}, first seed {first_seed}, {cores} cores");
        println!("{heading}");
        Self { heading, entries: Vec::new() }
    }

    /// Runs a search. An error counts as a failure, and does not keep the other searches from
    /// running.
    pub(super) fn add(&mut self, search: &str, run: impl FnOnce() -> Result<Conclusion>) {
        println!("\n-- {search}");
        let began = Instant::now();
        let conclusion = run().unwrap_or_else(|error| {
            Conclusion::without_work(Verdict::Failed, format!("{error:#}"))
        });
        // An interrupted soak prints no table.
        println!("-- {search}: {}", conclusion.result());
        self.entries.push(Entry {
            search: search.to_owned(),
            elapsed: began.elapsed(),
            conclusion,
        });
    }

    /// Prints the table. Fails if a search has failed, or if none could run.
    pub(super) fn finish(self) -> Result<NotRun> {
        println!("\n{}:\n\n| search | minutes | work | result |\n|---|--:|---|---|", self.heading);
        let mut failed = Vec::new();
        let mut not_run = Vec::new();
        for Entry { search, elapsed, conclusion } in &self.entries {
            let minutes = elapsed.as_secs_f64() / 60.0;
            println!("| {search} | {minutes:.1} | {} | {} |", conclusion.work, conclusion.result());
            if conclusion.verdict == Verdict::Failed {
                failed.push(search.as_str());
            } else if conclusion.verdict != Verdict::Passed || !conclusion.remarks.is_empty() {
                let part = if conclusion.verdict == Verdict::NotRun { "" } else { "part of " };
                not_run.push(format!("{part}{search} ({})", conclusion.remarks.join("; ")));
            }
        }
        for repeat in self.entries.iter().flat_map(|entry| &entry.conclusion.repeat_commands) {
            println!("\nrepeat a failure: {repeat}");
        }
        ensure!(failed.is_empty(), "{} failed", failed.join(" and "));
        let has_run = self.entries.iter().any(|entry| entry.conclusion.verdict != Verdict::NotRun);
        ensure!(has_run, "this machine cannot run {}", not_run.join(" or "));
        Ok(not_run)
    }
}

fn commit() -> Result<String> {
    let hash = command("git rev-parse --short HEAD").read()?;
    let is_clean = command("git status --porcelain").read()?.is_empty();
    Ok(format!("`{hash}`{}", if is_clean { "" } else { " with uncommitted changes" }))
}

#[cfg(test)]
mod tests {
    use anyhow::anyhow;

    use super::*;

    fn finish(results: impl IntoIterator<Item = Result<Verdict>>) -> Result<NotRun> {
        let mut report = Report { heading: String::new(), entries: Vec::new() };
        for result in results {
            report.add("chaos", || Ok(Conclusion::without_work(result?, "why".to_owned())));
        }
        report.finish()
    }

    #[test]
    fn a_soak_passes_only_if_something_ran_and_nothing_failed() {
        let not_run = finish([Ok(Verdict::NotRun), Ok(Verdict::Inconclusive)]).unwrap();
        assert_eq!(not_run, ["chaos (why)", "part of chaos (why)"]);
        assert!(finish([Ok(Verdict::NotRun)]).is_err());
        assert!(finish([Ok(Verdict::Failed), Ok(Verdict::Passed)]).is_err());
        assert!(finish([Err(anyhow!("killed")), Ok(Verdict::Passed)]).is_err());
    }
}
