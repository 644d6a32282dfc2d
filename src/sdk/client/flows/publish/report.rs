//! Tells the servers how many handshakes have failed, and whether this device has noticed a
//! rollback of the cluster. A report has only counts by reason. The counts are kept in memory, so
//! those that were not reported yet are lost when the client is dropped.

use oncekey_api::{path, report::Report};
use oncekey_http::{CallError, Method};

use crate::flows::{Core, Reports, calls::json};

/// Sends the counts since the last report, and returns them. Returns `None` if there is nothing to
/// report, or if reports are [disabled](Reports::Disabled).
///
/// If the request has certainly failed, the counts are kept for the next report. If its outcome is
/// unknown, they are dropped, so that nothing is counted twice.
pub(in crate::flows) async fn send(core: &Core) -> Result<Option<Report>, CallError> {
    if core.config.reports == Reports::Disabled {
        return Ok(None);
    }

    let report = core.failure_counts.lock().take(core.now());
    if report.0.is_empty() {
        return Ok(None);
    }

    let call = core.signed_call(Method::Post, path::REPORTS.to_owned(), json(&report));
    if let Err(error) = core.transport.call::<()>(&call).await {
        if !error.is_outcome_unknown() {
            core.failure_counts.lock().put_back(&report);
        }
        return Err(error);
    }
    Ok(Some(report))
}

/// Reports at once that the servers were rolled back.
pub(super) async fn rollback(core: &Core) {
    tracing::warn!("the servers were rolled back; this device publishes its keys again");
    core.failure_counts.lock().count_rollback();
    send_if_due(core).await;
}

/// Reports at most once an hour. A failure is only logged.
pub(super) async fn send_if_due(core: &Core) {
    if !core.failure_counts.lock().is_due(core.now()) {
        return;
    }
    if let Err(error) = send(core).await {
        tracing::debug!(%error, "failed handshakes were not reported");
    }
}
