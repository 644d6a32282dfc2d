//! Why handshakes fail, as devices report it. A report ends in counters and nowhere else. A device may report
//! what it likes, within limits: read the graph, not the number.

use std::sync::Arc;

use axum::{Extension, extract::State, http::StatusCode};
use oncekey_api::{
    Code, Problem,
    problem::Extensions,
    report::{Reason, Report},
};
use oncekey_types::limits;

use crate::{
    app::{App, json_body::JsonBody},
    auth::{ReportPermission, Screened},
    http::reply::{Rejection, at},
};

pub(crate) async fn report(
    State(app): State<Arc<App>>,
    Extension(ReportPermission(reporter)): Extension<ReportPermission>,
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
    // A replay would be counted again, and take the place of the device's next report.
    let is_replay = screened.is_some_and(|screened| screened.is_replay);
    if is_replay || app.reports.of(&reporter).try_spend(1).is_err() {
        let detail = "at most one report per minute";
        return Err(Problem::new(Code::TooManyReports, detail).into());
    }
    for (reason, failures) in Reason::ALL.iter().zip(&app.metrics.handshake_failures) {
        failures.add(counts.get(reason).copied().unwrap_or(0).into());
    }
    Ok(StatusCode::NO_CONTENT)
}
