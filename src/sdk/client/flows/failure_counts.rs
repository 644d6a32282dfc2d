//! Counts failed handshakes and rollbacks of the servers, and remembers which of them it has
//! reported to the servers.

use std::{collections::BTreeMap, time::Duration};

use oncekey_api::report::{Reason, Report};
use oncekey_types::{TimestampMs, limits};
use oncekey_x3dh::Failure;

/// Shortest time between two reports that [`maintain`](crate::handshake::Client::maintain) sends.
const REPORT_EVERY: Duration = Duration::from_secs(60 * 60);

/// The counts of one client since it was opened.
#[derive(Default)]
pub(super) struct FailureCounts {
    pub(super) failures: BTreeMap<Failure, u64>,
    rollbacks: u64,
    reported: BTreeMap<Reason, u64>,
    /// When the last report was attempted, whether or not it arrived.
    last_attempt: Option<TimestampMs>,
}

impl FailureCounts {
    pub(super) fn count(&mut self, failure: Failure) {
        let count = self.failures.entry(failure).or_default();
        *count = count.saturating_add(1);
    }

    /// Counts that the servers were found rolled back to an old state. The next report is due at
    /// once, because such servers hand out used prekeys until their operator acts.
    pub(super) fn count_rollback(&mut self) {
        self.rollbacks = self.rollbacks.saturating_add(1);
        self.last_attempt = None;
    }

    pub(super) fn is_due(&self, now: TimestampMs) -> bool {
        self.last_attempt.is_none_or(|at| now.since(at) >= REPORT_EVERY)
    }

    /// Returns the counts that were not reported yet, and marks them as reported.
    pub(super) fn take(&mut self, now: TimestampMs) -> Report {
        let mut report = Report::default();
        let failures =
            self.failures.iter().filter_map(|(failure, count)| Some((reason(*failure)?, *count)));
        for (reason, counted) in failures.chain([(Reason::ClusterRollback, self.rollbacks)]) {
            let reported = self.reported.entry(reason).or_default();
            let new = u32::try_from(counted.saturating_sub(*reported)).unwrap_or(u32::MAX);
            let new = new.min(limits::REPORT_COUNT_MAX);
            if new > 0 {
                *reported += u64::from(new);
                report.0.insert(reason, new);
            }
        }

        if !report.0.is_empty() {
            self.last_attempt = Some(now);
        }
        report
    }

    /// Marks the counts of a report that no server has received as unreported again.
    pub(super) fn put_back(&mut self, report: &Report) {
        for (reason, count) in &report.0 {
            let reported = self.reported.entry(*reason).or_default();
            *reported = reported.saturating_sub(u64::from(*count));
        }
    }
}

/// Maps a failure to its reason in the servers' API. Returns `None` for malformed messages and
/// messages for another device. Those are not reported, because they point to a bug of the sender
/// and not to a problem with keys.
fn reason(failure: Failure) -> Option<Reason> {
    Reason::ALL.iter().copied().find(|reason| reason.as_str() == failure.reason())
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: TimestampMs = TimestampMs(1);

    #[test]
    fn every_reason_of_the_servers_has_its_failure() {
        let failures = [
            Failure::Malformed,
            Failure::WrongRecipient,
            Failure::Replay,
            Failure::SpkUnknown,
            Failure::SpkExpired,
            Failure::OpkMissing,
            Failure::OpkReused,
            Failure::SignatureInvalid,
            Failure::IdentityChanged,
            Failure::AeadFailed,
        ];
        let mut reasons: Vec<_> = failures.into_iter().filter_map(reason).collect();
        reasons.push(Reason::ClusterRollback);
        reasons.sort_unstable();
        assert_eq!(reasons, Reason::ALL);
    }

    #[test]
    fn what_is_over_the_limit_waits_for_the_next_report() {
        let mut failure_counts = FailureCounts::default();
        let most = limits::REPORT_COUNT_MAX;
        failure_counts.failures.insert(Failure::Replay, u64::from(most) + 7);
        assert_eq!(failure_counts.take(NOW).0, BTreeMap::from([(Reason::Replay, most)]));
        assert_eq!(failure_counts.take(NOW).0, BTreeMap::from([(Reason::Replay, 7)]));
    }
}
