//! The result of a benchmark, as text and JSON.

use std::{collections::BTreeMap, fmt};

use anyhow::{Context as _, Result};
use clap::ValueEnum as _;
use oncekey_cli::table::Table;
use oncekey_types::plural;
use serde::Serialize;

use crate::{
    args::ONCEKEY,
    audit::Audit,
    counts::{self, Counts},
    deployment::Publication,
    figures::{Figures, Timeline, median},
    growth::Growth,
    idle::Idle,
    import::Import,
    resources,
    rivals::Rival,
    sizing,
    usage::to_f64,
    workload::{Profile, Workload},
};

/// The suffix in the name of a cluster that grows. Its twin without the suffix does not.
pub(crate) const GROWN: &str = "-grown";

#[derive(Clone, Debug, Default, Serialize)]
pub(crate) struct Report {
    pub(crate) command: String,
    pub(crate) version: &'static str,
    pub(crate) cpus: usize,
    pub(crate) debug_build: bool,
    pub(crate) profile: Profile,
    /// Keys and signatures of the devices at the end, including those that were published for a
    /// run.
    pub(crate) data_mb: u64,
    /// `storage.cache_bytes` of the local nodes.
    pub(crate) cache_bytes: Option<u64>,
    /// Time of a small write with its sync, when all local nodes write at once.
    pub(crate) sync_ms: Option<f64>,
    /// First contacts per second of the workload with a fixed rate.
    pub(crate) rate: u32,
    /// The percentage of a core that each node had during the runs.
    pub(crate) cpu_quota: Option<u16>,
    /// One for each server, first that of the nodes.
    pub(crate) publications: Vec<Publication>,
    pub(crate) steps: Vec<Step>,
    /// For each node, if the command line asks for them.
    pub(crate) resources: Vec<Vec<resources::Sample>>,
    pub(crate) idle: BTreeMap<String, Idle>,
    pub(crate) import: Option<Import>,
    pub(crate) growth: Vec<Growth>,
    pub(crate) counts: Vec<Counts>,
    pub(crate) audits: BTreeMap<String, Audit>,
}

/// One server under one workload.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct Step {
    pub(crate) server: String,
    pub(crate) workload: Workload,
    pub(crate) median: Figures,
    pub(crate) runs: Vec<Figures>,
    /// Of the last run.
    pub(crate) timeline: Timeline,
}

/// Divides a `figure` of some runs by that of the `other` runs. It is the median over pairs of
/// runs, because the speed of a machine changes with time.
fn ratio(runs: &[Figures], other: &[Figures], figure: fn(&Figures) -> Option<f64>) -> Option<f64> {
    median(runs.iter().zip(other).filter_map(|(run, other)| Some(figure(run)? / figure(other)?)))
}

impl Report {
    pub(crate) fn step(&self, server: &str, workload: Workload) -> Option<&Step> {
        self.steps.iter().find(|step| step.server == server && step.workload == workload)
    }

    /// Fails if any cluster of Oncekey has broken a guarantee.
    pub(crate) fn verdict(&self) -> Result<()> {
        for (server, audit) in &self.audits {
            let is_rival = Rival::value_variants().iter().any(|rival| rival.name() == *server);
            if !is_rival {
                audit.verdict().with_context(|| server.clone())?;
            }
        }
        Ok(())
    }

    /// One sentence about the machine and the data.
    pub(crate) fn conditions(&self) -> String {
        let build = if self.debug_build {
            "A debug build, whose figures mean nothing,"
        } else {
            "A release build"
        };
        let keys = if self.profile == Profile::Backend { "libsignal's" } else { "the library's" };
        let mut text =
            format!("{build} on {}; {} MB of {keys} keys", plural(self.cpus, "core"), self.data_mb);

        if let Some((cache_bytes, sync_ms)) = self.cache_bytes.zip(self.sync_ms) {
            let cache_mb = cache_bytes / 1_000_000;
            text += &format!(
                ", {cache_mb} MB of cache on each node; TLS; a sync takes {sync_ms:.2} ms"
            );
        }
        if let Some(percent) = self.cpu_quota {
            text += &format!("; {percent} % of a core for each node");
        }
        text + "."
    }

    fn publication_table(&self) -> String {
        let mut table = Table::new(&[
            "server",
            "devices",
            "per second",
            "CPU ms",
            "busiest ms",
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
        format!("Publishing a device\n\n{table}")
    }

    fn workload_table(&self, workload: Workload) -> Option<String> {
        let oncekey = self.step(ONCEKEY, workload)?;
        let head = oncekey.cells(oncekey).into_iter().map(|(name, _)| name);
        let mut table = Table::new(&Vec::from_iter(head));
        for step in self.steps.iter().filter(|step| step.workload == workload) {
            table.row(step.cells(oncekey).into_iter().map(|(_, cell)| cell));
        }

        let title = match workload {
            Workload::SteadyState => "First contacts, with the refills that they cause",
            Workload::FixedRate => &format!("First contacts at {} a second", self.rate),
            Workload::NewConnections => "First contacts with new connections and tokens",
            Workload::Polls => "Hourly syncs of idle devices, with new connections and tokens",
        };
        Some(format!("{title}\n\n{table}"))
    }

    fn idle_table(&self) -> Option<String> {
        let mut table = Table::new(&["server", "wake-ups", "CPU ms"]);
        for (server, idle) in &self.idle {
            table.row([server.clone(), cell(idle.wakeups, 0), cell(idle.cpu_ms, 1)]);
        }
        (!self.idle.is_empty()).then(|| format!("One second of an idle node\n\n{table}"))
    }

    fn gain_line(&self, grown: &str) -> Option<String> {
        // Without a quota, the nodes only divide the same cores differently.
        self.cpu_quota?;

        let before = self.step(grown.strip_suffix(GROWN)?, Workload::SteadyState)?;
        let after = self.step(grown, Workload::SteadyState)?;
        let gain = ratio(&after.runs, &before.runs, |run| Some(run.per_second))?;
        Some(format!("{grown} serves {gain:.2} times as much as {}.", before.server))
    }

    fn shortage_line(&self) -> Option<String> {
        let has_run_out = self.import.is_some_and(|import| import.ran_out_of_keys)
            || self.growth.iter().any(|growth| growth.ran_out_of_keys);
        let line = "The keys ran out, so the figures of the import or the splits are not valid. \
                    Raise --data-mb.";
        has_run_out.then(|| line.to_owned())
    }

    fn sizing_table(&self) -> Option<String> {
        let cost = |workload| self.step(ONCEKEY, workload)?.median.cost;
        let contact = match self.profile {
            Profile::Backend => cost(Workload::FixedRate)?,
            _ => cost(Workload::NewConnections)?,
        };
        sizing::table(self.profile, self.publications.first()?, contact, cost(Workload::Polls))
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
    fn cells(&self, oncekey: &Self) -> Vec<(&'static str, String)> {
        let Figures { per_second, fetch, read, upload, cost, client_cpu_us, commands_per_entry } =
            self.median;
        let oncekey_ratio = |figure| cell(ratio(&oncekey.runs, &self.runs, figure), 2);

        let mut cells = vec![("server", self.server.clone()), ("per second", cell(per_second, 0))];
        if self.workload != Workload::FixedRate {
            let rates = || self.runs.iter().map(|run| run.per_second);
            let slowest = rates().fold(f64::MAX, f64::min);
            let fastest = rates().fold(0.0, f64::max);
            cells.push(("min..max", format!("{slowest:.0}..{fastest:.0}")));
            cells.push(("oncekey / this", oncekey_ratio(|run| Some(run.per_second))));
        }

        if let Some(share) = self.timeline.slowest_minute() {
            cells.push(("slowest minute / median", cell(share, 2)));
        }

        cells.extend([
            ("p50 ms", cell(fetch.p50_ms, 1)),
            ("p99", cell(fetch.p99_ms, 1)),
            ("max", cell(fetch.max_ms, 0)),
        ]);
        if self.workload != Workload::Polls {
            cells.extend([
                ("read p50 ms", cell(read.map(|read| read.p50_ms), 1)),
                ("upload p50 ms", cell(upload.map(|upload| upload.p50_ms), 1)),
                ("p99", cell(upload.map(|upload| upload.p99_ms), 1)),
                ("commands / entry", cell(commands_per_entry, 1)),
                ("write amp.", cell(cost.and_then(|cost| cost.write_amplification), 1)),
            ]);
        }

        cells.extend([
            ("CPU µs", cell(cost.map(|cost| cost.cpu_us), 0)),
            ("oncekey / this", oncekey_ratio(|run| Some(run.cost?.cpu_us))),
            ("front µs", cell(cost.and_then(|cost| cost.front_cpu_us), 0)),
            ("busiest µs", cell(cost.map(|cost| cost.busiest_cpu_us), 0)),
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
        let mut sections = vec![Some(self.conditions()), Some(self.publication_table())];
        for &workload in Workload::value_variants() {
            sections.push(self.workload_table(workload));
        }
        sections.extend(self.growth.iter().map(|growth| Some(growth.to_string())));
        sections.extend(self.publications.iter().map(|one| self.gain_line(&one.server)));
        sections.extend([
            counts::table(&self.counts),
            self.import.as_ref().map(Import::to_string),
            self.shortage_line(),
            self.idle_table(),
            self.sizing_table(),
            Some(self.audit_table()),
        ]);

        sections.into_iter().flatten().try_for_each(|section| write!(f, "\n{section}\n"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_ratio_is_the_median_over_pairs_of_runs() {
        let run = |per_second| Figures { per_second, ..Figures::default() };
        let ours = [10.0, 30.0, 20.0].map(run);
        let theirs = [20.0, 40.0, 25.0].map(run);
        let ratio = ratio(&ours, &theirs, |run| Some(run.per_second));
        assert_eq!(ratio, Some(0.75), "the ratio of the medians is 0.8");
    }
}
