//! What was measured in one step of an operation, and the limits that it must keep.

use std::{fmt, time::Duration};

use oncekey_api::alarm::Alarm;

use super::{options::MB, users::Traffic};

/// The time within which keys are guaranteed to flow again.
const GAP_MAX: Duration = Duration::from_secs(5);
/// One call may also wait for a machine that is off, before and after that time.
const CALL_MAX: Duration = Duration::from_secs(15);
/// A node may receive so many times what clients write: besides the log, it gets forwarded
/// requests, their replies, and heartbeats.
const LOG_FACTOR: u64 = 4;
const SLACK_BYTES: u64 = 10 * MB;

pub(super) const HEADING: &str = "\
| step | seconds | until replicated, s | missed, MB | copied, MB | to other nodes, MB \
| longest gap in keys, s | longest call, s | peak memory, MB | of other nodes, MB | fullest disk, % |
|---|--:|--:|--:|--:|--:|--:|--:|--:|--:|--:|";

#[derive(Debug, Default)]
pub(super) struct Step {
    pub(super) name: String,
    pub(super) duration: Duration,
    /// The time from a machine's return, or else from the step's beginning, until every replica
    /// was up to date.
    pub(super) until_replicated: Duration,
    /// The size of the keys that had to be copied, because replicas were new or damaged.
    pub(super) needed_bytes: u64,
    pub(super) traffic: Traffic,
    /// The nodes that the step was about.
    pub(super) affected: Usage,
    pub(super) others: Usage,
    pub(super) fullest_disk_percent: u64,
    pub(super) uncleared_alarms: Vec<Alarm>,
}

/// What some nodes have used, according to the kernel.
#[derive(Debug, Default)]
pub(super) struct Usage {
    pub(super) nodes: u64,
    /// All that they have received from other nodes.
    pub(super) received_bytes: u64,
    /// The peak of the node that has used the most.
    pub(super) memory_bytes: u64,
}

impl Step {
    pub(super) fn violations(&self) -> Vec<String> {
        let mut violations = Vec::new();
        let Traffic { longest_gap, longest_call, .. } = self.traffic;
        if longest_gap > GAP_MAX {
            violations.push(format!("nobody got a key for {longest_gap:.1?}"));
        }
        if longest_call > CALL_MAX {
            violations.push(format!("a fetch or an upload took {longest_call:.1?}"));
        }

        let copied = self.beyond_log(&self.affected) + self.beyond_log(&self.others);
        if copied > self.needed_bytes * 3 / 2 + SLACK_BYTES {
            let received = (self.affected.received_bytes + self.others.received_bytes) / MB;
            let missed = self.missed_bytes() / MB;
            violations
                .push(format!("the nodes received {received} MB, but had missed {missed} MB"));
        }

        for alarm in &self.uncleared_alarms {
            violations.push(format!("the alarm {} does not clear: {alarm}", alarm.name));
        }
        violations.iter().map(|violation| format!("{}: {violation}", self.name)).collect()
    }

    /// The received bytes that the steady load does not explain.
    fn beyond_log(&self, usage: &Usage) -> u64 {
        usage.received_bytes.saturating_sub(LOG_FACTOR * usage.nodes * self.traffic.written_bytes)
    }

    fn missed_bytes(&self) -> u64 {
        self.needed_bytes + self.affected.nodes * self.traffic.written_bytes
    }
}

/// As a row below [`HEADING`].
impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let megabytes = |bytes: u64| bytes as f64 / MB as f64;
        write!(
            f,
            "| {} | {} | {:.1} | {:.1} | {:.1} | {:.1} | {:.1} | {:.1} | {} | {} | {} |",
            self.name,
            self.duration.as_secs(),
            self.until_replicated.as_secs_f64(),
            megabytes(self.missed_bytes()),
            megabytes(self.affected.received_bytes),
            megabytes(self.others.received_bytes),
            self.traffic.longest_gap.as_secs_f64(),
            self.traffic.longest_call.as_secs_f64(),
            self.affected.memory_bytes / MB,
            self.others.memory_bytes / MB,
            self.fullest_disk_percent,
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shard_may_be_copied_only_if_it_is_needed_and_only_once() {
        let passes = |needed_mb: u64, received_mb: u64| {
            let step = Step {
                needed_bytes: needed_mb * MB,
                traffic: Traffic { written_bytes: 10 * MB, ..Traffic::default() },
                affected: Usage { nodes: 1, received_bytes: received_mb * MB, memory_bytes: 0 },
                ..Step::default()
            };
            step.violations().is_empty()
        };
        assert!(passes(0, 20));
        assert!(!passes(0, 125));
        assert!(passes(1000, 1100));
        assert!(!passes(1000, 2000));
    }
}
