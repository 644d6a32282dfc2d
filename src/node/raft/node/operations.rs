//! What operators ask of a node: forming a cluster, changing its members, checking its replicas,
//! and showing why work is postponed.

use std::{collections::BTreeMap, time::Duration};

use futures_util::future::join_all;
use oncekey_types::{NodeId, ShardId, plural};
use tokio::time::{Instant, timeout_at};

use crate::{
    cluster::state::{ClusterState, MembershipChange},
    group::voters::{ChangeError, GroupChange},
    membership::{plan, usage::CopyProgress},
    node::running::Node,
    split::growth::SplitStatus,
    status::reports::ServerAlarm,
    upkeep::scrubber::{Check, CheckProgress},
};

/// Time for a node to report the progress of its check.
const CHECK_REPLY_TIMEOUT: Duration = Duration::from_secs(3);

impl Node {
    /// Forms a new cluster of this node and those at the peer addresses `peers`, by default
    /// [`NodeConfig::join`](crate::NodeConfig::join). None of them may belong to a cluster. The
    /// cluster begins with one shard, which gets this many `replicas`, by default three. Returns
    /// when all have agreed; the shard starts in the background.
    ///
    /// # Errors
    ///
    /// [`ChangeError::CannotBootstrap`] with the first obstacle that was found.
    pub async fn bootstrap(
        &self,
        peers: &[String],
        replicas: Option<u16>,
    ) -> Result<(), ChangeError> {
        self.inner.bootstrap.form_cluster(peers, replicas).await
    }

    /// Waits until the cluster is formed: the membership group has recorded the first shard, and
    /// both groups have a leader. From then on, the cluster needs only a majority of its nodes.
    ///
    /// # Errors
    ///
    /// [`ChangeError::Unfinished`] at the `deadline`.
    pub async fn formed(&self, deadline: Instant) -> Result<(), ChangeError> {
        let groups = &self.inner.groups;
        let formed = async {
            let _ = groups.membership.watch().wait_for(|state| state.cluster.is_some()).await;
            for group in groups.all() {
                let mut destinations = group.destination.subscribe();
                let _ = destinations.wait_for(|destination| destination.leader().is_some()).await;
            }
        };

        let why =
            "the nodes have not all connected to each other and elected leaders; see their logs";
        timeout_at(deadline, formed).await.map_err(|_| ChangeError::Unfinished(why.to_owned()))
    }

    /// Submits `change` to the membership group. Returns when it is committed, or for a replacement
    /// when the old node is removed. The change continues even if the caller stops waiting. Safe to
    /// repeat.
    ///
    /// # Errors
    ///
    /// [`ChangeError::Refused`] if the change is not allowed, [`ChangeError::NoQuorum`] if its
    /// outcome is unknown at the `deadline`, and [`ChangeError::Unfinished`] if a replacement is
    /// still under way then.
    pub async fn change_membership(
        &self,
        change: MembershipChange,
        deadline: Instant,
    ) -> Result<(), ChangeError> {
        let membership = &self.inner.groups.membership;
        membership.propose(&change.clone().into(), deadline).await?;

        let MembershipChange::Replace { old, .. } = change else { return Ok(()) };
        let mut states = membership.watch();
        let is_done = |state: &ClusterState| state.removed.contains(&old);
        let removed = async { states.wait_for(|state| is_done(state)).await.map(drop) };
        if let Ok(Ok(())) = timeout_at(deadline, removed).await {
            return Ok(());
        }

        let state = membership.state();
        let held = state.shards.values().filter(|placement| placement.includes(old)).count();
        Err(ChangeError::Unfinished(format!("node {old} still holds {}", plural(held, "shard"))))
    }

    /// Has every member scrub its replicas now. Returns each member's progress, or a message that
    /// says why it did not reply. To follow the check, call this again with the same random `id`
    /// until all members have finished.
    pub async fn check(&self, id: u64) -> BTreeMap<NodeId, Result<CheckProgress, String>> {
        let groups = &self.inner.groups;
        let ask = |node| async move {
            let reply = groups.pool.call(node, Check { id }, CHECK_REPLY_TIMEOUT).await;
            (node, reply.map_err(|error| error.to_string()))
        };
        let others = join_all(groups.pool.others().into_keys().map(ask)).await;
        others.into_iter().chain([(groups.me, Ok(self.inner.scrubber.check(id)))]).collect()
    }

    /// Corrupts this node's replica of `shard`, if it has one.
    #[cfg(feature = "test-util")]
    pub async fn corrupt(
        &self,
        shard: ShardId,
        corruption: crate::replication::applier::Corruption,
    ) {
        if let Some(shard) = self.inner.groups.shards.get(shard) {
            let _ = shard.group.applier.run(move |applier| applier.corrupt(corruption)).await;
        }
    }

    /// Whether a replica of this node has the record that [`corrupt`](Self::corrupt) adds. The
    /// record may have been added here, or copied from another node.
    #[cfg(feature = "test-util")]
    pub async fn is_corrupt(&self) -> bool {
        for shard in self.inner.groups.shards.iter() {
            if let Ok(Some(true)) = shard.group.applier.run(|applier| applier.is_corrupt()).await {
                return true;
            }
        }
        false
    }

    /// The node from which this node copied its replica of `shard`. Returns this node itself if the
    /// replica is no copy, or once its checksum has been independently confirmed.
    #[cfg(feature = "test-util")]
    pub fn source_of_state(&self, shard: ShardId) -> NodeId {
        let groups = &self.inner.groups;
        groups.get(shard).map_or(groups.me, |group| group.integrity.origin().source(groups.me))
    }

    /// Whether replicas are moving, or the rebalancer has more to move.
    pub fn is_rebalancing(&self) -> bool {
        let membership = &self.inner.groups.membership;
        let state = membership.state();
        let voters = membership.group.members().voters;
        state.cluster.is_some() && !plan::is_at_rest(&state, &self.inner.growth().health(), &voters)
    }

    /// Why repairs, drains or other moves wait, and what to do about it: a sentence for each
    /// reason.
    pub fn postponed_moves(&self) -> Vec<String> {
        let membership = &self.inner.groups.membership;
        let state = membership.state();
        if state.cluster.is_none() {
            return Vec::new();
        }

        let voters = membership.group.members().voters;
        let reasons = plan::postponed(&state, &self.inner.growth().health(), &voters);
        reasons.iter().map(ToString::to_string).collect()
    }

    /// How far the replicas that `shard` is getting have been copied.
    pub fn copy_progress(&self, shard: ShardId) -> CopyProgress {
        self.inner.growth().health().usage.progress(&self.inner.groups.membership.state(), shard)
    }

    /// The progress of the splits that are decided or due, if there are any.
    pub fn split_status(&self) -> Option<SplitStatus> {
        self.inner.growth().status()
    }

    pub fn membership_leader(&self) -> Option<NodeId> {
        self.inner.groups.membership.group.raft_leader()
    }

    /// Sets [`NodeReport::server_alarms`](crate::NodeReport::server_alarms), so that every node can
    /// show them.
    pub fn report_alarms(&self, alarms: Vec<ServerAlarm>) {
        *self.inner.reporter.server_alarms.lock() = alarms;
    }

    /// Sets one of the [shared settings](crate::NodeReport::shared_settings).
    pub fn report_setting(&self, name: &str, value: String) {
        self.inner.reporter.shared_settings.lock().insert(name.to_owned(), value);
    }

    /// Transfers leadership of `shard` to `to`, one of its voters. For tests: the rebalancer may
    /// transfer it again.
    ///
    /// # Errors
    ///
    /// If the shard is unknown, or the transfer has not succeeded by `deadline`.
    pub async fn transfer_leader(
        &self,
        shard: ShardId,
        to: NodeId,
        deadline: Instant,
    ) -> Result<(), ChangeError> {
        let groups = &self.inner.groups;
        let shard = groups.shards.get(shard).ok_or(ChangeError::UnknownShard)?;
        let change = GroupChange::TransferLeadership { to };
        shard.group.change(&change, deadline).await
    }
}
