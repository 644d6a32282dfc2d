//! How a node gets the state of a group, and how it gives it up.
//!
//! A snapshot is fetched by a task of its own, so it takes as long as it needs and outlives connections. The leader
//! only polls for its completion.
//!
//! A node that is no longer a member *discards* its replica: it installs a snapshot of the leader without the
//! records. For Raft this is a snapshot like any other, so the node keeps its vote, goes on voting, and knows that it
//! must not campaign. If it becomes a member again, it refuses appends until it has fetched the records. So nothing
//! is ever applied to the empty state, and the node cannot be elected with it.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use oncekey_storage::state::ShardStore;
use oncekey_types::NodeId;
use openraft::async_runtime::WatchReceiver as _;
use parking_lot::Mutex;
use tokio::{
    sync::{RwLock, RwLockReadGuard, watch},
    task::JoinSet,
    time::{sleep, timeout},
};

use crate::{
    environment::{Blocking, fault::chain, throttle::Throttle},
    replication::{
        codec::StateHeader,
        log_store::LogStore,
        network::INSTALL_HELD_FOR,
        plausible,
        snapshot::{SnapshotOf, StagedSnapshot},
        state_machine::Raft,
        transfer,
        types::{LogId, Vote},
    },
    transport::pool::PeerPool,
};

/// Pause after a failure, because the leader asks again at once.
const FAILURE_PAUSE: Duration = Duration::from_millis(200);

pub(crate) struct Replica {
    installer: Arc<Installer>,
    /// The last fetch; there is one at a time.
    fetch: Mutex<Option<SnapshotFetch>>,
    /// Shared by the appends that are in progress, and locked while the replica is discarded.
    appends: RwLock<()>,
}

pub(crate) struct Installer {
    pub(crate) raft: Raft,
    pub(crate) store: ShardStore,
    pub(crate) pool: Arc<PeerPool>,
    pub(crate) blocking: Blocking,
    /// Set by the state machine.
    pub(crate) is_discarded: Arc<AtomicBool>,
    pub(crate) warnings: Throttle,
}

/// Dropping it ends the fetch.
struct SnapshotFetch {
    leader: Vote,
    /// The snapshot must have this entry.
    needed: Option<LogId>,
    /// The vote of this node after the installation.
    result: watch::Receiver<Option<Result<Vote, String>>>,
    _task: JoinSet<()>,
}

impl Replica {
    pub(crate) fn new(installer: Installer) -> Self {
        Self { installer: Arc::new(installer), fetch: Mutex::default(), appends: RwLock::default() }
    }

    pub(crate) fn is_discarded(&self) -> bool {
        self.installer.is_discarded.load(Ordering::Acquire)
    }

    pub(crate) fn is_fetching(&self) -> bool {
        self.fetch.lock().as_ref().is_some_and(SnapshotFetch::is_running)
    }

    pub(crate) fn stop_fetching(&self) {
        self.fetch.lock().take();
    }

    /// Keeps the replica from being discarded during an append. Returns `None` if it is being discarded, or has been.
    pub(crate) fn permit_append(&self) -> Option<RwLockReadGuard<'_, ()>> {
        self.appends.try_read().ok().filter(|_| !self.is_discarded())
    }

    /// Starts to fetch the records of a discarded replica from `leader`, unless they are on their way.
    pub(crate) fn fetch_again(&self, leader: Vote) {
        let mut fetch = self.fetch.lock();
        let is_in_progress = |fetch: &SnapshotFetch| fetch.is_running() && fetch.leader >= leader;
        if !fetch.as_ref().is_some_and(is_in_progress) && self.is_discarded() {
            *fetch = Some(self.start(leader, None));
        }
    }

    /// Fetches and installs a snapshot of `leader` that has the entry `needed`. Returns this node's vote when that
    /// is done, or none after a short time; the next call then goes on waiting.
    pub(crate) async fn install(
        &self,
        leader: Vote,
        needed: Option<LogId>,
    ) -> Result<Option<Vote>, String> {
        let mut result = {
            let mut slot = self.fetch.lock();
            let is_newer = |fetch: &&SnapshotFetch| fetch.is_running() && fetch.leader > leader;
            if let Some(newer) = slot.as_ref().filter(is_newer) {
                return Err(format!(
                    "a snapshot is being fetched from the leader {}",
                    newer.leader
                ));
            }
            let same = slot.take().filter(|fetch| {
                let has_failed = matches!(*fetch.result.borrow(), Some(Err(_)));
                fetch.leader == leader && fetch.needed == needed && !has_failed
            });
            let fetch = same.unwrap_or_else(|| self.start(leader, needed));
            slot.insert(fetch).result.clone()
        };
        match timeout(INSTALL_HELD_FOR, result.wait_for(Option::is_some)).await {
            Ok(Ok(result)) => result.clone().transpose(),
            Ok(Err(_)) => Err("the snapshot transfer was cancelled".to_owned()),
            Err(_) => Ok(None),
        }
    }

    fn start(&self, leader: Vote, needed: Option<LogId>) -> SnapshotFetch {
        let (sender, result) = watch::channel(None);
        let installer = Arc::clone(&self.installer);
        let mut task = JoinSet::new();
        task.spawn(async move {
            let result = installer.fetch(leader, needed).await;
            if let Err(error) = &result {
                if installer.warnings.is_due() {
                    let shard = installer.store.id();
                    tracing::warn!(%shard, error, "cannot get a snapshot; starting again");
                }
                sleep(FAILURE_PAUSE).await;
            }
            sender.send_replace(Some(result));
        });
        SnapshotFetch { leader, needed, result, _task: task }
    }

    /// Discards the replica of the node `me`, if the `header` of the state of `leader` allows that.
    pub(crate) async fn discard(
        &self,
        me: NodeId,
        log: &LogStore,
        leader: Vote,
        header: StateHeader,
    ) -> Result<(), String> {
        check_may_discard(me, log.last(), &header)?;
        let Installer { store, blocking, .. } = &*self.installer;
        let staging = transfer::stage(blocking, store).await.map_err(|error| chain(&*error))?;
        let _no_appends = self.appends.write().await;
        // The log may have grown meanwhile.
        check_may_discard(me, log.last(), &header)?;
        self.stop_fetching();
        let header = StateHeader { is_discarded: true, ..header };
        let vote = self.installer.install(leader, StagedSnapshot { staging, header }).await?;
        if !self.is_discarded() {
            return Err(format!("the node's vote {vote} is newer than the leader's"));
        }
        Ok(())
    }
}

/// The leader's `header` may be old, but it is committed. If it does not list the node `me` and is newer than the
/// `last` entry in that node's log, then the node has acknowledged nothing since it was removed, and no leader can have
/// made it a voter again.
fn check_may_discard(me: NodeId, last: Option<LogId>, header: &StateHeader) -> Result<(), String> {
    if header.membership.nodes().any(|(node, _)| *node == me) {
        return Err("the node is still a member of the shard's group".to_owned());
    }
    if header.applied <= last {
        return Err("the node has later entries than the leader's state".to_owned());
    }
    Ok(())
}

impl SnapshotFetch {
    fn is_running(&self) -> bool {
        self.result.borrow().is_none()
    }
}

impl Installer {
    async fn fetch(&self, leader: Vote, needed: Option<LogId>) -> Result<Vote, String> {
        let Self { pool, blocking, store, .. } = self;
        let fetched =
            transfer::fetch(pool, blocking, leader.leader_id.node_id, store, needed).await;
        let fetched = fetched.map_err(|error| chain(&*error))?;
        let vote = self.install(leader, fetched).await?;
        if vote == leader && self.is_discarded.load(Ordering::Acquire) {
            return Err("the snapshot is from before the replica was discarded".to_owned());
        }
        Ok(vote)
    }

    /// Raft installs the snapshot if it is newer than the state, and its leader is not outdated.
    async fn install(&self, leader: Vote, fetched: StagedSnapshot) -> Result<Vote, String> {
        let applied = self.raft.metrics().borrow_watched().last_applied;
        plausible::check_log_id(fetched.header.applied, &leader, applied)?;
        let meta = fetched.header.snapshot_meta();
        let snapshot = SnapshotOf { meta, snapshot: Some(fetched) };
        let response = self.raft.install_full_snapshot(leader, snapshot).await;
        Ok(response.map_err(|error| chain(&error))?.vote)
    }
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
