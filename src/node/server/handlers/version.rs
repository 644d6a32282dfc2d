//! Shows and raises the cluster version.

use std::sync::Arc;

use axum::{extract::State, http::StatusCode};
use oncekey_api::version::{Finalize, VersionStatus};
use oncekey_raft::{MemberState, MembershipChange, NodeStatus, VersionState};
use oncekey_types::NodeId;

use crate::{
    app::{App, json_body::JsonBody},
    http::reply::Rejection,
};

pub(crate) async fn finalize(
    State(app): State<Arc<App>>,
    JsonBody(Finalize { version }): JsonBody<Finalize>,
) -> Result<StatusCode, Rejection> {
    tracing::info!(%version, "finalizing an upgrade");
    let change = MembershipChange::Finalize { version };
    app.node.change_membership(change, app.write_deadline()).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Describes the cluster version: which one is active, which one is available, and which nodes hold
/// it back.
pub(super) fn status(node: &NodeStatus) -> VersionStatus {
    let VersionState { active, target } = node.version;
    let members =
        node.members.iter().filter(|(_, member)| member.member_state != MemberState::Joining);
    let supported = members.clone().map(|(_, member)| member.versions.supported);
    let available = supported.fold(target, Ord::max);

    // Before an upgrade is finalized, it is held back by the nodes whose program does not support
    // the new version. During finalization, it is held back by the nodes that have not pinned the
    // version yet. Pinning marks a node's data folder so that older programs refuse to start on it.
    let is_finalizing = active < target;
    let holding_back = members.filter(|(_, member)| {
        if is_finalizing {
            member.versions.pinned < target
        } else {
            member.versions.supported < available
        }
    });
    let held_back_by: Vec<NodeId> = holding_back.map(|(id, _)| *id).collect();

    let nodes = held_back_by.iter().map(|id| format!("node {id}")).collect::<Vec<_>>().join(", ");
    let next_step = if is_finalizing {
        format!(
            "; version {target} is finalized, but held back by {nodes}: start, upgrade or drain each"
        )
    } else if !held_back_by.is_empty() {
        format!("; version {available} is held back by {nodes}: upgrade each")
    } else if active < available {
        format!(
            "; all nodes support version {available}, and can be downgraded until you run `oncekey cluster finalize`"
        )
    } else {
        String::new()
    };
    let summary = format!("cluster version {active}{next_step}");
    VersionStatus { active, target, available, held_back_by, summary }
}
