//! Stops a cluster from acknowledging writes before its last backup, or lets it go on.

use std::collections::BTreeSet;

use oncekey_api::{
    Code,
    backup::{Fence, Fenced},
    path,
};
use oncekey_types::NodeId;

use crate::nodes::{Admin, AdminError, MixedClusters};

#[derive(Debug, thiserror::Error)]
pub enum FenceError {
    #[error(transparent)]
    Admin(#[from] AdminError),
    #[error(transparent)]
    MixedClusters(#[from] MixedClusters),
    #[error(
        "{0} runs a release without a fence; upgrade the nodes, or keep all clients away from them"
    )]
    Unsupported(String),
}

/// Raises or lifts the fence, and returns the members that have not confirmed it. It tells every
/// node of `admin`, because they may not reach each other.
///
/// # Errors
///
/// If no node answers, or the nodes belong to several clusters. In the latter case nothing was
/// changed.
pub async fn set(admin: &Admin, fence: Fence) -> Result<BTreeSet<NodeId>, FenceError> {
    let first = admin.plan().await?;
    let mut reached = Vec::new();
    for node in admin.each_node() {
        if let Ok(plan) = node.plan().await {
            MixedClusters::check(&first, &plan)?;
            reached.push(node);
        }
    }

    let Fenced { unconfirmed } = match admin.post(path::CLUSTER_FENCE, &fence).await {
        Err(AdminError::Refused { endpoint, problem }) if problem.code == Code::NotFound => {
            return Err(FenceError::Unsupported(endpoint));
        }
        reply => reply?,
    };
    let mut lagging = BTreeSet::from_iter(unconfirmed);
    for node in reached {
        if lagging.is_empty() {
            break;
        }
        if let Ok(Fenced { unconfirmed }) = node.post(path::CLUSTER_FENCE, &fence).await {
            lagging.retain(|member| unconfirmed.contains(member));
        }
    }
    Ok(lagging)
}
