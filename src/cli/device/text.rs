//! How `oncekey device` prints.

use std::{
    fmt::Display,
    io::{self, Write as _},
};

use anyhow::{Context, Result};
pub(super) use oncekey_api::diagnosis::age;
use oncekey_client::Verification;
use oncekey_types::escape_output;
use serde_json::{Value, json};

/// Prints the result of a command, as text or JSON.
#[derive(Clone, Copy)]
pub(super) struct Output {
    pub(super) json: bool,
}

impl Output {
    /// Prints a result. Fails if it cannot be written, even if the cause is a closed pipe, so that
    /// a message is never erased without having been shown.
    pub(super) fn show(self, text: impl Display, json: &Value) -> Result<()> {
        let text: &dyn Display = if self.json { json } else { &text };
        let mut out = io::stdout().lock();
        let text = text.to_string();
        writeln!(out, "{}", escape_output(&text))
            .and_then(|()| out.flush())
            .context("standard output")
    }

    /// Reports the success of a command that has no result. In JSON, that is an empty object.
    pub(super) fn done(self, text: impl Display) -> Result<()> {
        self.show(text, &json!({}))
    }

    /// Shows a line for each row, or `{name: [row…]}`.
    pub(super) fn list(
        self,
        name: &str,
        rows: impl Iterator<Item = (String, Value)>,
    ) -> Result<()> {
        let (lines, rows): (Vec<_>, Vec<_>) = rows.unzip();
        let text = if lines.is_empty() { format!("no {name}") } else { lines.join("\n") };
        self.show(text, &json!({ name: rows }))
    }
}

/// How a command prints a code that people pass to each other.
#[derive(Clone, Copy, Debug)]
pub(super) enum CodeFormat {
    Text,
    TextAndQr,
}

pub(super) fn level(verification: Verification) -> &'static str {
    match verification {
        Verification::TrustedOnFirstUse => "trusted on first use",
        Verification::Logged => "logged",
        Verification::Verified => "verified",
    }
}
