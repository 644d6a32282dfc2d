//! Lets a test make the node crash or diverge. Not in production builds.

use std::sync::Arc;

use axum::{
    Json,
    extract::{Path, State},
    http::StatusCode,
};
use oncekey_api::{Code, Problem, cluster::Arm};
use oncekey_raft::{
    Corruption,
    failpoint::{self, Point},
};

use crate::{
    app::{App, json_body::JsonBody},
    http::reply::Rejection,
};

/// `GET /failpoints`
pub(crate) async fn list() -> Json<Vec<&'static str>> {
    Json(failpoint::ALL.map(Point::name).into())
}

/// `PUT /failpoints/{name}`
pub(crate) async fn arm(
    Path(name): Path<String>,
    JsonBody(Arm { count }): JsonBody<Arm>,
) -> Result<StatusCode, Rejection> {
    find(&name)?.arm(count).map_err(|reason| Problem::new(Code::InvalidBody, reason))?;
    Ok(StatusCode::NO_CONTENT)
}

/// `DELETE /failpoints/{name}`
pub(crate) async fn disarm(Path(name): Path<String>) -> Result<StatusCode, Rejection> {
    find(&name)?.disarm();
    Ok(StatusCode::NO_CONTENT)
}

/// `POST /failpoints/diverge`
pub(crate) async fn diverge(State(app): State<Arc<App>>) -> StatusCode {
    for replica in app.node.status().shards {
        app.node.corrupt(replica.shard, Corruption::Divergence).await;
    }
    StatusCode::NO_CONTENT
}

fn find(name: &str) -> Result<Point, Problem> {
    let point = failpoint::ALL.into_iter().find(|point| point.name() == name);
    point.ok_or_else(|| Problem::new(Code::NotFound, "no such point"))
}
