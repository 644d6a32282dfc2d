//! The tables at the end, and whether the demo passed.

use std::{collections::BTreeSet, fmt, iter};

use anyhow::{Result, ensure};
use oncekey_cli::table::Table;
use oncekey_local::observed::IssuedKey;

use super::{liar::FalseKeys, people::Sent};

pub(super) struct Tally {
    regions: Vec<String>,
    /// The one-time prekeys that were published.
    published: usize,
    times: Table,
    checks: Vec<Check>,
}

struct Check {
    name: String,
    value: String,
    holds: bool,
}

impl Tally {
    pub(super) fn new<'a>(regions: impl Iterator<Item = &'a str>, published: usize) -> Self {
        let regions: Vec<_> = regions.collect();
        let times = Table::new(&[&["time to send a first message"], &regions[..]].concat());
        let regions = regions.into_iter().map(str::to_owned).collect();
        Self { regions, published, times, checks: Vec::new() }
    }

    /// Adds the times of one round.
    pub(super) fn times(&mut self, round: impl Into<String>, sent: &[Sent]) {
        let times = self.regions.iter().map(|region| {
            let message = sent.iter().find(|message| message.region == *region);
            message.map_or_else(String::new, |message| format!("{:5} ms", message.took.as_millis()))
        });
        self.times.row(iter::once(round.into()).chain(times));
    }

    /// Checks that the message which a region sent while it was cut off used no one-time prekeys.
    pub(super) fn cut_off(&mut self, region: &str, keys: &[IssuedKey]) {
        let value = if keys.is_empty() { "sent" } else { "took a key" };
        self.check(&format!("first message from {region} during the cut"), value, keys.is_empty());
    }

    pub(super) fn handed_out(&mut self, keys: &[IssuedKey]) {
        let twice = keys.len() - keys.iter().collect::<BTreeSet<_>>().len();
        self.all("keys handed out", keys.len(), self.published);
        self.check("keys handed out twice", twice, twice == 0);
    }

    pub(super) fn false_keys(&mut self, outcome: FalseKeys) {
        let are_refused = outcome == FalseKeys::Refused;
        let value = if are_refused { "refused" } else { "accepted" };
        self.check("false keys of a new contact", value, are_refused);
    }

    fn check(&mut self, name: &str, value: impl fmt::Display, holds: bool) {
        self.checks.push(Check { name: name.to_owned(), value: value.to_string(), holds });
    }

    /// Checks that `part` equals `whole`. Zero of zero fails, because it would prove nothing.
    pub(super) fn all(&mut self, name: &str, part: usize, whole: usize) {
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
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use oncekey_types::{DeviceId, OneTimePreKeyId, PreKeyKind};

    use super::*;

    #[test]
    fn a_key_that_was_handed_out_twice_fails_the_demo() {
        let verdict = |ids: [u32; 2]| {
            let keys = ids.map(|id| IssuedKey {
                user: "bob".parse().unwrap(),
                device: DeviceId(1),
                kind: PreKeyKind::X25519,
                id: OneTimePreKeyId(id),
            });
            let mut tally = Tally::new(iter::empty(), 2);
            tally.handed_out(&keys);
            tally.verdict()
        };
        assert!(verdict([1, 2]).is_ok());
        let error = verdict([1, 1]).unwrap_err().to_string();
        assert!(error.ends_with(": keys handed out twice"), "{error}");
    }
}
