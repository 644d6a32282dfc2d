//! The result of a benchmark, as text and JSON.

use std::fmt;

use anyhow::{Result, ensure};
use oncekey_cli::table::Table;
use oncekey_types::plural;
use serde::Serialize;

use crate::{
    failover::Failover,
    growth::Growth,
    load::{Figures, median},
    population::Audit,
};

#[derive(Clone, Debug, Serialize)]
pub(crate) struct Report {
    pub(crate) command: String,
    pub(crate) version: &'static str,
    pub(crate) cpus: usize,
    pub(crate) debug_build: bool,
    /// Time of a small write with its sync, when all local nodes write at once.
    pub(crate) sync_ms: Option<f64>,
    pub(crate) stored: Vec<Stored>,
    pub(crate) steps: Vec<Step>,
    pub(crate) failovers: Vec<Failover>,
    pub(crate) growth: Option<Growth>,
    pub(crate) audit: Audit,
}

/// What the nodes hold before measurements.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct Stored {
    pub(crate) keys: u64,
    pub(crate) users: usize,
    /// How long it took to publish those that were missing.
    pub(crate) published_s: f64,
    /// CPU time of all local nodes meanwhile.
    pub(crate) server_cpu_s: Option<f64>,
    /// Size of the state on the disk of a local node, on average. None with few keys.
    pub(crate) state_bytes_per_key: Option<f64>,
    pub(crate) peak_memory_bytes: Option<u64>,
}

/// One server under the load of one number of clients.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct Step {
    pub(crate) server: String,
    pub(crate) clients: u16,
    /// Keys that the nodes held before the first run.
    pub(crate) stored: u64,
    pub(crate) median: Figures,
    pub(crate) runs: Vec<Figures>,
    /// Median ratio of the keys per second of Oncekey to those of this server, measured just before.
    pub(crate) oncekey_over_it: Option<f64>,
}

impl Step {
    /// `oncekey` has the runs of the nodes, when this is another server.
    pub(crate) fn new(
        server: String,
        (clients, stored): (u16, u64),
        runs: Vec<Figures>,
        oncekey: Option<&[Figures]>,
    ) -> Self {
        let ratios = oncekey.map(|oncekey| {
            oncekey.iter().zip(&runs).map(|(oncekey, other)| oncekey.per_second / other.per_second)
        });
        let oncekey_over_it = ratios.and_then(median);
        Self { server, clients, stored, median: Figures::median(&runs), runs, oncekey_over_it }
    }
}

impl Audit {
    /// What was counted, and whether it must be zero.
    fn rows(&self) -> [(&'static str, bool, u64); 8] {
        [
            ("keys delivered", false, self.delivered),
            ("retries", false, self.retries),
            ("keys delivered twice", true, self.delivered_twice),
            ("keys delivered but never published", true, self.never_published),
            ("keys used up but not delivered", true, self.undelivered),
            ("fetches never answered", true, self.unanswered),
            ("fetches without a key although there was one", true, self.without_key),
            ("fetches refused", true, self.refused),
        ]
    }

    /// Fails when a guarantee was broken.
    pub(crate) fn verdict(&self) -> Result<()> {
        for (name, must_be_zero, count) in self.rows() {
            ensure!(!must_be_zero || count == 0, "{name}: {count}");
        }
        Ok(())
    }
}

impl fmt::Display for Stored {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { keys, users, published_s, .. } = self;
        let users = plural(users, "user");
        write!(f, "{keys} one-time prekeys of {users} are stored, after {published_s:.1} s")?;
        if let Some(cpu_s) = self.server_cpu_s {
            write!(f, ", {cpu_s:.1} s of CPU time on all nodes")?;
        }
        if let Some(bytes) = self.state_bytes_per_key {
            write!(f, "; {bytes:.0} bytes each on the disk of a node")?;
        }
        if let Some(bytes) = self.peak_memory_bytes {
            write!(f, "; a node has used up to {} MiB of memory", bytes >> 20)?;
        }
        Ok(())
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.debug_build {
            writeln!(f, "\nThis is a debug build; the figures mean nothing.")?;
        }
        let head = ["server", "clients", "stored", "keys/s", "min..max", "p50 ms", "p99 ms"];
        let more = [
            "p99.9 ms",
            "server CPU µs/key",
            "busiest µs/key",
            "client CPU µs/key",
            "Oncekey / server",
        ];
        let mut table = Table::new(&[&head[..], &more].concat());
        let optional = |value: Option<f64>, digits: usize| {
            value.map_or_else(|| "-".to_owned(), |value| format!("{value:.digits$}"))
        };
        for step in &self.steps {
            let Figures { per_second, p50_ms, p99_ms, p999_ms, .. } = step.median;
            let rates = || step.runs.iter().map(|run| run.per_second);
            let slowest = rates().min_by(f64::total_cmp).unwrap_or_default();
            let fastest = rates().max_by(f64::total_cmp).unwrap_or_default();
            table.row([
                step.server.clone(),
                step.clients.to_string(),
                step.stored.to_string(),
                format!("{per_second:.0}"),
                format!("{slowest:.0}..{fastest:.0}"),
                format!("{p50_ms:.2}"),
                format!("{p99_ms:.2}"),
                format!("{p999_ms:.2}"),
                optional(step.median.server_cpu_ms_per_key.map(|ms| ms * 1e3), 0),
                optional(step.median.busiest_cpu_ms_per_key.map(|ms| ms * 1e3), 0),
                optional(step.median.client_cpu_ms_per_key.map(|ms| ms * 1e3), 0),
                optional(step.oncekey_over_it, 2),
            ]);
        }
        writeln!(f, "\n{table}")?;
        if let Some(sync_ms) = self.sync_ms {
            writeln!(
                f,
                "\na small write with its sync takes {sync_ms:.2} ms when all nodes write to this disk at once"
            )?;
        }
        let failovers = || self.failovers.iter();
        if let (Some(gap), Some(worst)) = (
            median(failovers().map(|failover| failover.gap_ms)),
            median(failovers().map(|failover| failover.worst_client_gap_ms)),
        ) {
            let kills = plural(self.failovers.len(), "time");
            writeln!(
                f,
                "\nafter a leader was killed ({kills}, median): {gap:.0} ms without a response, \
                 {worst:.0} ms for the unluckiest client"
            )?;
        }
        if let Some(growth) = &self.growth {
            writeln!(f, "\n{growth}")?;
        }
        let mut audit = Table::new(&["", "must be", "is"]);
        for (name, must_be_zero, count) in self.audit.rows() {
            let must_be = if must_be_zero { "0" } else { "" };
            audit.row([name.to_owned(), must_be.to_owned(), count.to_string()]);
        }
        write!(f, "\n{audit}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_ratio_is_the_median_over_pairs_of_runs() {
        let run = |per_second| Figures {
            per_second,
            p50_ms: 1.0,
            p99_ms: 1.0,
            p999_ms: 1.0,
            server_cpu_ms_per_key: None,
            busiest_cpu_ms_per_key: None,
            client_cpu_ms_per_key: None,
        };
        let oncekey = [10.0, 30.0, 20.0].map(run);
        let other = [20.0, 40.0, 25.0].map(run).to_vec();
        let step = Step::new("other".into(), (1, 0), other, Some(&oncekey));
        assert_eq!(step.oncekey_over_it, Some(0.75), "the ratio of the medians is 0.8");
        assert_eq!(step.median.per_second, 25.0);
    }

    #[test]
    fn every_broken_guarantee_fails_the_benchmark() {
        assert!(Audit { delivered: 1, retries: 1, ..Audit::default() }.verdict().is_ok());
        for broken in [
            Audit { delivered_twice: 1, ..Audit::default() },
            Audit { never_published: 1, ..Audit::default() },
            Audit { undelivered: 1, ..Audit::default() },
            Audit { unanswered: 1, ..Audit::default() },
            Audit { without_key: 1, ..Audit::default() },
            Audit { refused: 1, ..Audit::default() },
        ] {
            assert!(broken.verdict().is_err(), "{broken:?}");
        }
    }
}
