//! What the server asks of a node for its clients: commands, reads and backups.

use std::{collections::BTreeSet, io};

use oncekey_state_machine::{
    command::{Command, Fetch},
    outcome::{Outcome, ShardMeta},
    query::{Query, QueryResult},
};
use oncekey_types::{HashRange, NodeId, ShardId, UserHash, UserId};
use tokio::time::Instant;

use crate::{
    environment::fault::Fault,
    membership::fencing,
    node::running::Node,
    requests::{
        backup::{self, Backup, LocalReplica},
        commands::{self, Committed},
        error::{BackupError, SubmitError},
        local_read::{self, LocalRead},
        queries::{self, LinearizableRead},
        remote_watch, routing,
    },
    status::count::{self, UserCount},
};

impl Node {
    /// Takes the bundles of a user. Repeating the fetch with the same idempotency key gets the same
    /// one-time prekeys.
    ///
    /// # Errors
    ///
    /// See [`SubmitError`]. Bundles may have been handed out, unless the error says otherwise.
    pub async fn fetch(&self, fetch: Fetch, deadline: Instant) -> Result<Committed, SubmitError> {
        let hash = UserHash::of(&fetch.user);
        let command = Box::new(Command::Fetch(fetch));
        commands::submit_to_owner(&self.inner.groups, hash, command, deadline).await
    }

    /// Applies `command` to the shard of `user`, once. The caller must have authenticated and
    /// validated it, because the leader proposes it as it is.
    ///
    /// # Errors
    ///
    /// See [`SubmitError`]. The command may have been applied, unless the error says otherwise.
    pub async fn write(
        &self,
        user: &UserId,
        command: Command,
        deadline: Instant,
    ) -> Result<Committed, SubmitError> {
        commands::submit_to_owner(
            &self.inner.groups,
            UserHash::of(user),
            Box::new(command),
            deadline,
        )
        .await
    }

    /// Returns the shard that owns `hash`, with its metadata. The read is linearizable, but a split
    /// may move the hash right afterwards.
    ///
    /// # Errors
    ///
    /// As for [`query`](Self::query).
    pub async fn owner(
        &self,
        hash: UserHash,
        deadline: Instant,
    ) -> Result<(ShardId, ShardMeta), SubmitError> {
        let (shard, meta, _) = routing::read_owner(&self.inner.groups, hash, deadline).await?;
        Ok((shard, meta))
    }

    /// Whether this node leads the first shard, which has the transparency log.
    pub fn leads_tlog(&self) -> bool {
        self.inner.groups.get(ShardId::FIRST).is_some_and(|group| group.leads())
    }

    /// Applies a step of a restore or of the transparency log to `shard`.
    ///
    /// # Errors
    ///
    /// See [`SubmitError`]. The step may have been taken, unless the error says otherwise.
    pub async fn write_to_shard(
        &self,
        shard: ShardId,
        step: Command,
        deadline: Instant,
    ) -> Result<Outcome, SubmitError> {
        let groups = &self.inner.groups;
        let shard = groups.shards.get(shard).ok_or(SubmitError::NoQuorum(shard))?;
        let (outcome, _) = commands::submit(groups, shard, &step, deadline).await?.value;
        Ok(outcome)
    }

    /// Reads linearizably from the shard of the query's user.
    ///
    /// # Errors
    ///
    /// [`SubmitError::NoQuorum`] if no leader of that shard answers in time, and
    /// [`SubmitError::Fault`] if this node has failed.
    pub async fn query(
        &self,
        query: &Query,
        deadline: Instant,
    ) -> Result<LinearizableRead, SubmitError> {
        queries::read(&self.inner.groups, query, deadline).await
    }

    /// Reads from this node's replica, without a quorum. Returns `None` if this node has no usable
    /// replica that owns the query's user.
    ///
    /// # Errors
    ///
    /// A [`Fault`] of the disk, which stops the node.
    pub async fn query_local(&self, query: &Query) -> Result<Option<LocalRead>, Fault> {
        local_read::read_own(&self.inner.groups, query).await
    }

    /// Reads from this node's replica, or else from the nearest one that answers. Needs no quorum.
    /// Returns `None` if no replica answers before `deadline`.
    ///
    /// # Errors
    ///
    /// A [`Fault`] of the disk, which stops the node.
    pub async fn query_any_replica(
        &self,
        query: &Query,
        deadline: Instant,
    ) -> Result<Option<LocalRead>, Fault> {
        local_read::read_any(&self.inner.groups, query, deadline).await
    }

    /// Waits until the leader's result for `query` differs from `known`.
    ///
    /// This is for a node without a replica of the user. On a node that has one, it never returns;
    /// use [`watch`](Self::watch) there.
    pub async fn remote_change(&self, query: &Query, known: &QueryResult) {
        remote_watch::changed(&self.inner.groups, query, known).await;
    }

    /// Begins a backup of the users up to and including the hash `last`, from the start of their
    /// shard's range or as far down as about a gigabyte reaches.
    ///
    /// The shard owns these users at some moment during this call. A split may begin to move them
    /// away before the replica's view is opened. The view then has their records as of that moment,
    /// so it still has every write from before the call.
    ///
    /// # Errors
    ///
    /// [`BackupError::Unanswered`] if the shard has no quorum. Otherwise the error of the last
    /// replica that was tried.
    pub async fn backup(&self, last: UserHash, deadline: Instant) -> Result<Backup, BackupError> {
        backup::begin(&self.inner.groups, last, deadline).await
    }

    /// Stops the cluster from acknowledging the commands of clients, or lets it do that again. This
    /// needs no quorum. Returns the members that have not confirmed it within a few seconds.
    ///
    /// # Errors
    ///
    /// If this node cannot write to its disk.
    pub async fn set_fence(&self, is_fenced: bool) -> io::Result<BTreeSet<NodeId>> {
        fencing::set(&self.inner.groups, is_fenced).await
    }

    pub fn is_fenced(&self) -> bool {
        self.inner.groups.fence.state().is_fenced
    }

    /// The replicas from which [`backup_replica`](Self::backup_replica) can read.
    pub fn local_replicas(&self) -> impl Iterator<Item = LocalReplica> {
        backup::local_replicas(&self.inner.groups)
    }

    /// Begins a backup without a quorum, which may lack the newest commands. It reads this node's
    /// newest replica that has the last hash of `wanted`, and covers as much of `wanted` as that
    /// replica has and a file holds.
    ///
    /// # Errors
    ///
    /// [`BackupError::NoReplica`] if this node has no such replica. It also fails if the replica is
    /// unreadable, is being restored, or has just lost these users in a split.
    pub async fn backup_replica(&self, wanted: HashRange) -> Result<Backup, BackupError> {
        backup::begin_without_quorum(&self.inner.groups, wanted).await
    }

    /// Counts the users and devices in all shards. A change shows within about a second. For a
    /// shard whose nodes are all down, the last reported numbers are used.
    ///
    /// Returns `None` until the cluster is formed and this node has had a report of every shard
    /// that has users.
    pub fn user_count(&self) -> Option<UserCount> {
        let placement = self.status().placement;
        let others = self.others().into_values().filter_map(|health| health.report);
        let reports = others.map(|(report, _)| report).chain([self.report()]);
        count::users(&placement, reports)
    }
}
