//! Says in the log when requests of clients fail through no fault of theirs, and why.
//!
//! A request only increments a counter. A task compares the counters every second, so that an outage under
//! load costs one line every ten seconds, and that line can say what is wrong with the cluster.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use oncekey_raft::{MemberState, ServerTroubles};
use tokio::time::{Instant, sleep};

use crate::app::{App, readiness::why_not_ready};

const CHECK_EVERY: Duration = Duration::from_secs(1);
/// Time between two lines while clients suffer.
const LOG_EVERY: Duration = Duration::from_secs(10);
/// How long the node's report shows a failure.
const REPORTED_FOR: Duration = Duration::from_secs(5);
/// Most reasons in one line. There may be one for each shard.
const REASONS_MAX: usize = 8;
/// The name under which the log counts bundles without a quorum, beside the codes of failed requests.
const WITHOUT_QUORUM: &str = "bundles_without_quorum";

/// Logs while requests fail or bundles lack a one-time prekey for lack of a quorum, and says when that is
/// over. Also passes this, and trouble with the token keys, on to the node's report.
pub(crate) async fn watch(app: Arc<App>) {
    let (mut logged, mut reported) = (Totals::new(), Totals::new());
    let mut logged_at: Option<Instant> = None;
    let mut failure: Option<(Instant, String)> = None;
    loop {
        sleep(CHECK_EVERY).await;
        if let Some(new) = new_failures(&app, &mut reported) {
            let text = format!("requests of its clients fail ({new} in a second): {}", why(&app));
            failure = Some((Instant::now(), text));
        }
        failure.take_if(|(at, _)| at.elapsed() >= REPORTED_FOR);
        app.node.report_troubles(ServerTroubles {
            token_keys: app.authenticator.key_trouble().map(|it| it.to_string()),
            failures: failure.as_ref().map(|(_, text)| text.clone()),
        });
        if logged_at.is_some_and(|at| at.elapsed() < LOG_EVERY) {
            continue;
        }
        let new = new_failures(&app, &mut logged);
        if let Some(new) = &new {
            let (why, what) = (why(&app), "requests of clients fail or get no one-time prekey");
            // An error calls for a human. The first line is only a warning, because most outages end by themselves.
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

/// The number of failures of each kind.
type Totals<'a> = BTreeMap<&'a str, u64>;

/// The failures since the totals were `seen`, in words, if there are any.
fn new_failures<'a>(app: &'a App, seen: &mut Totals<'a>) -> Option<String> {
    let without_quorum = (WITHOUT_QUORUM, &app.metrics.bundles_unavailable);
    let counters = app.metrics.client_failures.by_code().chain([without_quorum]);
    let new = counters.filter_map(|(name, counter)| {
        let total = counter.total();
        let new = total - seen.insert(name, total).unwrap_or(0);
        (new > 0).then(|| format!("{new} {name}"))
    });
    Some(new.collect::<Vec<_>>().join(", ")).filter(|new| !new.is_empty())
}

/// Lists what is wrong with the cluster, as far as this node knows.
fn why(app: &App) -> String {
    let members = app.node.status().members.into_iter();
    // Nodes that wait to join are not pinged.
    let lost = members.filter(|(_, it)| !it.is_alive && it.member_state != MemberState::Joining);
    let lost = lost.map(|(node, _)| format!("node {node} does not answer"));
    let keys = app.authenticator.key_trouble().filter(|trouble| trouble.has_keys);
    let keys = keys.map(|trouble| trouble.to_string());
    let others = app.node.others().into_iter().filter(|(_, health)| health.alive);
    let troubled = others.filter_map(|(node, health)| {
        // Only the name is logged, because the text comes from another node.
        let kind = health.report?.0.troubles.first()?.trouble.name();
        Some(format!("node {node} is in trouble: {kind}"))
    });
    let mut reasons: Vec<_> = lost.chain(troubled).chain(keys).chain(why_not_ready(app)).collect();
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
