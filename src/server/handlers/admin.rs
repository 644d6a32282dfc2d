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

/// How long an answer to `/healthz` is reused. Anyone may ask without a limit, and a new answer looks at
/// every shard.
const HEALTH_KEPT: Duration = Duration::from_millis(100);

/// `GET /livez` succeeds as long as the process answers at all.
pub(crate) async fn livez() -> Json<Health> {
    Json(Health { ok: true })
}

/// `GET /healthz` on the public listener: fails only if clients are better off without this node.
///
/// A node without a quorum cannot know whether the others have one. If they have none, it must stay in the
/// load balancer, because it still serves bundles. So it succeeds, and says in the body that it is not ready.
pub(crate) async fn healthz(State(app): State<Arc<App>>) -> Result<Json<Serving>, Rejection> {
    let mut last = app.last_health.lock();
    last.take_if(|(at, _)| at.elapsed() >= HEALTH_KEPT);
    let (_, health) = last.get_or_insert_with(|| (Instant::now(), health(&app)));
    Ok(Json(health.clone()?))
}

/// `GET /readyz`: the node is a member with keys for tokens and without a local alarm, every shard has a
/// leader, and every replica here is in contact with a quorum and caught up. The node stays ready during a leader
/// election, because clients would have to wait at the other nodes, too, unless the old leader has a local alarm.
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
