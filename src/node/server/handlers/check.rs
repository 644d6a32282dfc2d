//! Starts a scrub of the replicas on all nodes, and reports its progress.

use std::sync::Arc;

use axum::{Json, extract::State};
use oncekey_api::{
    Code, Problem,
    check::{Check, CheckResult, CheckStatus, NodeCheck, ReplicaCheck},
};
use oncekey_raft::{CheckProgress, ScrubResult};
use oncekey_types::{NodeId, ShardId};

use crate::{
    alarms::printable,
    app::{App, json_body::JsonBody},
    http::reply::Rejection,
};

pub(crate) async fn check(
    State(app): State<Arc<App>>,
    JsonBody(Check { id }): JsonBody<Check>,
) -> Result<Json<CheckStatus>, Rejection> {
    if let Some(not_a_member) = app.node.status().not_a_member {
        return Err(Problem::new(Code::NotReady, not_a_member.to_string()).into());
    }

    let nodes = app.node.check(id.cast_unsigned()).await.into_iter().map(node).collect();
    Ok(Json(CheckStatus { nodes }))
}

fn node((node, progress): (NodeId, Result<CheckProgress, String>)) -> NodeCheck {
    let error = progress.as_ref().err().map(|error| printable(error));
    let CheckProgress { is_running, bytes_read, bytes_expected, replicas } =
        progress.unwrap_or_default();
    let bytes_expected = bytes_expected.max(bytes_read);
    let replicas = replicas.into_iter().map(replica).collect();
    NodeCheck { node, error, running: is_running, bytes_read, bytes_expected, replicas }
}

fn replica((shard, scrubbed): (Option<ShardId>, ScrubResult)) -> ReplicaCheck {
    let (result, reason) = match scrubbed {
        ScrubResult::Intact => (CheckResult::Intact, None),
        ScrubResult::Damaged(reason) => (CheckResult::Damaged, Some(reason)),
        ScrubResult::Inconclusive(reason) => (CheckResult::Inconclusive, Some(reason)),
    };
    ReplicaCheck { shard, result, reason: reason.as_deref().map(printable) }
}
