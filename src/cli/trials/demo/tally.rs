//! The tables at the end, and whether the demo held.

use std::{collections::BTreeSet, fmt, iter};

use anyhow::{Result, ensure};
use oncekey_api::bundle::OneTimePreKeyStatus;
use oncekey_cli::table::Table;

use super::people::{Fetch, Key};

/// Failures shown below the tables.
const FAILURES_SHOWN: usize = 5;

pub(super) struct Tally {
    regions: Vec<String>,
    /// The one-time prekeys that were published.
    published: usize,
    times: Table,
    checks: Vec<Check>,
    failures: Vec<String>,
}

struct Check {
    name: String,
    value: String,
    holds: bool,
}

/// What became of the first messages.
#[derive(Default)]
pub(super) struct Messages {
    sent: usize,
    failures: Vec<String>,
}

impl Messages {
    pub(super) fn count(&mut self, outcome: Result<()>) {
        self.sent += 1;
        self.failures.extend(outcome.err().map(|error| format!("{error:#}")));
    }
}

impl Tally {
    pub(super) fn new<'a>(regions: impl Iterator<Item = &'a str>, published: usize) -> Self {
        let regions: Vec<_> = regions.collect();
        let times = Table::new(&[&["median time of a fetch"], &regions[..]].concat());
        let regions = regions.into_iter().map(str::to_owned).collect();
        Self { regions, published, times, checks: Vec::new(), failures: Vec::new() }
    }

    /// Adds the times of one round.
    pub(super) fn times(&mut self, round: impl Into<String>, fetches: &[Fetch]) {
        let medians = self.regions.iter().map(|region| {
            let own = fetches.iter().filter(|fetch| fetch.alice.region == *region);
            let mut times: Vec<_> = own.map(|fetch| fetch.took).collect();
            times.sort_unstable();
            let median = times.get(times.len() / 2).copied().unwrap_or_default();
            format!("{:5} ms", median.as_millis())
        });
        self.times.row(iter::once(round.into()).chain(medians));
    }

    /// Checks the `fetches` of a region that was cut off. It must serve bundles, and must not hand out keys.
    pub(super) fn cut_off(&mut self, region: &str, fetches: &[Fetch]) {
        let served = fetches.iter().filter(|it| it.all_are(OneTimePreKeyStatus::Unavailable));
        let name = format!("fetches served in {region} during the cut");
        self.all(&name, served.count(), fetches.len());
    }

    /// Checks the keys of all `fetches`, of which `same` got their keys again when they were repeated.
    pub(super) fn keys(&mut self, fetches: &[Fetch], same: usize, is_exhausted: bool) {
        self.handed_out(&fetches.iter().flat_map(|fetch| &fetch.keys).collect::<Vec<_>>());
        let repeated = fetches.iter().filter(|fetch| !fetch.keys.is_empty()).count();
        self.all("fetches repeated elsewhere, same keys", same, repeated);
        let value = if is_exhausted { "exhausted" } else { "not exhausted" };
        self.check("fetch after the last key", value, is_exhausted);
    }

    fn handed_out(&mut self, keys: &[&Key]) {
        let twice = keys.len() - keys.iter().collect::<BTreeSet<_>>().len();
        self.all("keys handed out", keys.len(), self.published);
        self.check("keys handed out twice", twice, twice == 0);
    }

    pub(super) fn messages(&mut self, Messages { sent, failures }: Messages) {
        self.all("handshakes agreed, messages decrypted", sent - failures.len(), sent);
        self.failures.extend(failures.into_iter().take(FAILURES_SHOWN));
    }

    pub(super) fn false_keys(&mut self, are_refused: bool) {
        let value = if are_refused { "refused" } else { "accepted" };
        self.check("false keys of a new contact", value, are_refused);
    }

    fn check(&mut self, name: &str, value: impl fmt::Display, holds: bool) {
        self.checks.push(Check { name: name.to_owned(), value: value.to_string(), holds });
    }

    /// `part` of `whole`, which must be all of it. Nothing of nothing would show nothing.
    fn all(&mut self, name: &str, part: usize, whole: usize) {
        self.check(name, format_args!("{part} of {whole}"), part == whole && whole > 0);
    }

    /// Fails unless every check holds.
    pub(super) fn verdict(&self) -> Result<()> {
        let broken = self.checks.iter().filter(|check| !check.holds);
        let broken: Vec<_> = broken.map(|check| check.name.as_str()).collect();
        ensure!(broken.is_empty(), "the demo failed: {}", broken.join("; "));
        Ok(())
    }
}

impl fmt::Display for Tally {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "\n{}", self.times)?;
        for Check { name, value, holds } in &self.checks {
            write!(f, "\n{name:39}{value:>13}{}", if *holds { "" } else { "  <- wrong" })?;
        }
        self.failures.iter().try_for_each(|failure| write!(f, "\n{failure}"))
    }
}

#[cfg(test)]
mod tests {
    use oncekey_types::{DeviceId, OneTimePreKeyId};

    use super::*;

    #[test]
    fn a_key_that_was_handed_out_twice_fails_the_demo() {
        let verdict = |ids: [u32; 2]| {
            let keys = ids.map(|id| ("bob".parse().unwrap(), DeviceId(1), OneTimePreKeyId(id)));
            let mut tally = Tally::new(iter::empty(), 2);
            tally.handed_out(&keys.each_ref());
            tally.verdict()
        };
        assert!(verdict([1, 2]).is_ok());
        let error = verdict([1, 1]).unwrap_err().to_string();
        assert!(error.ends_with(": keys handed out twice"), "{error}");
    }
}
