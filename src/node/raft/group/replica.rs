//! Requests a snapshot for a replica, and discards a replica that has moved away.
//! `repair/snapshots.rs` fetches what is requested here.
//!
//! A node that is no longer a member of a group *discards* its replica: it installs an empty
//! snapshot, which has the leader's last applied log id and membership but no records. For Raft
//! this is a snapshot like any other, so the node keeps its stored vote, still answers vote
//! requests, and knows that it must not campaign.
//!
//! Nothing reads or changes a discarded replica. If the node becomes a member again, it refuses
//! appends until it has fetched a snapshot. So nothing is ever applied to the empty state, and the
//! node cannot be elected with it.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};

use oncekey_types::{NodeId, ShardId};
use openraft::async_runtime::WatchReceiver as _;
use tokio::sync::{RwLock, RwLockReadGuard, watch};

use crate::{
    environment::fault::chain,
    replication::{
        codec::StateHeader,
        log_store::LogStore,
        plausible,
        snapshot::{ShardSnapshot, SnapshotOf},
        staging_space::StagingSpace,
        state_machine::Raft,
        types::{LogId, Vote},
    },
};

pub(crate) struct Replica {
    id: ShardId,
    raft: Raft,
    /// Set by the state machine.
    is_discarded: Arc<AtomicBool>,
    /// Each append holds a read lock. [`Self::discard`] takes the write lock, so that the log
    /// cannot grow meanwhile.
    appends: RwLock<()>,
    request: watch::Sender<Option<SnapshotRequest>>,
    pub(crate) space: Arc<StagingSpace>,
    /// Whether the replica needs a snapshot that does not fit on the disk.
    pub(crate) lacks_room: AtomicBool,
}

#[derive(Clone, Copy)]
struct SnapshotRequest {
    /// The snapshot must have this entry.
    needed: Option<LogId>,
}

impl Replica {
    pub(crate) fn new(
        id: ShardId,
        raft: Raft,
        is_discarded: Arc<AtomicBool>,
        space: Arc<StagingSpace>,
    ) -> Self {
        let appends = RwLock::default();
        let request = watch::Sender::default();
        Self { id, raft, is_discarded, appends, request, space, lacks_room: false.into() }
    }

    pub(crate) fn is_discarded(&self) -> bool {
        self.is_discarded.load(Ordering::Acquire)
    }

    /// Whether Raft waits for a snapshot.
    pub(crate) fn is_fetching(&self) -> bool {
        self.request.borrow().is_some()
    }

    /// The bytes that the running transfer has written to this disk.
    pub(crate) fn staged_bytes(&self) -> u64 {
        self.space.staged_bytes(self.id)
    }

    /// Asks for a snapshot that has the entry `needed`.
    pub(crate) fn request(&self, needed: Option<LogId>) {
        self.request.send_replace(Some(SnapshotRequest { needed }));
    }

    pub(crate) fn end_request(&self) {
        self.request.send_if_modified(|request| request.take().is_some());
    }

    pub(crate) fn requested_entry(&self) -> Option<LogId> {
        self.request.borrow().and_then(|request| request.needed)
    }

    pub(crate) async fn requested(&self) {
        let _ = self.request.subscribe().wait_for(Option::is_some).await;
    }

    pub(crate) async fn request_ended(&self) {
        let _ = self.request.subscribe().wait_for(Option::is_none).await;
    }

    /// Keeps the replica from being discarded during an append. Returns `None` if it is being
    /// discarded, or has been.
    pub(crate) fn permit_append(&self) -> Option<RwLockReadGuard<'_, ()>> {
        self.appends.try_read().ok().filter(|_| !self.is_discarded())
    }

    /// Discards the replica of this node, `me`. `leader` is the leader's vote. `header` has the
    /// last applied entry and the members of the leader's state, and must pass
    /// [`check_may_discard`].
    pub(crate) async fn discard(
        &self,
        me: NodeId,
        log: &LogStore,
        leader: Vote,
        header: StateHeader,
    ) -> Result<(), String> {
        check_may_discard(me, log.last(), &header)?;
        let _no_appends = self.appends.write().await;
        // The log may have grown meanwhile.
        check_may_discard(me, log.last(), &header)?;
        self.end_request();

        let snapshot =
            SnapshotOf { meta: header.snapshot_meta(), snapshot: ShardSnapshot::Discarded };
        let vote = self.hand_to_raft(leader, snapshot).await?;
        if !self.is_discarded() {
            return Err(format!("the node's vote {vote} is newer than the leader's"));
        }
        Ok(())
    }

    /// Tells Raft to continue after `snapshot`. Raft ignores the snapshot if this replica is
    /// already past it, or if `leader`, the leader's vote, is older than this node's. Returns this
    /// node's vote once all entries up to the snapshot are durable.
    pub(crate) async fn hand_to_raft(
        &self,
        leader: Vote,
        snapshot: SnapshotOf,
    ) -> Result<Vote, String> {
        let applied = self.raft.metrics().borrow_watched().last_applied;
        plausible::check_log_id(snapshot.meta.last_log_id, &leader, applied)?;
        let response = self.raft.install_full_snapshot(leader, snapshot).await;
        Ok(response.map_err(|error| chain(&error))?.vote)
    }
}

/// Checks that the group no longer relies on the replica of the node `me`.
///
/// The leader's `header` describes a committed state, but may be old, so the node could have been
/// added again since. To become a voter again, though, the node would have had to catch up beyond
/// the header. So if the header does not list the node, and is newer than the `last` entry in the
/// node's log, then the node is no voter and has acknowledged no later entry.
fn check_may_discard(me: NodeId, last: Option<LogId>, header: &StateHeader) -> Result<(), String> {
    if header.membership.nodes().any(|(node, _)| *node == me) {
        return Err("the node is still a member of the shard's group".to_owned());
    }
    if header.applied <= last {
        return Err("the node has later entries than the leader's state".to_owned());
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use openraft::Membership;

    use super::*;
    use crate::{cluster::member::Member, replication::types::StoredMembership};

    #[test]
    fn a_replica_may_go_only_if_a_state_newer_than_its_log_does_not_list_its_node() {
        let voter = NodeId(1);
        let learner = NodeId(2);
        let removed = NodeId(3);
        let entry = |index| Some(LogId::new(Vote::new(1, voter).leader_id, index));
        let nodes = BTreeMap::from([voter, learner].map(|node| (node, Member::default())));
        let members = Membership::new(vec![[voter].into()], nodes).unwrap();
        let membership = StoredMembership::new(entry(5), members);
        let header = StateHeader { applied: entry(9), membership, ..StateHeader::default() };
        let may_go = |(node, last)| check_may_discard(node, entry(last), &header).is_ok();
        let replicas = [(removed, 8), (removed, 9), (voter, 8), (learner, 8)];
        assert_eq!(replicas.map(may_go), [true, false, false, false]);
    }
}
