//! Transfers leadership away from this node while it is on *standby*, which means that it should
//! lead a group only if no other node can.
//!
//! A node is on standby while it is not [fit](Groups::fitness) to lead, while its clock is wrong or
//! no majority confirms it, and while an operator has paused it.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use oncekey_types::NodeId;

use crate::{group::voters::GroupChange, membership::groups::Groups};

const CHECK_EVERY: Duration = Duration::from_secs(1);

/// Transfers leadership to other nodes while this one is on standby.
pub(crate) async fn run(groups: Arc<Groups>) {
    let mut ticks = groups.pool.ticks.every(CHECK_EVERY);

    loop {
        ticks.tick().await;

        groups.clock.log_change();
        if !groups.is_on_standby(groups.me) {
            continue;
        }

        // Consider only active nodes, because a draining node would have to give the leadership up
        // again.
        let state = groups.membership.state();
        let can_lead =
            |node: NodeId| groups.liveness.peers().is_alive(node) && !groups.is_on_standby(node);
        let able: BTreeSet<NodeId> = state.active().filter(|node| can_lead(*node)).collect();

        for group in groups.all().filter(|group| group.leads()) {
            let mut voters = &group.members().voters & &able;
            // A voter that is being removed from this shard would also have to give the leadership
            // up again.
            if let Some(placement) = state.shards.get(&group.id) {
                voters.retain(|voter| placement.wanted().voters.contains(voter));
            }

            let Some(to) = group.transfer_target(&voters) else { continue };
            let transfer = GroupChange::TransferLeadership { to };
            if let Err(error) = group.change_as_leader(&transfer).await {
                tracing::debug!(shard = %group.name(), ?error, "leadership was not transferred");
            }
        }
    }
}
