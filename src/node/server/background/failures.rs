//! Logs when client requests fail with a server error, and why.
//!
//! Logging each failed request would flood the log during an outage. So a request only increments a
//! counter, and a task checks the counters every second. It logs at most one line every ten
//! seconds, which also says what is wrong with the cluster.

use std::{sync::Arc, time::Duration};

use oncekey_api::alarm::Severity;
use tokio::time::{Instant, sleep};

use crate::{
    alarms::{AlarmKind, ClusterView, alarms},
    app::{App, readiness::why_not_ready},
    telemetry::counters::FailureTotals,
};

const CHECK_EVERY: Duration = Duration::from_secs(1);
/// The interval between two log lines while requests keep failing.
const LOG_EVERY: Duration = Duration::from_secs(10);
/// The maximum number of reasons in one line. There may be one for each shard.
const REASONS_MAX: usize = 8;

/// Logs for as long as requests fail, or fetches get no one-time prekey because there is no quorum.
/// It logs one more line when the failures have stopped.
pub(crate) async fn watch(app: Arc<App>) {
    let mut logged = FailureTotals::new();
    let mut logged_at: Option<Instant> = None;

    loop {
        sleep(CHECK_EVERY).await;
        if logged_at.is_some_and(|at| at.elapsed() < LOG_EVERY) {
            continue;
        }

        let new = app.metrics.new_failures(&mut logged).map(|new| new.by_kind);
        if let Some(new) = &new {
            let why = why(&app);
            let what = "requests of clients fail or get no one-time prekey";
            // An error needs an operator's attention. The first line is only a warning, because
            // most outages end by themselves.
            match logged_at {
                None => tracing::warn!(new, why, "{what}"),
                Some(_) => tracing::error!(new, why, "{what}"),
            }
        } else if logged_at.is_some() {
            tracing::info!("no request of a client has failed for {} s", LOG_EVERY.as_secs());
        }
        logged_at = new.map(|_| Instant::now());
    }
}

/// Lists what is wrong with the cluster, as far as this node knows.
fn why(app: &App) -> String {
    let alarms = alarms(&ClusterView::of(app)).into_iter();
    let causes = alarms.filter(|alarm| {
        alarm.severity == Severity::Page && alarm.name != AlarmKind::RequestsFailing.name()
    });
    let mut reasons: Vec<_> = causes.map(|alarm| alarm.summary).chain(why_not_ready(app)).collect();

    if reasons.is_empty() {
        let guess = "no node reports a fault, so it was short, or a link, a disk or a processor is too slow for the load";
        return guess.to_owned();
    }

    if reasons.len() > REASONS_MAX {
        let more = reasons.split_off(REASONS_MAX).len();
        reasons.push(format!("and {more} more"));
    }
    reasons.join("; ")
}
