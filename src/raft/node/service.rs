//! Answers requests of other nodes.
//!
//! A node may only speak for itself: a request on behalf of another node, or on behalf of a client without
//! that client's own request, is refused. Only members can send requests; the transport checks
//! that. Nothing is awaited before an append reaches its Raft group, so appends stay in order.

use std::sync::{Arc, OnceLock};

use futures_util::future::ready;
use oncekey_state_machine::{
    command::{Command, RestoreStep, TlogStep},
    outcome::Outcome,
};
use oncekey_storage::state::StateEngine;
use oncekey_types::{HashRange, LogIndex, NodeId, ShardId, limits};
use tokio::sync::Semaphore;

use crate::{
    cluster::{identity::Identity, state::MEMBERSHIP_GROUP},
    environment::{Blocking, DeriveCommand, fault::chain},
    group::{
        batcher::LeaderError,
        forwarder::{ForwardCommands, Outcomes},
        leadership::GetApplied,
        liveness::{Fitness, Leads, Ping, Pong},
        raft_group::Group,
        shard::Shard,
        voters::{ChangeFailure, ChangeGroup, GroupChange},
    },
    membership::{
        bootstrap::{Bootstrap, FormCluster, Probe},
        discard::{self, GetHeader},
        group::Propose,
        groups::Groups,
        join::Join,
    },
    node::{
        follower_read::{self, GetReadIndex, ReadApplied, ReadLeader},
        local_read::{self, ReadReplica},
        remote_watch::{self, AwaitChange},
        replica_backup::{BackupTransfers, OpenBackup, OpenedBackup, PullBackup, ReplicaBackup},
        reports::{GetReport, Reporter},
        requests::ForwardRequest,
        scrubber::{Check, Scrubber},
    },
    replication::{
        comparison::GetChecksum,
        integrity::{Integrity, IntegrityRegistry},
        network::{
            Append, AppendResponse, Heartbeat, InstallSnapshot, RequestVote, TransferLeader,
            is_plausible,
        },
        outgoing::{OpenSnapshot, OpenedSnapshot, PullSnapshot, SnapshotTransfers},
        types::Vote,
    },
    transport::{
        link::KeepAlive,
        pool::{ListPeers, PeerPool},
        routes::Neighbours,
        service::{PendingReply, RawRequest, Service, UnverifiedNode, refuse},
        wire::Request as _,
    },
};

/// At first answers only requests that need no running shard, because other nodes may need a
/// snapshot before they can start.
pub(crate) struct PeerService {
    pub(crate) identity: Arc<Identity>,
    pub(crate) pool: Arc<PeerPool>,
    pub(crate) engine: StateEngine,
    pub(crate) integrity: Arc<IntegrityRegistry>,
    pub(crate) blocking: Blocking,
    pub(crate) transfers: SnapshotTransfers,
    pub(crate) started: OnceLock<Arc<Started>>,
}

/// Answers the other requests, once all shards have started.
pub(crate) struct Started {
    pub(crate) groups: Arc<Groups>,
    pub(crate) bootstrap: Arc<Bootstrap>,
    pub(crate) reporter: Arc<Reporter>,
    pub(crate) scrubber: Arc<Scrubber>,
    /// Limits the requests that are held open until records change.
    pub(crate) held: Semaphore,
    pub(crate) backups: BackupTransfers,
    pub(crate) blocking: Blocking,
    pub(crate) requests: Arc<dyn DeriveCommand>,
}

impl PeerService {
    /// Answers all requests from now on.
    pub(crate) fn open(&self, started: Started) {
        // Called once.
        let _ = self.started.set(Arc::new(started));
    }

    fn pong(&self, from: NodeId) -> Pong {
        let progress = self.identity.progress();
        let Some(groups) = self.started.get().map(|started| &started.groups) else {
            return Pong {
                leads: Leads::new(),
                progress,
                neighbours: Neighbours::new(),
                fitness: Fitness::Follower,
            };
        };
        groups.liveness.note_ping(from);
        let leads = groups.led().collect();
        let neighbours = groups.liveness.neighbours();
        Pong { leads, progress, neighbours, fitness: groups.fitness() }
    }

    /// Refuses ids that no group can have, because each id that a peer asks about takes memory and a directory.
    fn integrity(&self, group: ShardId) -> Result<Arc<Integrity>, String> {
        if group != MEMBERSHIP_GROUP && group.0 >= limits::SHARDS_MAX {
            return Err(unknown_shard(group));
        }
        Ok(self.integrity.of(group))
    }

    async fn open_snapshot(
        self: Arc<Self>,
        from: NodeId,
        OpenSnapshot { group }: OpenSnapshot,
    ) -> Result<OpenedSnapshot, String> {
        let integrity = self.integrity(group)?;
        let blocking = self.blocking.clone();
        let opened = blocking.run(move || {
            let store = self.engine.shard(group).map_err(|error| chain(&error))?;
            self.transfers.open(from, &store, integrity).map_err(|error| chain(&*error))
        });
        opened.await.map_err(|error| error.to_string())?
    }
}

impl Service for PeerService {
    fn answer(self: Arc<Self>, from: NodeId, request: RawRequest) -> PendingReply {
        match request.kind {
            Ping::KIND => request.answer(|_: Ping| ready(Ok(self.pong(from)))),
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
            Append::KIND => request.answer(|request| self.append(from, request)),
            Heartbeat::KIND => request.answer(move |Heartbeat(request)| async move {
                self.group_led_by(from, &request.rpc.vote, request.group)?.check_log_progress()?;
                self.append(from, request).await
            }),
            RequestVote::KIND => request.answer(move |request: RequestVote| async move {
                let RequestVote { group, is_pre_vote, rpc } = request;
                let group = self.group_led_by(from, &rpc.vote, group)?;
                if is_pre_vote { Ok(group.pre_vote(&rpc)) } else { group.vote(rpc).await }
            }),
            TransferLeader::KIND => request.answer(move |request: TransferLeader| async move {
                let TransferLeader { group, rpc } = request;
                let group = self.group_led_by(from, rpc.from_leader(), group)?;
                group.note_transfer(rpc.from_leader());
                group.raft.handle_transfer_leader(rpc).await.map_err(|error| chain(&error))
            }),
            InstallSnapshot::KIND => request.answer(move |request: InstallSnapshot| async move {
                let InstallSnapshot { group, vote, needed } = request;
                let group = self.group_led_by(from, &vote, group)?;
                group.install_snapshot(vote, needed).await
            }),
            GetHeader::KIND => request.answer(|GetHeader { shard }| async move {
                discard::answer(self.shard(shard)?).await
            }),
            GetApplied::KIND => request.answer(|GetApplied { group }| {
                let applied = self.groups.get(group).and_then(|group| group.applied());
                ready(Ok(applied.map(|applied| applied.index)))
            }),
            ChangeGroup::KIND => request.answer(|request| self.change_group(request)),
            ForwardCommands::KIND => request.answer(move |request| self.submit(from, request)),
            ForwardRequest::KIND => request.answer(move |request| self.write(from, request)),
            ReadLeader::KIND => request.answer(|ReadLeader { shard, query }| async move {
                Ok(self.shard(shard)?.query_as_leader(&query).await)
            }),
            GetReadIndex::KIND => request.answer(|GetReadIndex { shard }| async move {
                Ok(self.shard(shard)?.group.confirm_leadership().await)
            }),
            ReadApplied::KIND => request.answer(|ReadApplied { shard, query, index }| async move {
                let shard = self.shard(shard)?;
                Ok(follower_read::read_applied(shard, &query, index).await)
            }),
            OpenBackup::KIND => request.answer(move |request| self.open_backup(from, request)),
            PullBackup::KIND => request.answer(move |pull| async move {
                self.backups.pull(from, pull, &self.blocking).await.map_err(|error| chain(&*error))
            }),
            ReadReplica::KIND => request.answer(|ReadReplica { shard, query }| async move {
                let shard = self.shard(shard)?;
                local_read::read(&self.groups, shard, &query).await.map_err(|fault| chain(&fault))
            }),
            AwaitChange::KIND => request.answer(|request| async move {
                let answer = remote_watch::answer(&self.held, &self.groups, request).await;
                answer.map_err(|fault| chain(&fault))
            }),
            Propose::KIND => request.answer(move |request| async move {
                self.groups.membership.answer(from, request, &*self.requests).await
            }),
            GetReport::KIND => request.answer(|_: GetReport| ready(Ok(self.reporter.report()))),
            Check::KIND => request.answer(|Check { id }| ready(Ok(self.scrubber.check(id)))),
            kind => refuse(&format!("unknown kind of request: {kind}")),
        }
    }

    fn shard(&self, id: ShardId) -> Result<&Arc<Shard>, String> {
        self.groups.shards.get(id).ok_or_else(|| unknown_shard(id))
    }

    /// The group `id`, if `from` speaks for itself and may lead the group or campaign for it.
    fn group_led_by(&self, from: NodeId, vote: &Vote, id: ShardId) -> Result<&Arc<Group>, String> {
        let group = self.groups.get(id).ok_or_else(|| unknown_shard(id))?;
        let refusal = || format!("node {from} is not a leader or candidate of shard {id}");
        if vote.leader_id.node_id != from {
            return Err(refusal());
        }
        if !self.groups.may_lead(from, group) {
            return Err(refusal());
        }
        if !is_plausible(vote, group.voted_for().leader_id.term) {
            return Err(refusal());
        }
        Ok(group)
    }

    async fn append(
        self: Arc<Self>,
        from: NodeId,
        Append { group, rpc }: Append,
    ) -> Result<AppendResponse, String> {
        let group = self.group_led_by(from, &rpc.vote, group)?;
        if group.replica.is_discarded() && group.is_placed_here() {
            group.fetch_again(rpc.vote);
        }
        group.append(rpc).await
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
        let groups = &self.groups;
        // The sender may only ask for what the membership group has decided.
        if let GroupChange::SetMembers { to, .. } = &change
            && !groups.membership.wants(group, to)
        {
            let reason = "the membership group has not decided on these replicas".to_owned();
            return Ok(Err(ChangeFailure::Other(reason)));
        }
        let group = groups.get(group).ok_or_else(|| unknown_shard(group))?;
        Ok(group.change_as_leader(&change).await)
    }

    async fn submit(
        self: Arc<Self>,
        from: NodeId,
        ForwardCommands { shard, commands, traces }: ForwardCommands,
    ) -> Result<Result<Outcomes, LeaderError>, String> {
        let shard = self.shard(shard)?;
        if !commands.iter().all(|command| self.needs_no_request(from, shard, command)) {
            return Err(format!("node {from} may not submit this command to shard {}", shard.id()));
        }
        let reply = shard.batcher.submit_all(commands, traces).await;
        Ok(match reply {
            Ok((outcomes, index)) => {
                Outcomes::encode(outcomes, index, &self.blocking).await.ok_or(LeaderError::Unknown)
            }
            Err(error) => Err(error),
        })
    }

    /// Whether the node `from` may submit `command` to `shard` without a client's request. It may do so only to fetch,
    /// to load a restore that an operator has begun, to hand over users of its own shard in a split, and to dequeue
    /// users while it publishes the transparency log.
    fn needs_no_request(&self, from: NodeId, shard: &Shard, command: &Command) -> bool {
        match command {
            Command::Fetch(_) => true,
            Command::Ingest(ingest) => {
                let pinned = self.groups.pool.identity.pinned_version();
                let has_known_version = ingest.adopt.is_none_or(|source| source.version <= pinned);
                has_known_version && self.may_ingest(from, shard, ingest.range)
            }
            Command::Restore(restore) => !matches!(restore.step, RestoreStep::Begin(_)),
            Command::Tlog(TlogStep::Dequeue { .. }) => self.leads(from, ShardId::FIRST),
            Command::Register(_)
            | Command::ReplaceSignedPreKey(_)
            | Command::AddOneTimePreKeys(_)
            | Command::RemoveDevice(_)
            | Command::PutDeviceList(_)
            | Command::Erase(_)
            | Command::PutAccessKey(_)
            | Command::Release(_)
            | Command::Tlog(_) => false,
        }
    }

    /// Whether a split is running that moves the users in `range` to `target`, and `from` leads its source.
    fn may_ingest(&self, from: NodeId, target: &Shard, range: HashRange) -> bool {
        let Some(split) = self.groups.membership.state().split() else { return false };
        split.target == target.id() && split.range.covers(range) && self.leads(from, split.source)
    }

    /// Whether this node considers `node` the leader of `shard`.
    fn leads(&self, node: NodeId, shard: ShardId) -> bool {
        let group = self.groups.get(shard);
        group.is_some_and(|group| {
            group.routing_leader() == Some(node) && self.groups.may_lead(node, group)
        })
    }

    async fn write(
        self: Arc<Self>,
        by: NodeId,
        ForwardRequest { shard, request, trace }: ForwardRequest,
    ) -> Result<Result<(Outcome, LogIndex), LeaderError>, String> {
        let shard = self.shard(shard)?;
        let leader = shard.group.leader();
        if leader != Some(self.groups.me) {
            return Ok(Err(LeaderError::NotLeader { leader }));
        }
        let command = match self.requests.command(request, by).await {
            Ok(command) => command,
            Err(refusal) => return Ok(Err(LeaderError::Refused(refusal))),
        };
        Ok(shard.batcher.submit(command, trace).await)
    }
}

fn unknown_shard(id: ShardId) -> String {
    format!("the cluster has no shard {id}")
}
