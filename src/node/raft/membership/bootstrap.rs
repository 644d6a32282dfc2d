//! Forms a cluster of nodes with empty disks.
//!
//! Only an operator forms a cluster, so that nodes whose disks are not mounted never form a new,
//! empty one by accident. It takes three steps:
//!
//! 1. The node that the operator asks sends a [`Probe`] to all others. That changes nothing on
//!    them, so a wrong address does no harm.
//! 2. It sends them the list of initial members ([`FormCluster`]), and each stores that list. A
//!    disk accepts only one such list in its life.
//! 3. The node with the lowest id waits until all initial members have connected to each other, and
//!    then initializes the membership group and the only shard. By then each has stored the others'
//!    *incarnations*, the random ids of their disks. So a node that later returns with an empty
//!    disk is always recognized.
//!
//! The last step continues after a restart. It has no timeout, but logs which nodes are missing.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use oncekey_state_machine::ClusterVersion;
use oncekey_types::NodeId;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};

use crate::{
    cluster::{
        identity::Identity,
        initial_members::InitialMembers,
        member::{Incarnation, Member},
    },
    environment::fault::Fault,
    group::voters::ChangeError,
    membership::groups::Groups,
    transport::{
        pool::{ListPeers, PeerPool},
        service::UnverifiedNode,
    },
};

const PAUSE: Duration = Duration::from_millis(50);
const CALL_TIMEOUT: Duration = Duration::from_secs(2);
const LOG_EVERY: Duration = Duration::from_secs(5);

/// Asks whether the two nodes could form a cluster. Changes nothing on the receiving node.
#[derive(Serialize, Deserialize)]
pub(crate) struct Probe;

/// A node that can form a cluster.
#[derive(Serialize, Deserialize)]
pub(crate) struct FreshNode {
    pub(crate) incarnation: Incarnation,
    pub(crate) member: Member,
    pub(crate) supported_version: ClusterVersion,
}

/// Asks a node to form a cluster with these nodes.
#[derive(Serialize, Deserialize)]
pub(crate) struct FormCluster(pub(crate) InitialMembers);

/// This node's part in forming a cluster.
pub(crate) struct Bootstrap {
    pub(crate) identity: Arc<Identity>,
    pub(crate) groups: Arc<Groups>,
    /// The addresses in `cluster.join`.
    pub(crate) join: Vec<String>,
    pub(crate) supported_version: ClusterVersion,
}

impl Bootstrap {
    /// Initializes the Raft groups of a new cluster, if this node is the first voter and has not
    /// done so yet.
    pub(crate) async fn form_groups(self: Arc<Self>, initial: InitialMembers) {
        let me = self.identity.node;
        let voters = initial.voters();
        let is_first = voters.keys().next() == Some(&me);
        if !is_first {
            return;
        }

        let groups = [&self.groups.shards.first().group, &self.groups.membership.group];
        let pristine: Vec<_> = groups.into_iter().filter(|group| group.log.is_pristine()).collect();
        if pristine.is_empty() {
            return;
        }

        wait_until_connected(&self.identity, &self.groups.pool, &initial).await;
        for group in pristine {
            if let Err(error) = group.initialize(voters.clone()).await {
                // Another node has just replicated its log to us, so there is nothing left to do.
                tracing::debug!(shard = %group.name(), error, "the group already exists");
            }
        }
        tracing::info!(node = %me, members = initial.nodes.len(), "the cluster is formed");
    }

    /// Forms a cluster of this node and those at `peers`, or in `cluster.join` if there are none.
    /// Safe to repeat.
    pub(crate) async fn form_cluster(
        self: &Arc<Self>,
        peers: &[String],
        replicas: Option<u16>,
    ) -> Result<(), ChangeError> {
        let own = self.identity.node;
        let pool = &self.groups.pool;

        // Collect the members. The cluster starts at the highest version that all of them support.
        let member = pool.member(own).unwrap_or_default();
        let mut nodes = BTreeMap::from([(own, (member, self.identity.incarnation))]);
        let mut version = self.supported_version;
        for address in if peers.is_empty() { self.join.as_slice() } else { peers } {
            let reply = pool.ask(address, &Probe).await.map_err(cannot_bootstrap)?;
            let (node, FreshNode { incarnation, member, supported_version }) = reply;
            version = version.min(supported_version);
            // Two addresses may lead to the same node, or to this one.
            let previous = nodes.insert(node, (member, incarnation));
            if previous.is_some_and(|(_, previous)| previous != incarnation) {
                return Err(cannot_bootstrap(format!("two nodes have the id {node}")));
            }
        }

        // Have every member store the list, this node last.
        let initial = InitialMembers { nodes, replicas, version };
        self.check(&initial).map_err(cannot_bootstrap)?;
        for (_, (member, _)) in initial.nodes.iter().filter(|(node, _)| **node != own) {
            let asked = pool.ask(&member.peer, &FormCluster(initial.clone())).await;
            asked.map_err(cannot_bootstrap)?;
        }
        self.take_part(initial).map_err(cannot_bootstrap)
    }

    /// Answers [`FormCluster`].
    pub(crate) fn accept(
        self: &Arc<Self>,
        other: &UnverifiedNode,
        initial: InitialMembers,
    ) -> Result<(), String> {
        if !initial.has(other.node, other.incarnation) {
            return Err(format!("node {} is not an initial member itself", other.node));
        }
        initial.nodes.values().try_for_each(|(member, _)| member.check())?;
        self.take_part(initial)
    }

    /// Stores the initial members, and initializes the groups in the background.
    fn take_part(self: &Arc<Self>, initial: InitialMembers) -> Result<(), String> {
        self.check(&initial)?;
        let me = self.identity.node;
        let is_repeated = self.identity.initial_members().is_some();

        match self.identity.save_initial_members(&initial) {
            Ok(true) => {}
            Ok(false) => {
                return Err(format!("node {me} is already forming a cluster with other nodes"));
            }
            Err(error) => {
                self.groups.pool.fault(&Fault::new(format!("cannot write identity.json: {error}")));
                return Err(format!("node {me} is shutting down"));
            }
        }

        self.groups.pool.known_members.add_initial(&initial);
        if !is_repeated {
            tokio::spawn(Arc::clone(self).form_groups(initial));
        }
        Ok(())
    }

    /// Checks that this node can form a cluster with `initial`, or has already agreed to that.
    fn check(&self, initial: &InitialMembers) -> Result<(), String> {
        let me: NodeId = self.identity.node;
        if !initial.has(me, self.identity.incarnation) {
            return Err(format!("node {me} is not among the initial members"));
        }
        if initial.version > self.supported_version {
            return Err(format!("node {me} does not support cluster version {}", initial.version));
        }

        // Check freshness before looking for a stored list, because a concurrent request may store
        // the same list between the two reads. In the opposite order, we would first find no list,
        // then find that the node already belongs to a cluster, and wrongly refuse.
        let fresh = self.check_fresh();
        if self.identity.initial_members().is_some_and(|known| known == *initial) {
            return Ok(());
        }
        fresh
    }

    /// Answers [`Probe`].
    pub(crate) fn probe(&self, other: &UnverifiedNode) -> Result<FreshNode, String> {
        match self.identity.initial_members() {
            Some(initial) if initial.has(other.node, other.incarnation) => {}
            Some(_) | None => self.check_fresh()?,
        }

        let member = self.groups.pool.member(self.identity.node).unwrap_or_default();
        Ok(FreshNode {
            incarnation: self.identity.incarnation,
            member,
            supported_version: self.supported_version,
        })
    }

    /// Fails if this node belongs to a cluster, or has asked to join one.
    fn check_fresh(&self) -> Result<(), String> {
        let me = self.identity.node;
        let is_used = self.groups.all().any(|group| !group.log.is_pristine());
        if self.identity.initial_members().is_some() || is_used {
            return Err(format!("node {me} already belongs to a cluster"));
        }
        if self.groups.pool.known_members.waiting.lock().is_some() {
            return Err(format!(
                "node {me} has asked to join a cluster: admit it there, or remove that cluster \
                 from its cluster.join"
            ));
        }
        Ok(())
    }
}

/// Waits until all initial members have stored the list of members, and have connected to each
/// other.
async fn wait_until_connected(identity: &Identity, pool: &PeerPool, initial: &InitialMembers) {
    let all: BTreeSet<NodeId> = initial.nodes.keys().copied().collect();
    let me = identity.node;
    let mut log_at = Instant::now() + LOG_EVERY;
    let mut notified = BTreeSet::new();

    loop {
        let mut missing = BTreeMap::new();
        for (node, (member, _)) in initial.nodes.iter().filter(|(node, _)| **node != me) {
            // Send the list again, because the operator's request may have ended before it reached
            // this member. Without the list, the member would connect all the same, but could still
            // be made part of another cluster.
            if !notified.contains(node) {
                if let Err(error) = pool.ask(&member.peer, &FormCluster(initial.clone())).await {
                    missing.insert(*node, error);
                    continue;
                }
                notified.insert(*node);
            }

            match pool.call(*node, ListPeers, CALL_TIMEOUT).await {
                Ok(peers) => {
                    let known: BTreeSet<NodeId> = peers.known.into_iter().chain([*node]).collect();
                    if let Some(other) = all.difference(&known).next() {
                        missing.insert(*node, format!("it has not connected to node {other}"));
                    }
                }
                Err(error) => {
                    missing.insert(*node, error.to_string());
                }
            }
        }

        if missing.is_empty() {
            return;
        }
        if Instant::now() >= log_at {
            tracing::info!(
                ?missing,
                "the cluster forms when all members have connected to each other"
            );
            log_at = Instant::now() + LOG_EVERY;
        }
        sleep(PAUSE).await;
    }
}

fn cannot_bootstrap(reason: impl Into<String>) -> ChangeError {
    ChangeError::CannotBootstrap(reason.into())
}
