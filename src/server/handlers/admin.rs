//! Health, and the description of the interface.

use std::{sync::Arc, time::Duration};

use axum::{Extension, Json, extract::State};
use oncekey_api::{
    Code, Problem,
    cluster::{Health, Serving},
    problem::Extensions,
};
use oncekey_raft::{MemberState, MemberStatus, NodeStatus, ShardStatus};
use oncekey_types::NodeId;
use parking_lot::Mutex;
use tokio::time::Instant;
use utoipa::openapi::OpenApi;

use crate::{app::App, http::reply::Rejection};

/// Committed entries that a replica of a ready node may still have to apply.
const READY_LAG_MAX: u64 = 1000;
/// How long an answer to `/healthz` is reused. Anyone may ask without a limit, and a new answer looks at
/// every shard.
const HEALTH_KEPT: Duration = Duration::from_millis(100);

/// The last answer to `/healthz`, and its time.
#[derive(Default)]
pub(crate) struct LastHealth(Mutex<Option<(Instant, Result<Serving, Problem>)>>);

pub(crate) async fn livez() -> Json<Health> {
    Json(Health { ok: true })
}

/// `GET /healthz` on the public listener: fails only if clients are better off without this node.
///
/// A node without a quorum cannot know whether the others have one. If they have none, it must stay in the
/// load balancer, because it still serves bundles. So it succeeds, and says in the body that it is not ready.
pub(crate) async fn healthz(State(app): State<Arc<App>>) -> Result<Json<Serving>, Rejection> {
    let mut last = app.health.0.lock();
    last.take_if(|(at, _)| at.elapsed() >= HEALTH_KEPT);
    let (_, health) = last.get_or_insert_with(|| (Instant::now(), health(&app)));
    Ok(Json(health.clone()?))
}

/// Strangers read the problem, so it has no details.
fn health(app: &App) -> Result<Serving, Problem> {
    app.check_restored()?;
    let status = app.node.status();
    let why = if app.is_draining() {
        "the node is shutting down"
    } else if app.authenticator.missing_keys().is_some() {
        "the node has no token keys"
    } else if not_a_member(&status).is_some() {
        "the node is not a member of a cluster"
    } else if is_leaving(&status) {
        "the node is being drained"
    } else {
        return Ok(Serving { ready: why_not_ready(app).is_empty() });
    };
    Err(Problem::new(Code::NotReady, why))
}

/// Whether the node will stop as soon as it is drained, and another one can take its clients.
fn is_leaving(status: &NodeStatus) -> bool {
    let is_draining = |it: &MemberStatus| matches!(it.member_state, MemberState::Draining { .. });
    status.members.get(&status.node).is_some_and(is_draining)
        && status.members.values().any(|it| it.is_alive && it.member_state == MemberState::Active)
}

/// `GET /readyz`: the node is a member with keys for tokens and without trouble of its own, every shard has a
/// leader, and every replica here is in contact with a quorum and caught up. While a lost leader is replaced,
/// the node stays ready: the other nodes wait as well.
pub(crate) async fn readyz(State(app): State<Arc<App>>) -> Result<Json<Health>, Rejection> {
    let reasons = why_not_ready(&app);
    if reasons.is_empty() {
        return Ok(Json(Health { ok: true }));
    }
    let extensions = Extensions { reasons, ..Extensions::default() };
    Err(Problem::with(Code::NotReady, "not every request can be served", extensions).into())
}

pub(crate) fn why_not_ready(app: &App) -> Vec<String> {
    let mut reasons = Vec::new();
    if app.is_draining() {
        reasons.push("the node is shutting down".to_owned());
    }
    reasons.extend(app.authenticator.missing_keys().map(|trouble| trouble.to_string()));
    reasons.extend(unready(&app.node.status()));
    reasons.extend(app.check_restored().err().map(|problem| problem.detail));
    reasons
}

fn not_a_member(status: &NodeStatus) -> Option<String> {
    if let Some(not_a_member) = &status.not_a_member {
        return Some(not_a_member.to_string());
    }
    // In a new cluster, a node holds its shards before it is listed as a member.
    (!status.members.contains_key(&status.node) && status.shards.is_empty())
        .then(|| "the node has not connected to all members yet".to_owned())
}

fn unready(status: &NodeStatus) -> Vec<String> {
    if let Some(why) = not_a_member(status) {
        return vec![why];
    }
    let own = status.troubles.iter().filter(|it| it.trouble.is_own());
    let own = own.map(|it| it.trouble.to_string());
    let hosted = status.shards.iter().filter_map(|shard| {
        unready_shard(shard, status).map(|why| format!("shard {} {why}", shard.shard))
    });
    let is_hosted = |shard| status.shards.iter().any(|status| status.shard == shard);
    let others = status.placement.iter().filter(|it| !is_hosted(it.shard) && it.leader.is_none());
    own.chain(hosted).chain(others.map(|it| format!("shard {} has no leader", it.shard))).collect()
}

fn unready_shard(shard: &ShardStatus, status: &NodeStatus) -> Option<String> {
    // Only members are pinged.
    let is_silent = |node: &&NodeId| status.members.get(*node).is_some_and(|it| !it.is_alive);
    let silent = shard.voters.iter().filter(is_silent).count();
    let lag = shard.committed.0.saturating_sub(shard.applied.0);
    if shard.leader.is_none() {
        Some("has no leader".to_owned())
    } else if !shard.in_contact || silent * 2 >= shard.voters.len() {
        Some("has lost contact with its leader or quorum".to_owned())
    } else if lag > READY_LAG_MAX {
        Some(format!("is {lag} entries behind"))
    } else {
        None
    }
}

pub(crate) async fn openapi(Extension(document): Extension<Arc<OpenApi>>) -> Json<OpenApi> {
    Json((*document).clone())
}
