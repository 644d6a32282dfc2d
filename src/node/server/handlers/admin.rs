//! Serves the health checks and the OpenAPI description.

use std::{sync::Arc, time::Duration};

use axum::{Extension, Json, extract::State};
use oncekey_api::{
    Code, Problem,
    cluster::{Health, Serving},
    problem::Extensions,
};
use serde_json::Value;
use tokio::time::Instant;

use crate::{
    app::{
        App,
        readiness::{health, why_not_ready},
    },
    http::reply::Rejection,
};

/// How long an answer to `/healthz` is cached. The endpoint has no rate limit, and computing an
/// answer looks at every shard.
const HEALTH_KEPT: Duration = Duration::from_millis(100);

/// `GET /livez` succeeds as long as the process answers at all.
pub(crate) async fn livez() -> Json<Health> {
    Json(Health { ok: true })
}

/// `GET /healthz` on the public listener: fails only if clients are better off without this node.
///
/// A node that reaches no quorum still passes the check, and says in the body that it is not ready.
/// The node cannot know whether the other nodes have lost the quorum too. If they have, and all of
/// them failed the check, the load balancer would remove every node. Clients could then not even
/// get bundles without one-time prekeys, which need no quorum.
pub(crate) async fn healthz(State(app): State<Arc<App>>) -> Result<Json<Serving>, Rejection> {
    let mut last = app.last_health.lock();
    last.take_if(|(at, _)| at.elapsed() >= HEALTH_KEPT);
    let (_, health) = last.get_or_insert_with(|| (Instant::now(), health(&app)));
    Ok(Json(health.clone()?))
}

/// `GET /readyz` succeeds if the node can serve every request:
///
/// - it is a member, has the keys to verify tokens, and has no local alarm;
/// - every shard has a leader;
/// - each of its replicas is in contact with a quorum, and has caught up.
///
/// The node stays ready during a leader election, because clients would have to wait at any other
/// node too. The exception is an election after the old leader has raised a local alarm.
pub(crate) async fn readyz(State(app): State<Arc<App>>) -> Result<Json<Health>, Rejection> {
    let reasons = why_not_ready(&app);
    if reasons.is_empty() {
        return Ok(Json(Health { ok: true }));
    }
    let extensions = Extensions { reasons, ..Extensions::default() };
    Err(Problem::with(Code::NotReady, "not every request can be served", extensions).into())
}

pub(crate) async fn openapi(Extension(document): Extension<Arc<Value>>) -> Json<Value> {
    Json((*document).clone())
}
