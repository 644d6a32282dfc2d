//! The result of a benchmark, as text and JSON.

use std::{collections::BTreeMap, fmt};

use oncekey_cli::table::Table;
use oncekey_types::plural;
use serde::Serialize;

use crate::{
    audit::Audit,
    deployment::Publication,
    failover::Failover,
    figures::{Figures, median},
    growth::Growth,
    import::Import,
    resources, sizing,
    usage::to_f64,
    workload::Workload,
};

/// The name of the nodes among the servers.
pub(crate) const ONCEKEY: &str = "oncekey";

#[derive(Clone, Debug, Default, Serialize)]
pub(crate) struct Report {
    pub(crate) command: String,
    pub(crate) version: &'static str,
    pub(crate) cpus: usize,
    pub(crate) debug_build: bool,
    /// Keys and signatures of the post-quantum devices at the end, including those that were published for a run.
    pub(crate) data_mb: u64,
    /// `storage.cache_bytes` of the local nodes.
    pub(crate) cache_bytes: Option<u64>,
    /// Time of a small write with its sync, when all local nodes write at once.
    pub(crate) sync_ms: Option<f64>,
    /// First contacts per second of the workload with a fixed rate.
    pub(crate) rate: u32,
    /// One for each server, first that of the nodes.
    pub(crate) publications: Vec<Publication>,
    pub(crate) steps: Vec<Step>,
    /// For each node, if the command line asks for them.
    pub(crate) resources: Vec<Vec<resources::Sample>>,
    pub(crate) failovers: Vec<Failover>,
    pub(crate) import: Option<Import>,
    pub(crate) growth: Option<Growth>,
    pub(crate) audits: BTreeMap<String, Audit>,
}

/// One server under one workload, with one number of clients.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct Step {
    pub(crate) server: String,
    pub(crate) workload: Workload,
    pub(crate) clients: u16,
    pub(crate) median: Figures,
    pub(crate) runs: Vec<Figures>,
    /// Median ratio of the throughput of Oncekey to that of this server, in runs that followed each other.
    pub(crate) oncekey_ratio: Option<f64>,
}

/// The median over pairs of runs, because the speed of a machine changes with time.
pub(crate) fn throughput_ratio(oncekey: &[Figures], other: &[Figures]) -> Option<f64> {
    median(oncekey.iter().zip(other).map(|(oncekey, other)| oncekey.per_second / other.per_second))
}

impl Report {
    /// The step of `server` with the most clients.
    pub(crate) fn step(&self, server: &str, workload: Workload) -> Option<&Step> {
        let steps =
            self.steps.iter().filter(|step| step.server == server && step.workload == workload);
        steps.max_by_key(|step| step.clients)
    }

    /// One sentence about the machine and the data.
    pub(crate) fn conditions(&self) -> String {
        let build = if self.debug_build {
            "A debug build, whose figures mean nothing,"
        } else {
            "A release build"
        };
        let mut text =
            format!("{build} on {}; {} MB of keys", plural(self.cpus, "core"), self.data_mb);
        if let Some((cache_bytes, sync_ms)) = self.cache_bytes.zip(self.sync_ms) {
            let cache_mb = cache_bytes / 1_000_000;
            text += &format!(
                ", {cache_mb} MB of cache on each node; TLS and tokens; a sync takes {sync_ms:.2} ms"
            );
        }
        text + "."
    }

    fn publication_table(&self) -> String {
        let mut table = Table::new(&[
            "server",
            "devices",
            "per second",
            "CPU ms",
            "busiest node ms",
            "client CPU ms",
            "write amp.",
            "disk kB",
            "peak memory MB",
        ]);
        for publication in &self.publications {
            let cost = publication.cost;
            table.row([
                publication.server.clone(),
                publication.devices.to_string(),
                cell(publication.per_second, 0),
                cell(cost.map(|cost| cost.cpu_us / 1e3), 1),
                cell(cost.map(|cost| cost.busiest_cpu_us / 1e3), 1),
                cell(publication.client_cpu_us.map(|cpu_us| cpu_us / 1e3), 1),
                cell(cost.and_then(|cost| cost.write_amplification), 1),
                cell(publication.disk_bytes_per_device.map(|bytes| bytes / 1e3), 0),
                cell(publication.peak_memory_bytes.map(|bytes| to_f64(bytes) / 1e6), 0),
            ]);
        }
        format!("Publishing a post-quantum device\n\n{table}")
    }

    fn workload_table(&self, workload: Workload) -> Option<String> {
        let steps = Vec::from_iter(self.steps.iter().filter(|step| step.workload == workload));
        let head = steps.first()?.cells().into_iter().map(|(name, _)| name);
        let mut table = Table::new(&Vec::from_iter(head));
        for step in steps {
            table.row(step.cells().into_iter().map(|(_, cell)| cell));
        }
        let title = match workload {
            Workload::SteadyState => {
                "Steady state: first contacts, with the refills that they cause".to_owned()
            }
            Workload::FixedRate => format!("The same at a fixed rate of {} a second", self.rate),
            Workload::Fetches => "Fetches alone, of one X25519 prekey each".to_owned(),
        };
        Some(format!("{title}\n\n{table}"))
    }

    fn failover_line(&self) -> Option<String> {
        let gap = median(self.failovers.iter().map(|failover| failover.gap_ms))?;
        let worst = median(self.failovers.iter().map(|failover| failover.worst_client_gap_ms))?;
        Some(format!(
            "After a leader was killed ({}, median): {gap:.0} ms without a response; the longest wait of a client \
             was {worst:.0} ms.",
            plural(self.failovers.len(), "time")
        ))
    }

    fn shortage_line(&self) -> Option<String> {
        let experiments = [
            self.failovers.iter().any(|failover| failover.ran_out_of_keys).then_some("a failover"),
            self.import.filter(|import| import.ran_out_of_keys).map(|_| "the import"),
            self.growth.as_ref().filter(|growth| growth.ran_out_of_keys).map(|_| "the growth"),
        ];
        let names = Vec::from_iter(experiments.into_iter().flatten()).join(" and ");
        (!names.is_empty()).then(|| {
            format!(
                "The keys ran out during {names}, so these figures are not valid. Raise --data-mb."
            )
        })
    }

    fn sizing_table(&self) -> Option<String> {
        let contact = self.step(ONCEKEY, Workload::SteadyState)?.median.cost?;
        sizing::table(self.publications.first()?, contact)
    }

    fn audit_table(&self) -> String {
        let names = Audit::default().violations().map(|(name, _)| name);
        let mut table = Table::new(&[&["server", "retries", "delivered"][..], &names].concat());
        for (server, audit) in &self.audits {
            let violations = audit.violations().map(|(_, count)| count);
            let counts = [audit.retries, audit.delivered].into_iter().chain(violations);
            table.row([server.clone()].into_iter().chain(counts.map(|count| count.to_string())));
        }
        format!(
            "Audit of the one-time prekeys, up to the last that was fetched from each pool\n\n{table}"
        )
    }
}

impl Step {
    /// The row of a table, each cell with the name of its column.
    fn cells(&self) -> Vec<(&'static str, String)> {
        let Figures { per_second, fetch, upload, cost, client_cpu_us } = self.median;
        let rates = || self.runs.iter().map(|run| run.per_second);
        let (slowest, fastest) = (rates().fold(f64::MAX, f64::min), rates().fold(0.0, f64::max));
        let mut cells = vec![
            ("server", self.server.clone()),
            ("clients", self.clients.to_string()),
            ("per second", cell(per_second, 0)),
        ];
        if self.workload != Workload::FixedRate {
            cells.push(("min..max", format!("{slowest:.0}..{fastest:.0}")));
            cells.push(("Oncekey / server", cell(self.oncekey_ratio, 2)));
        }
        cells.extend([
            ("fetch p50 ms", cell(fetch.p50_ms, 1)),
            ("p99", cell(fetch.p99_ms, 1)),
            ("max", cell(fetch.max_ms, 0)),
        ]);
        if self.workload != Workload::Fetches {
            cells.extend([
                ("upload p50 ms", cell(upload.map(|upload| upload.p50_ms), 1)),
                ("p99", cell(upload.map(|upload| upload.p99_ms), 1)),
                ("write amp.", cell(cost.and_then(|cost| cost.write_amplification), 1)),
            ]);
        }
        cells.extend([
            ("CPU µs", cell(cost.map(|cost| cost.cpu_us), 0)),
            ("busiest node µs", cell(cost.map(|cost| cost.busiest_cpu_us), 0)),
            ("client CPU µs", cell(client_cpu_us, 0)),
        ]);
        cells
    }
}

fn cell(value: impl Into<Option<f64>>, digits: usize) -> String {
    value.into().map_or_else(|| "-".to_owned(), |value| format!("{value:.digits$}"))
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let sections = [
            Some(self.conditions()),
            Some(self.publication_table()),
            self.workload_table(Workload::SteadyState),
            self.workload_table(Workload::FixedRate),
            self.workload_table(Workload::Fetches),
            self.failover_line(),
            self.import.as_ref().map(Import::to_string),
            self.growth.as_ref().map(Growth::to_string),
            self.shortage_line(),
            self.sizing_table(),
            Some(self.audit_table()),
        ];
        sections.into_iter().flatten().try_for_each(|section| write!(f, "\n{section}\n"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_ratio_is_the_median_over_pairs_of_runs() {
        let run = |per_second| Figures { per_second, ..Figures::default() };
        let ratio = throughput_ratio(&[10.0, 30.0, 20.0].map(run), &[20.0, 40.0, 25.0].map(run));
        assert_eq!(ratio, Some(0.75), "the ratio of the medians is 0.8");
    }
}
