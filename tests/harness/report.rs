//! What the reports of all commands have in common.

use std::{
    fmt::{self, Display},
    io::{self, Write as _},
    process::ExitCode,
};

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Verdict {
    Good,
    Bad,
    /// Nothing was wrong, but too little was done to say so.
    Inconclusive,
}

impl From<Verdict> for ExitCode {
    fn from(verdict: Verdict) -> Self {
        match verdict {
            Verdict::Good => Self::SUCCESS,
            Verdict::Bad => 1.into(),
            Verdict::Inconclusive => 2.into(),
        }
    }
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
