//! This node's part in raising the [cluster version](crate::cluster::version).
//!
//! When an operator has set a new *target* version, the node *pins* it: it marks its data folder so
//! that older releases refuse to start on it. The node then announces that to the membership group,
//! which activates the version once all members have done so.

use std::{sync::Arc, time::Duration};

use oncekey_state_machine::ClusterVersion;
use tokio::time::sleep;

use crate::{
    cluster::{member::Announcement, state::ClusterState},
    environment::{Blocking, fault::Fault},
    membership::group::MembershipGroup,
    transport::pool::PeerPool,
};

/// Time for an announcement to reach this node's replica of the membership, before it is repeated.
const PAUSE: Duration = Duration::from_secs(1);

/// Keeps the membership group's record of this node's versions correct, and pins each new target
/// version that the node supports.
///
/// The node announces itself once it is a member, and again whenever the record differs from its
/// real versions. That happens after it has pinned a target, and when an announcement from before
/// its last restart is committed late.
pub(crate) async fn announce_versions(
    membership: Arc<MembershipGroup>,
    mut announcement: Announcement,
    blocking: Blocking,
) {
    let me = membership.group.me;
    let pool = &membership.group.pool;
    if membership.watch().wait_for(|state| state.is_admitted(me)).await.is_err() {
        return;
    }

    loop {
        announcement.info.versions.pinned = pool.identity.pinned_version();
        let versions = announcement.info.versions;
        membership.announce(announcement.clone()).await;
        sleep(PAUSE).await;

        let is_due = |state: &Arc<ClusterState>| {
            let is_outdated = state.versions_of(me) != versions;
            state.is_admitted(me) && (is_outdated || versions.should_pin(state.version.target))
        };
        if membership.watch().wait_for(is_due).await.is_err() {
            return;
        }

        let target = membership.state().version.target;
        if versions.should_pin(target) {
            pin(pool, target, &blocking).await;
        }
    }
}

/// Pins the data folder to `version`. The node stops if it cannot.
pub(crate) async fn pin(pool: &PeerPool, version: ClusterVersion, blocking: &Blocking) {
    let identity = Arc::clone(&pool.identity);
    if let Ok(Err(error)) = blocking.run(move || identity.pin_version(version)).await {
        pool.fault(&Fault::new(format!("cannot write identity.json: {error}")));
    }
}
