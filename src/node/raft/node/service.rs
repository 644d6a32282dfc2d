//! Answers requests of other nodes.
//!
//! The transport checks whether the sender is a member. Non-members can only ask to join or to form
//! a cluster. Nothing is awaited before an append reaches its Raft group, so appends stay in order.
//!
//! A `String` error is sent to the other node as the reason why its call failed. Errors that the
//! sender acts on, such as [`LeaderError`], are part of the reply's type instead.

use std::sync::{Arc, OnceLock};

use futures_util::future::ready;
use oncekey_storage::state::StateEngine;
use oncekey_types::{NodeId, ShardId, limits};
use tokio::{sync::Semaphore, time};

use crate::{
    cluster::{identity::Identity, state::MEMBERSHIP_GROUP},
    environment::{Blocking, fault::chain},
    group::{
        early_commit::Announce,
        error::LeaderError,
        raft_group::Group,
        read_index::{FollowerVote, GetVote},
        voters::{ChangeFailure, ChangeGroup, GetApplied, GroupChange},
    },
    liveness::messages::{Fitness, Leads, Ping, Pong},
    membership::{
        bootstrap::{Bootstrap, FormCluster, Probe},
        discard::{self, GetHeader},
        group::Propose,
        groups::Groups,
        join::Join,
    },
    replication::{
        comparison::GetChecksum,
        integrity::{Integrity, IntegrityRegistry},
        network::{
            Append, AppendResponse, Heartbeat, InstallSnapshot, RequestVote, TransferLeader,
        },
        outgoing::{OpenSnapshot, OpenedSnapshot, PullSnapshot, SnapshotTransfers},
    },
    requests::{
        commands::ForwardWrite,
        follower_read::{FollowerRead, GetReadIndex, ReadLeader, ReadVoter},
        local_read::{self, ReadReplica},
        quota,
        remote_watch::{self, AwaitChange},
        replica_backup::{BackupTransfers, OpenBackup, OpenedBackup, PullBackup, ReplicaBackup},
    },
    shard::{
        forwarder::ForwardCommands,
        handle::Shard,
        outcomes::Outcomes,
        queue::Origin,
        shortcut::{self, Redeem},
    },
    status::reports::{GetReport, Reporter},
    transport::{
        link::KeepAlive,
        pool::{ListPeers, PeerPool},
        routes::Neighbours,
        service::{PendingReply, RawRequest, Service, UnverifiedNode, refuse},
        wire::Request as _,
    },
    upkeep::scrubber::{Check, Scrubber},
};

/// Dispatches the requests of other nodes.
///
/// It begins to serve before this node's groups have started, and until then answers only the
/// requests that need no running group. Otherwise two nodes that each need a snapshot from the
/// other in order to start would wait for each other forever.
pub(crate) struct PeerService {
    pub(crate) identity: Arc<Identity>,
    pub(crate) pool: Arc<PeerPool>,
    pub(crate) engine: StateEngine,
    pub(crate) integrity: Arc<IntegrityRegistry>,
    pub(crate) blocking: Blocking,
    pub(crate) transfers: SnapshotTransfers,
    pub(crate) started: OnceLock<Arc<Started>>,
}

/// Answers the requests that need running groups.
pub(crate) struct Started {
    pub(crate) groups: Arc<Groups>,
    pub(crate) bootstrap: Arc<Bootstrap>,
    pub(crate) reporter: Arc<Reporter>,
    pub(crate) scrubber: Arc<Scrubber>,
    /// Limits the requests that are held open until records change.
    pub(crate) long_poll_slots: Semaphore,
    pub(crate) backups: BackupTransfers,
    pub(crate) blocking: Blocking,
}

impl PeerService {
    /// Answers all requests from now on.
    pub(crate) fn open(&self, started: Started) {
        // Setting cannot fail, because the node calls this only once.
        let _ = self.started.set(Arc::new(started));
    }

    /// Answers a ping. A node that is still starting says that it leads nothing and is not fit to
    /// lead.
    fn pong(&self, from: NodeId, Ping(padding): Ping) -> Pong {
        let progress = self.identity.progress();
        let Some(groups) = self.started.get().map(|started| &started.groups) else {
            return Pong {
                leads: Leads::new(),
                progress,
                neighbours: Neighbours::new(),
                fitness: Fitness::Follower,
                is_in_reserve: false,
                padding,
            };
        };

        groups.liveness.note_ping(from);
        let leads = groups.led().collect();
        let neighbours = groups.liveness.peers().neighbours();
        let is_in_reserve = groups.disk.is_in_reserve();
        Pong { leads, progress, neighbours, fitness: groups.fitness(), is_in_reserve, padding }
    }

    /// Returns the integrity state of a group, which need not have started. Refuses ids that no
    /// group can have, because each id that a peer asks about takes memory and a directory.
    fn integrity(&self, group: ShardId) -> Result<Arc<Integrity>, String> {
        if group != MEMBERSHIP_GROUP && group.0 >= limits::SHARDS_MAX {
            return Err(unknown_shard(group));
        }
        Ok(self.integrity.of(group))
    }

    async fn open_snapshot(
        self: Arc<Self>,
        from: NodeId,
        OpenSnapshot { group, purpose }: OpenSnapshot,
    ) -> Result<OpenedSnapshot, String> {
        let integrity = self.integrity(group)?;
        let blocking = self.blocking.clone();
        let opened = blocking.run(move || {
            let store = self.engine.shard(group).map_err(|error| chain(&error))?;
            self.transfers.open(from, &store, integrity, purpose).map_err(|error| chain(&*error))
        });
        opened.await.map_err(|error| error.to_string())?
    }
}

impl Service for PeerService {
    fn answer(self: Arc<Self>, from: NodeId, request: RawRequest) -> PendingReply {
        match request.kind {
            Ping::KIND => request.answer(|ping| ready(Ok(self.pong(from, ping)))),
            KeepAlive::KIND => request.answer(|_: KeepAlive| ready(Ok(()))),
            ListPeers::KIND => request.answer(|_: ListPeers| ready(Ok(self.pool.peers()))),
            OpenSnapshot::KIND => request.answer(|request| self.open_snapshot(from, request)),
            GetChecksum::KIND => request.answer(|GetChecksum { group, subject }| async move {
                Ok(self.integrity(group)?.reply(subject).await)
            }),
            PullSnapshot::KIND => request.answer(|pull| async move {
                let pulled = self.transfers.pull(from, pull, &self.blocking).await;
                pulled.map_err(|error| chain(&*error))
            }),
            _ => match self.started.get() {
                Some(started) => Arc::clone(started).answer(from, request),
                None => refuse("the shards of the node have not started"),
            },
        }
    }

    fn answer_non_member(
        self: Arc<Self>,
        from: UnverifiedNode,
        request: RawRequest,
    ) -> PendingReply {
        let Some(started) = self.started.get().map(Arc::clone) else {
            return refuse("the node has not started");
        };

        match request.kind {
            Join::KIND => request.answer(|Join(info)| async move {
                started.groups.membership.answer_join(from, info).await
            }),
            Probe::KIND => request.answer(|_: Probe| ready(started.bootstrap.probe(&from))),
            FormCluster::KIND => request
                .answer(|FormCluster(initial)| ready(started.bootstrap.accept(&from, initial))),
            _ => refuse("only members can send this request"),
        }
    }
}

impl Started {
    fn answer(self: Arc<Self>, from: NodeId, request: RawRequest) -> PendingReply {
        match request.kind {
            Append::KIND | ForwardCommands::KIND | ForwardWrite::KIND
                if !self.groups.fence.admits(from) =>
            {
                refuse("this node is fenced, and the sender is not")
            }

            // The Raft protocol.
            Append::KIND => request.answer(|request| self.append(request)),
            Heartbeat::KIND => request.answer(move |Heartbeat(request)| async move {
                // A node whose disk hangs must not count towards the leader's quorum.
                self.group(request.group)?.check_log_progress()?;
                self.append(request).await
            }),
            Announce::KIND => request.answer(|announce: Announce| {
                ready(self.group(announce.shard).map(|group| group.note_announcement(announce)))
            }),
            RequestVote::KIND => request.answer(move |request: RequestVote| async move {
                let RequestVote { group, is_pre_vote, rpc } = request;
                let group = self.group(group)?;
                if is_pre_vote { Ok(group.pre_vote(&rpc)) } else { group.vote(rpc).await }
            }),
            TransferLeader::KIND => request.answer(move |request: TransferLeader| async move {
                let TransferLeader { group, rpc } = request;
                self.group(group)?.transfer_leader(rpc).await
            }),
            InstallSnapshot::KIND => request.answer(move |request: InstallSnapshot| async move {
                let InstallSnapshot { group, vote, needed } = request;
                let group = self.group(group)?;
                group.install_snapshot(vote, needed).await
            }),

            // Moving replicas and leaders.
            GetHeader::KIND => request.answer(|GetHeader { shard }| async move {
                discard::answer(self.shard(shard)?).await
            }),
            GetApplied::KIND => request.answer(|GetApplied { group }| {
                let applied = self.groups.get(group).and_then(|group| group.applied());
                ready(Ok(applied.map(|applied| applied.index)))
            }),
            ChangeGroup::KIND => request.answer(|request| self.change_group(request)),

            // Commands and reads of clients, which the sender passes on.
            ForwardCommands::KIND => request.answer(|request| self.submit(request)),
            ForwardWrite::KIND => request.answer(|request: ForwardWrite| async move {
                let ForwardWrite { shard, command, version, trace, timeout, ticket } = request;
                let batcher = &self.shard(shard)?.batcher;
                if quota::check(&self.groups, shard, &command).is_err() {
                    return Ok(Err(LeaderError::Overloaded));
                }

                // The command may need a cluster version that this node has not seen yet.
                batcher.raise_version(version);
                let origin = Origin { ticket, ..Origin::traced(trace) };
                let reply = time::timeout(timeout, batcher.submit(*command, origin)).await;
                Ok(reply.unwrap_or(Err(LeaderError::Unknown)))
            }),
            Redeem::KIND => request.answer(|request: Redeem| async move {
                Ok(shortcut::answer(self.group(request.shard)?, request).await)
            }),
            ReadVoter::KIND => request.answer(|request: ReadVoter| async move {
                let ReadVoter { shard, query, leader, timeout } = request;
                let read =
                    FollowerRead { shard: self.shard(shard)?, query: &query, leader, timeout };
                let reply = time::timeout(timeout, read.run_here()).await;
                Ok(reply.unwrap_or(Err(LeaderError::Unknown)))
            }),
            GetVote::KIND => {
                request.answer(|GetVote { shard }| async move { Ok(self.group(shard)?.log.vote()) })
            }
            ReadLeader::KIND => {
                request.answer(move |ReadLeader { shard, query, vote }| async move {
                    let asker = vote.map(|vote| FollowerVote { follower: from, vote });
                    Ok(self.shard(shard)?.query_as_leader(&query, asker).await)
                })
            }
            GetReadIndex::KIND => request.answer(move |request: GetReadIndex| async move {
                let group = &self.shard(request.shard)?.group;
                let asker = request.vote.map(|vote| FollowerVote { follower: from, vote });
                if request.takes_commit != Some(true) {
                    group.announce_commits_after(request.committed);
                }
                Ok(group.read_index(asker).await)
            }),
            ReadReplica::KIND => request.answer(|ReadReplica { shard, query }| async move {
                let shard = self.shard(shard)?;
                local_read::read(&self.groups, shard, &query).await.map_err(|fault| chain(&fault))
            }),
            AwaitChange::KIND => request.answer(|request| async move {
                let answer =
                    remote_watch::answer(&self.long_poll_slots, &self.groups, request).await;
                answer.map_err(|fault| chain(&fault))
            }),

            // Backups, changes of the membership, and monitoring.
            OpenBackup::KIND => request.answer(move |request| self.open_backup(from, request)),
            PullBackup::KIND => request.answer(move |pull| async move {
                self.backups.pull(from, pull, &self.blocking).await.map_err(|error| chain(&*error))
            }),
            Propose::KIND => request
                .answer(|request| async move { Ok(self.groups.membership.answer(request).await) }),
            GetReport::KIND => request.answer(|_: GetReport| ready(Ok(self.reporter.report()))),
            Check::KIND => request.answer(|Check { id }| ready(Ok(self.scrubber.check(id)))),

            kind => refuse(&format!("unknown kind of request: {kind}")),
        }
    }

    fn shard(&self, id: ShardId) -> Result<&Arc<Shard>, String> {
        self.groups.shards.get(id).ok_or_else(|| unknown_shard(id))
    }

    fn group(&self, id: ShardId) -> Result<&Arc<Group>, String> {
        self.groups.get(id).ok_or_else(|| unknown_shard(id))
    }

    async fn append(
        self: Arc<Self>,
        Append { group, rpc }: Append,
    ) -> Result<AppendResponse, String> {
        match self.group(group)?.append(rpc).await? {
            AppendResponse::Success if self.groups.is_out_of_space(group) => {
                Ok(AppendResponse::Backlogged)
            }
            response => Ok(response),
        }
    }

    async fn open_backup(
        self: Arc<Self>,
        from: NodeId,
        request: OpenBackup,
    ) -> Result<OpenedBackup, String> {
        let opened = ReplicaBackup::catch_up_and_open(&self.groups, &self.blocking, request).await;
        let backup = opened.map_err(|error| chain(&error))?;
        self.backups.add(from, backup).map_err(|error| chain(&*error))
    }

    async fn change_group(
        self: Arc<Self>,
        ChangeGroup { group, change }: ChangeGroup,
    ) -> Result<Result<(), ChangeFailure>, String> {
        // The sender may be a deposed leader of the membership group, with an outdated plan.
        if let GroupChange::SetMembers { to, .. } = &change
            && !self.groups.membership.wants(group, to)
        {
            let reason = "the membership group has not decided on these replicas".to_owned();
            return Ok(Err(ChangeFailure::Other(reason)));
        }

        Ok(self.group(group)?.change_as_leader(&change).await)
    }

    /// Proposes forwarded commands in one entry, and replies with their outcomes. If this node does
    /// not lead, it does not forward them again: the sender retries.
    async fn submit(
        self: Arc<Self>,
        ForwardCommands { shard, commands, version, traces, timeout, ticket }: ForwardCommands,
    ) -> Result<Result<Outcomes, LeaderError>, String> {
        let shard = self.shard(shard)?;
        shard.batcher.raise_version(version);

        let origin = Origin { traces, ticket };
        let reply = time::timeout(timeout, shard.batcher.submit_all(commands, origin)).await;
        Ok(match reply.unwrap_or(Err(LeaderError::Unknown)) {
            Ok((outcomes, index)) => {
                Outcomes::encode(outcomes, index, &self.blocking).await.ok_or(LeaderError::Unknown)
            }
            Err(error) => Err(error),
        })
    }
}

fn unknown_shard(id: ShardId) -> String {
    format!("the cluster has no shard {id}")
}
