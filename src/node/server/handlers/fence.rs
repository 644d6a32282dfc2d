//! Stops the cluster from acknowledging writes, before its last backup.

use std::sync::Arc;

use axum::{Json, extract::State};
use oncekey_api::{
    Code, Problem,
    backup::{Fence, Fenced},
};

use crate::{
    app::{App, json_body::JsonBody},
    http::reply::Rejection,
};

pub(crate) async fn fence(
    State(app): State<Arc<App>>,
    JsonBody(Fence { fenced }): JsonBody<Fence>,
) -> Result<Json<Fenced>, Rejection> {
    let unconfirmed = app.node.set_fence(fenced).await.map_err(|error| {
        Problem::new(Code::Internal, format!("the node cannot store the fence: {error}"))
    })?;
    Ok(Json(Fenced { unconfirmed: unconfirmed.into_iter().collect() }))
}
