//! The results as tables in Markdown.

use std::fmt::{self, Write as _};

use super::{
    contacts::Outcome,
    experiment::{Design, Load, Situation},
};

/// A design, and its outcome in each of [`Situation::ALL`].
pub(super) struct Measured {
    pub(super) design: Design,
    pub(super) outcomes: Vec<Outcome>,
}

/// The results replace everything from this heading to the end of the page.
pub(super) const HEADING: &str = "## Results";
pub(super) const BUILD: &str = if cfg!(debug_assertions) { "debug" } else { "release" };

pub(super) fn markdown(load: &Load, all: &[Measured]) -> Result<String, fmt::Error> {
    let Load { regions, recipients, length, patience, .. } = load;
    let mut text = format!(
        "{HEADING}\n\n`oncekey-bench designs` wrote this section, with a {BUILD} build on {} cores.\n\
         Round trips: {regions}.\n\
         Each row has {} first contacts in {} s, a third from each region, to {recipients} recipients.\n\
         A message counts as waiting after {} s. The times are p50 / p99 in ms of `send`, for the other messages.\n",
        std::thread::available_parallelism().map_or(1, usize::from),
        load.contacts(),
        length.as_secs(),
        patience.as_secs_f64(),
    );
    let counts = [
        "read at once",
        "read at once, no one-time prekey",
        "read after a resend",
        "unreadable",
        "waiting",
        "keys twice",
    ];
    let columns: Vec<_> = regions.names().chain(counts).collect();
    for (position, situation) in Situation::ALL.into_iter().enumerate() {
        writeln!(text, "\n| {} | {} |", situation.name(), columns.join(" | "))?;
        writeln!(text, "|---|{}", "--:|".repeat(columns.len()))?;
        for Measured { design, outcomes } in all {
            let outcome = &outcomes[position];
            let times = regions.names().map(|region| times(outcome, region));
            let Outcome { with_key, without_key, resent, unreadable, waiting, twice, .. } = outcome;
            let counts =
                [with_key, without_key, resent, unreadable, waiting, twice].map(usize::to_string);
            let cells: Vec<_> = times.chain(counts).collect();
            writeln!(text, "| {} | {} |", design.name(), cells.join(" | "))?;
        }
    }
    Ok(text)
}

/// p50 and p99 in milliseconds.
pub(super) fn times(outcome: &Outcome, region: &str) -> String {
    match [50, 99].map(|percent| outcome.percentile(region, percent)) {
        [Some(p50), Some(p99)] => {
            let [p50, p99] = [p50, p99].map(|time| time.as_secs_f64() * 1000.0);
            format!("{p50:.0} / {p99:.0}")
        }
        _ => "–".to_owned(),
    }
}
