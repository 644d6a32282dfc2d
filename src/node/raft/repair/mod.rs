//! Finds damage in a replica, and replaces its state by a snapshot.

mod compare;
pub(crate) mod scrub;
mod snapshots;

use std::sync::Arc;

use tokio::task::JoinSet;

use crate::group::raft_group::Group;

/// Starts the tasks that keep the replica of `group` intact.
pub(crate) fn spawn_tasks(group: &Arc<Group>, tasks: &mut JoinSet<()>) {
    tasks.spawn(compare::run(Arc::clone(group)));
    tasks.spawn(snapshots::run(Arc::clone(group)));
}
