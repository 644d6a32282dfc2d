//! Counts the failed handshakes and the rollbacks that devices report, and keeps nothing about the
//! reporter. Reports are not verified, so the trend is meaningful, and a single count is not.

use std::{sync::Arc, time::Duration};

use axum::{Extension, extract::State, http::StatusCode};
use oncekey_api::{
    Code, Problem,
    problem::Extensions,
    report::{Reason, Report},
};
use oncekey_types::limits;
use tokio::time::Instant;

use crate::{
    app::{App, json_body::JsonBody},
    auth::{ReportPermission, Screened},
    http::reply::{Rejection, at},
};

/// After a rollback of the cluster, most devices report it. The node logs these reports at most
/// once in this interval.
const LOG_EVERY: Duration = Duration::from_secs(10 * 60);

/// Adds the counts in a device's report to the metrics.
pub(crate) async fn report(
    State(app): State<Arc<App>>,
    Extension(reporter): Extension<ReportPermission>,
    screened: Option<Extension<Screened>>,
    JsonBody(Report(counts)): JsonBody<Report>,
) -> Result<StatusCode, Rejection> {
    let over = |count: &u32| *count > limits::REPORT_COUNT_MAX;
    if let Some((reason, _)) = counts.iter().find(|(_, count)| over(count)) {
        let limit = Some(limits::REPORT_COUNT_MAX.into());
        let extensions = Extensions { limit, ..at(format!("/{}", reason.as_str())) };
        let detail = "a count in the report is over the limit";
        return Err(Problem::with(Code::LimitExceeded, detail, extensions).into());
    }

    // Allow a client one report per minute. Refuse a replay outright, because it would be counted
    // twice, and would use up the allowance for the device's next report.
    let is_replay = screened.is_some_and(|screened| screened.is_replay);
    let too_many = || Problem::new(Code::TooManyReports, "at most one report per minute");
    if is_replay {
        return Err(too_many().into());
    }
    if let ReportPermission::Client(name) = reporter {
        app.reports.of(&name).try_spend(1).map_err(|_| too_many())?;
    }

    for (reason, count) in counts {
        app.metrics.reported(reason).add(count.into());
        if reason == Reason::ClusterRollback && count > 0 {
            log_rollback(&app);
        }
    }
    Ok(StatusCode::NO_CONTENT)
}

fn log_rollback(app: &App) {
    let mut logged = app.metrics.rollback_logged.lock();
    if logged.is_some_and(|at| at.elapsed() < LOG_EVERY) {
        return;
    }

    *logged = Some(Instant::now());
    tracing::error!(
        "a device reports that the cluster was rolled back. If the nodes run on old copies of their disks, they hand out \
         used one-time prekeys: take a backup now and restore it into a new cluster (docs/operate/runbook.md#cluster-rolled-back)"
    );
}
