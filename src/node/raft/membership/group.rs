//! The membership group: a Raft group that decides who belongs to the cluster and which nodes hold
//! which shard.
//!
//! Every node of the cluster holds a replica and reads from it; up to five of them vote. The leader
//! runs the [rebalancer](crate::membership::rebalancer), which carries decisions out.
//!
//! A change is committed before anything is done about it, and every step can be repeated, so a new
//! leader can continue. Shards do not depend on this group: their voters change through their
//! own logs. A cluster whose membership group has no quorum serves all requests, but cannot
//! change its members.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use oncekey_types::{NodeId, ShardId};
use serde::{Deserialize, Serialize};
use tokio::{
    sync::watch,
    time::{Instant, sleep, timeout},
};

use crate::{
    cluster::{
        exclusion::Exclusion,
        member::Announcement,
        placement::Replicas,
        state::{ClusterCommand, ClusterResult, ClusterState},
    },
    environment::throttle::Throttle,
    group::{error::LeaderError, raft_group::Group, voters::ChangeError},
    replication::{
        codec,
        types::{EntryResult, Proposal},
    },
};

/// Pause before the leader is asked again.
const RETRY_PAUSE: Duration = Duration::from_millis(50);
const ANNOUNCE_TIMEOUT: Duration = Duration::from_secs(5);
const ANNOUNCE_PAUSE: Duration = Duration::from_secs(1);

/// Asks the leader of the group to commit a command.
#[derive(Serialize, Deserialize)]
pub(crate) struct Propose(pub(crate) ClusterCommand);

pub(crate) struct MembershipGroup {
    pub(crate) group: Arc<Group>,
    pub(crate) state: watch::Receiver<Arc<ClusterState>>,
    /// Limits the Raft entries that join requests cause, so that non-members cannot flood the log.
    pub(crate) join_requests: Throttle,
    /// Whether nodes with a certificate need no operator to join.
    pub(crate) admits_by_certificate: bool,
}

impl MembershipGroup {
    /// The cluster's state as this node has applied it, which may be behind the leader's.
    pub(crate) fn state(&self) -> Arc<ClusterState> {
        Arc::clone(&self.state.borrow())
    }

    /// Receives the current state and all later ones.
    pub(crate) fn watch(&self) -> watch::Receiver<Arc<ClusterState>> {
        let mut state = self.state.clone();
        state.mark_changed();
        state
    }

    /// Submits `command` to the leader. Retries until `deadline`.
    pub(crate) async fn propose(
        &self,
        command: &ClusterCommand,
        deadline: Instant,
    ) -> Result<(), ChangeError> {
        loop {
            let left = deadline.saturating_duration_since(Instant::now());
            let ask = async |leader| {
                if leader == self.group.me {
                    return timeout(left, self.decide(command)).await.unwrap_or_default();
                }
                let reply = self.group.pool.call(leader, Propose(command.clone()), left).await;
                reply.ok().and_then(Result::ok)
            };
            let decided = match self.routing_leader() {
                Some(leader) => self.group.unless_replaced(leader, ask(leader)).await.flatten(),
                None => None,
            };

            if let Some(result) = decided {
                return result.map_err(ChangeError::Refused);
            }
            if Instant::now() + RETRY_PAUSE >= deadline {
                return Err(ChangeError::NoQuorum);
            }
            sleep(RETRY_PAUSE).await;
        }
    }

    /// Announces this node's addresses and version to the group. Retries until that is committed.
    pub(crate) async fn announce(&self, announcement: Announcement) {
        let node = self.group.me;
        let command = ClusterCommand::Announce { node, announcement };
        let warnings = Throttle::default();
        loop {
            match self.propose(&command, Instant::now() + ANNOUNCE_TIMEOUT).await {
                Ok(()) => return,
                // A refusal is not final, because the cluster may not be formed yet. If this node
                // was removed, it learns that on its next connection, and stops.
                Err(ChangeError::Refused(refusal)) if warnings.is_due() => {
                    tracing::warn!(%refusal, "the membership group rejected this node's announcement");
                }
                // There is no leader, or we have warned recently.
                Err(_) => {}
            }
            sleep(ANNOUNCE_PAUSE).await;
        }
    }

    /// Applies changes of the membership to this node's connections, and stops the node when it is
    /// removed.
    pub(crate) async fn update_connections(self: Arc<Self>) {
        let pool = &self.group.pool;
        let mut states = self.watch();
        let mut removed = BTreeSet::new();
        while states.changed().await.is_ok() {
            let state = Arc::clone(&states.borrow_and_update());
            pool.known_members.update(&state);
            pool.close_invalid();

            if state.removed.contains(&self.group.me) {
                return pool.exclude(Exclusion::Removed);
            }
            if !state.removed.is_subset(&removed) {
                state.removed.clone_into(&mut removed);
                tracing::info!(?removed, "nodes were removed from the cluster");
            }
        }
    }

    /// Answers [`Propose`].
    pub(crate) async fn answer(
        &self,
        Propose(command): Propose,
    ) -> Result<ClusterResult, LeaderError> {
        if !self.leads() {
            return Err(LeaderError::NotLeader { leader: self.group.raft_leader() });
        }
        self.decide(&command).await.ok_or(LeaderError::Unknown)
    }

    /// Commits `command` as the leader of the group. Returns `None` if this node does not lead, or
    /// the outcome is unknown.
    pub(crate) async fn decide(&self, command: &ClusterCommand) -> Option<ClusterResult> {
        let proposal = match codec::encode(command) {
            Ok(bytes) => Proposal::from(bytes),
            Err(error) => {
                tracing::error!(%error, "a change of the membership cannot be encoded");
                return None;
            }
        };

        // openraft accepts a write only if a quorum has answered the leader recently, which may not
        // be so in an idle group. The ReadIndex round makes sure of it.
        self.group.confirm_leadership(None).await.ok()?;
        match self.group.propose(proposal).await? {
            EntryResult::Decided(result) => Some(result),
            EntryResult::Outcomes(..) | EntryResult::Nothing => None,
        }
    }

    /// Whether the membership group has assigned these replicas to the shard `group`.
    pub(crate) fn wants(&self, group: ShardId, replicas: &Replicas) -> bool {
        let state = self.state();
        state.shards.get(&group).is_some_and(|placement| placement.wanted() == replicas)
    }

    pub(crate) fn leads(&self) -> bool {
        self.group.leads()
    }

    pub(crate) fn routing_leader(&self) -> Option<NodeId> {
        self.group.routing_leader()
    }
}
