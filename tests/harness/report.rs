//! What the reports of all commands have in common.

use std::{
    fmt::{self, Display},
    fs,
    io::{self, Write as _},
    path::Path,
    process::ExitCode,
};

use anyhow::{Context, Result};
use serde::Serialize;

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
pub(crate) enum Verdict {
    Passed,
    Failed,
    /// Nothing was wrong, but too little was done to say so.
    Inconclusive,
    /// This machine lacks something that the command needs.
    NotRun,
}

impl From<Verdict> for ExitCode {
    fn from(verdict: Verdict) -> Self {
        match verdict {
            Verdict::Passed => Self::SUCCESS,
            Verdict::Failed => 1.into(),
            Verdict::Inconclusive | Verdict::NotRun => 2.into(),
        }
    }
}

/// How `chaos` or `simulate` has ended. `cargo xtask soak` makes a row of its table from it.
#[derive(Debug, Serialize)]
pub(crate) struct Conclusion {
    pub(crate) verdict: Verdict,
    /// How much was done, in words.
    pub(crate) work: String,
    /// What has failed, or else what was left out.
    pub(crate) remarks: Vec<String>,
    /// One shell command for each failure.
    pub(crate) repeat_commands: Vec<String>,
}

impl Conclusion {
    /// Writes the file of the option `--json`, if it was given.
    pub(crate) fn save(&self, file: Option<&Path>) -> Result<()> {
        let Some(file) = file else { return Ok(()) };
        let json = serde_json::to_vec(self)?;
        fs::write(file, json).with_context(|| format!("cannot write {}", file.display()))
    }
}

/// Quotes `path` for a command that the reader will paste into a shell.
pub(crate) fn shell_word(path: &Path) -> String {
    // Only a NUL cannot be quoted, and no path has one.
    shlex::try_quote(&path.to_string_lossy()).unwrap_or_default().into_owned()
}

/// Writes a line to standard output. If that is closed, nobody wants to know.
pub(crate) fn print(line: &str) {
    let _ = writeln!(io::stdout(), "{line}");
}

/// Writes a table of two columns in Markdown, unless it is empty.
pub(crate) fn table<K: Display, V: Display>(
    f: &mut fmt::Formatter<'_>,
    title: &str,
    rows: impl IntoIterator<Item = (K, V)>,
) -> fmt::Result {
    let mut rows = rows.into_iter().peekable();
    if rows.peek().is_some() {
        writeln!(f, "\n| {title} | |\n|---|---:|")?;
    }
    rows.try_for_each(|(name, value)| writeln!(f, "| {name} | {value} |"))
}
