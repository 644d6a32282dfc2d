//! Serves the metrics of a node to Prometheus. The [`catalog`] declares them, and [`exposition`]
//! writes the text.

mod catalog;
#[cfg(test)]
mod docs;
mod exposition;

use std::sync::Arc;

use axum::{
    extract::State,
    http::header,
    response::{IntoResponse as _, Response},
};

use self::{catalog::GROUPS, exposition::Scrape};
use crate::app::App;

pub(crate) const CONTENT_TYPE: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

/// `GET /metrics`
pub(crate) async fn metrics(State(app): State<Arc<App>>) -> Response {
    let status = app.node.status();
    let report = app.node.report();
    let split = app.node.split_status();
    let scrape = Scrape { app: &app, status, report, split, count: app.node.user_count() };

    let mut text = String::new();
    for metric in GROUPS.iter().flat_map(|(_, metrics)| *metrics) {
        metric.write(&scrape, &mut text);
    }
    text.push_str("# EOF\n");
    ([(header::CONTENT_TYPE, CONTENT_TYPE)], text).into_response()
}
