//! Reports to the servers why handshakes fail: counts by reason, and nothing else. Counts that were not
//! reported are lost when the client is dropped.

use std::{collections::BTreeMap, time::Duration};

use oncekey_api::{
    path,
    report::{Reason, Report},
};
use oncekey_types::{TimestampMs, limits};
use oncekey_x3dh::Failure;

use super::{Client, ask::json};
use crate::transport::{CallError, Method, Transport};

/// Shortest time between two reports that [`maintain`](Client::maintain) sends.
const REPORT_EVERY: Duration = Duration::from_secs(60 * 60);

/// Whether the servers learn why handshakes fail.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Reports {
    /// They get the number of failures by reason, and nothing else. It is how an operator
    /// learns that keys get lost, or that a node hands one out twice.
    #[default]
    Enabled,
    Disabled,
}

/// What a client counts.
#[derive(Default)]
pub(super) struct Tally {
    /// Attempts of calls that failed and were followed by another.
    pub(super) retries: usize,
    pub(super) failures: BTreeMap<Failure, u64>,
    reported: BTreeMap<Reason, u64>,
    /// Time of the last report, sent or not.
    at: Option<TimestampMs>,
}

impl Tally {
    pub(super) fn count(&mut self, failure: Failure) {
        let count = self.failures.entry(failure).or_default();
        *count = count.saturating_add(1);
    }

    fn is_due(&self, now: TimestampMs) -> bool {
        self.at.is_none_or(|at| now.since(at) >= REPORT_EVERY)
    }

    /// The failures that were not reported yet; they count as reported from now on.
    fn take(&mut self, now: TimestampMs) -> Report {
        let mut report = Report::default();
        for (failure, counted) in &self.failures {
            let Some(reason) = reason(*failure) else { continue };
            let reported = self.reported.entry(reason).or_default();
            let new = u32::try_from(counted.saturating_sub(*reported)).unwrap_or(u32::MAX);
            let new = new.min(limits::REPORT_COUNT_MAX);
            if new > 0 {
                *reported += u64::from(new);
                report.0.insert(reason, new);
            }
        }
        if !report.0.is_empty() {
            self.at = Some(now);
        }
        report
    }

    /// No server has taken the report.
    fn put_back(&mut self, report: &Report) {
        for (reason, count) in &report.0 {
            let reported = self.reported.entry(*reason).or_default();
            *reported = reported.saturating_sub(u64::from(*count));
        }
    }
}

/// The reason as servers know it. What says more about a sender's program than about keys, bytes
/// that are no message or a message for another device, is counted here alone.
fn reason(failure: Failure) -> Option<Reason> {
    Reason::ALL.iter().copied().find(|reason| reason.as_str() == failure.reason())
}

impl<T: Transport> Client<T> {
    /// Reports to a server how many handshakes have failed since the last report, by reason. None when
    /// there is nothing to report, or when reports are [withheld](Reports::Disabled). After an error, the
    /// counts are reported next time, unless a server may have received them.
    pub async fn report(&self) -> Result<Option<Report>, CallError> {
        if self.config.reports == Reports::Disabled {
            return Ok(None);
        }
        let report = self.tally.lock().take(self.now());
        if report.0.is_empty() {
            return Ok(None);
        }
        let call = self.signed_call(Method::Post, path::REPORTS.to_owned(), json(&report));
        if let Err(error) = self.transport.call::<()>(&call).await {
            if !error.is_outcome_unknown() {
                self.tally.lock().put_back(&report);
            }
            return Err(error);
        }
        Ok(Some(report))
    }

    /// Reports at most once an hour. A failed report fails nothing else.
    pub(super) async fn report_if_due(&self) {
        let is_due = self.tally.lock().is_due(self.now());
        if is_due && let Err(error) = self.report().await {
            tracing::debug!(%error, "failed handshakes were not reported");
        }
    }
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
        reasons.sort_unstable();
        assert_eq!(reasons, Reason::ALL);
    }

    #[test]
    fn what_is_over_the_limit_waits_for_the_next_report() {
        let mut tally = Tally::default();
        let most = limits::REPORT_COUNT_MAX;
        tally.failures.insert(Failure::Replay, u64::from(most) + 7);
        assert_eq!(tally.take(NOW).0, BTreeMap::from([(Reason::Replay, most)]));
        assert_eq!(tally.take(NOW).0, BTreeMap::from([(Reason::Replay, 7)]));
    }
}
