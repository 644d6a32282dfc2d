//! Serves the health checks and the OpenAPI description.

use std::sync::Arc;

use axum::{Extension, Json, extract::State, http::Uri};
use oncekey_api::{
    Code, Problem,
    cluster::{Health, Serving},
    path::ALLOW_DEGRADED,
    problem::Extensions,
};
use serde_json::Value;

use crate::{
    app::{
        App,
        condition::NodeCondition,
        readiness::{health, why_not_ready},
    },
    http::reply::Rejection,
};

/// `GET /livez` succeeds as long as the process answers at all.
pub(crate) async fn livez() -> Json<Health> {
    Json(Health { ok: true })
}

/// `GET /healthz` on the public listener: fails if clients may be better off at another node.
///
/// A node that is cut off cannot know whether the others have a quorum. If they have none, all
/// nodes fail the check, although they could serve bundles without one-time prekeys. A load
/// balancer can then fall back to the nodes that pass with the query [`ALLOW_DEGRADED`], as with
/// `serializable=true` in etcd.
pub(crate) async fn healthz(
    State(app): State<Arc<App>>,
    uri: Uri,
) -> Result<Json<Serving>, Rejection> {
    let mut parameters = uri.query().unwrap_or_default().split('&');
    let allows_degraded = parameters.any(|parameter| parameter == ALLOW_DEGRADED);

    match health(&app) {
        NodeCondition::Ready => Ok(Json(Serving { ready: true })),
        NodeCondition::NotReady => Ok(Json(Serving { ready: false })),
        NodeCondition::Degraded(_) if allows_degraded => Ok(Json(Serving { ready: false })),
        NodeCondition::Degraded(problem) | NodeCondition::Unavailable(problem) => {
            Err(problem.into())
        }
    }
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
