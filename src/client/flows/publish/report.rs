//! Reports to the servers why handshakes fail, and that they were rolled back: counts by reason, and nothing else.
//! Counts that were not reported are lost when the client is dropped.

use oncekey_api::{path, report::Report};

use crate::{
    flows::{Client, Reports, calls::json},
    protocol::Method,
    transport::CallError,
};

impl Client {
    /// Reports to a server how many handshakes have failed since the last report, by reason. None when
    /// there is nothing to report, or when reports are [disabled](Reports::Disabled). After an error, the
    /// counts are reported next time, unless a server may have received them.
    pub(crate) async fn report(&self) -> Result<Option<Report>, CallError> {
        if self.config.reports == Reports::Disabled {
            return Ok(None);
        }
        let report = self.failure_counts.lock().take(self.now());
        if report.0.is_empty() {
            return Ok(None);
        }
        let call = self.signed_call(Method::Post, path::REPORTS.to_owned(), json(&report));
        if let Err(error) = self.transport.call::<()>(&call).await {
            if !error.is_outcome_unknown() {
                self.failure_counts.lock().put_back(&report);
            }
            return Err(error);
        }
        Ok(Some(report))
    }

    /// Reports at once that the servers were rolled back.
    pub(super) async fn report_rollback(&self) {
        tracing::warn!("the servers were rolled back; this device publishes its keys again");
        self.failure_counts.lock().count_rollback();
        self.report_if_due().await;
    }

    /// Reports at most once an hour. A failure is only logged.
    pub(super) async fn report_if_due(&self) {
        if !self.failure_counts.lock().is_due(self.now()) {
            return;
        }
        if let Err(error) = self.report().await {
            tracing::debug!(%error, "failed handshakes were not reported");
        }
    }
}
