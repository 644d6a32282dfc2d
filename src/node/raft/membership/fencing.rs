//! Raises and lifts the [fence](crate::cluster::fence) of a cluster.

use std::{collections::BTreeSet, io, sync::Arc, time::Duration};

use oncekey_types::NodeId;
use tokio::time::{Instant, sleep};

use crate::{cluster::fence::FenceState, membership::groups::Groups};

/// A node hears of the fence in one round of reports, and we hear of that in the next.
const SPREAD_TIMEOUT: Duration = Duration::from_secs(8);
const CHECK_EVERY: Duration = Duration::from_millis(50);

/// Raises or lifts the fence on this node, and waits until the live nodes have done the same.
/// Returns the members that are not known to have.
pub(crate) async fn set(groups: &Groups, is_fenced: bool) -> io::Result<BTreeSet<NodeId>> {
    let fence = &groups.fence;
    let deadline = Instant::now() + SPREAD_TIMEOUT;

    // Decide anew even if nothing changes here, because this node may have missed a decision.
    decide(groups, is_fenced).await?;
    loop {
        if fence.state().is_fenced != is_fenced {
            decide(groups, is_fenced).await?;
        }

        let mut lagging = BTreeSet::from_iter(groups.pool.others().into_keys());
        lagging.retain(|node| !fence.is_shared_by(*node));
        let is_spreading = lagging.iter().any(|node| groups.liveness.peers().is_alive(*node));
        if !is_spreading || Instant::now() >= deadline {
            return Ok(lagging);
        }
        sleep(CHECK_EVERY).await;
    }
}

/// Takes the `state` that `node` has reported, if it is later than ours.
pub(crate) async fn follow(groups: &Groups, node: NodeId, state: FenceState) {
    if state > groups.fence.state()
        && let Err(error) = adopt(groups, state).await
    {
        tracing::warn!(%error, "cannot store the fence that another node has reported");
    }
    groups.fence.note(node, state);
}

async fn decide(groups: &Groups, is_fenced: bool) -> io::Result<()> {
    let decided = groups.clock.now().max(groups.fence.state().decided.next());
    adopt(groups, FenceState { decided, is_fenced }).await
}

async fn adopt(groups: &Groups, state: FenceState) -> io::Result<()> {
    let fence = Arc::clone(&groups.fence);
    groups.blocking.run(move || fence.adopt(state)).await.map_err(io::Error::other)?
}
