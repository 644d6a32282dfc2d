//! Implements openraft's network traits: sends appends, votes and snapshot requests to the other
//! nodes of a group.
//!
//! Appends to a follower are pipelined, up to [`PIPELINE_MAX`], and their replies are returned in
//! order. An append that only reports a new commit index waits a moment for the next entry, and is
//! merged with it.

use std::{future::Future, pin::pin, sync::Arc, time::Duration};

use futures_util::{
    Stream, StreamExt,
    future::{Either, select},
    stream,
};
use oncekey_storage::threshold::Threshold;
use oncekey_types::{NodeId, ShardId};
use openraft::{
    LogIdOptionExt as _, OptionalSend, RaftLogReader as _, RaftNetworkFactory, RaftNetworkV2,
    base::{BoxFuture, BoxStream},
    errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Unreachable},
    network::{Backoff, RPCOption},
    raft::{
        AppendEntriesRequest, AppendError, AppendResult, ConflictHint, SnapshotResponse,
        TransferLeaderRequest, TransferLeaderResponse, VoteRequest, VoteResponse,
    },
};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, timeout_at};

use crate::{
    cluster::member::Member,
    replication::{
        followers::Followers,
        log_store::LogStore,
        snapshot::{ShardSnapshot, SnapshotOf},
        transfer,
        types::{LogId, TypeConfig, Vote},
    },
    transport::{
        link::{CallError, Link},
        pool::{PeerPool, REDIAL},
        wire::{Class, Request},
    },
};

/// Maximum number of appends to one follower that wait for replies.
static PIPELINE_MAX: Threshold = Threshold::new("pipelined appends", 32).lowered_to(16);
/// How long a new commit index may wait for the next entry. No client waits for this delay: a write
/// is answered by the leader or after an announcement, and a follower's read gets the index with a
/// heartbeat.
const COMMIT_DELAY_MAX: Duration = Duration::from_millis(10);
/// Timeout of an append. A full pipeline can take minutes to cross a slow link, and a retry would
/// only add to the traffic. If the connection breaks or falls silent, the wait ends much sooner.
const APPEND_TIMEOUT: Duration = Duration::from_secs(300);
/// Pause before a [backlogged](AppendResponse::Backlogged) follower is asked again. It grows while
/// the backlog lasts, because a disk may stay full for days.
const BACKLOG_PAUSE_MIN: Duration = Duration::from_millis(50);
const BACKLOG_PAUSE_MAX: Duration = Duration::from_secs(1);
/// Timeout of a heartbeat. While openraft waits for the reply, it sends that follower no further
/// heartbeat.
const HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(3);

type RpcError = RPCError<TypeConfig>;

#[derive(Serialize, Deserialize)]
pub(crate) struct Append {
    pub(crate) group: ShardId,
    pub(crate) rpc: AppendEntriesRequest<TypeConfig>,
}

/// An append without entries that depends on no earlier append, so that it need not wait behind
/// them.
#[derive(Serialize, Deserialize)]
pub(crate) struct Heartbeat(pub(crate) Append);

/// The wire form of openraft's [`AppendResult`], which cannot be serialized. It omits the log ids
/// that the leader knows from its request.
#[derive(Serialize, Deserialize)]
pub(crate) enum AppendResponse {
    /// The follower has the log on disk up to the end of the request.
    Success,
    /// The follower lacks the previous entry. The `hint` has some ids from its log, which spare the
    /// leader a binary search with a round trip for each step.
    Conflict { hint: Option<Vec<LogId>> },
    /// The follower knows a later leader or candidate.
    HigherVote(Vote),
    /// Like `Success`, but the leader must wait before it sends more. Either the follower's disk is
    /// full, or the follower has much to apply and would otherwise hold all that it missed in
    /// memory.
    Backlogged,
}

impl From<AppendResult<TypeConfig>> for AppendResponse {
    fn from(result: AppendResult<TypeConfig>) -> Self {
        match result {
            Ok(_) => Self::Success,
            Err(AppendError::Conflict { hint, .. }) => {
                Self::Conflict { hint: hint.map(|hint| hint.log_ids) }
            }
            Err(AppendError::HigherVote(vote)) => Self::HigherVote(vote),
        }
    }
}

/// A vote or pre-vote request.
#[derive(Serialize, Deserialize)]
pub(crate) struct RequestVote {
    pub(crate) group: ShardId,
    pub(crate) is_pre_vote: bool,
    pub(crate) rpc: VoteRequest<TypeConfig>,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct TransferLeader {
    pub(crate) group: ShardId,
    pub(crate) rpc: TransferLeaderRequest<TypeConfig>,
}

/// Tells a follower to fetch a snapshot, because the leader has purged entries that the follower
/// needs. While the follower is still fetching, it replies with `None`, and the leader repeats the
/// request.
#[derive(Serialize, Deserialize)]
pub(crate) struct InstallSnapshot {
    pub(crate) group: ShardId,
    pub(crate) vote: Vote,
    /// The state must have this entry, the last one that the leader has purged.
    pub(crate) needed: Option<LogId>,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct Installed {
    /// The follower's vote. If it is higher than the leader's, nothing was installed.
    pub(crate) vote: Vote,
    /// The last entry of the follower's state.
    pub(crate) last: Option<LogId>,
}

pub(crate) struct NetworkFactory {
    pub(crate) group: ShardId,
    pub(crate) pool: Arc<PeerPool>,
    pub(crate) followers: Arc<Followers>,
    pub(crate) log: LogStore,
}

impl RaftNetworkFactory<TypeConfig> for NetworkFactory {
    type Network = GroupClient;

    async fn new_client(&mut self, target: NodeId, node: &Member) -> GroupClient {
        self.pool.known_members.add_from_raft([(&target, node)].into_iter());
        let followers = Arc::clone(&self.followers);
        let log = self.log.clone();
        let pool = Arc::clone(&self.pool);
        GroupClient { group: self.group, target, pool, followers, log, class: Class::Data }
    }

    async fn new_heartbeat_client(&mut self, target: NodeId, node: &Member) -> GroupClient {
        GroupClient { class: Class::Control, ..self.new_client(target, node).await }
    }
}

/// Converts the response to an append of the entries after `prev` up to `last`.
fn append_result(
    prev: Option<LogId>,
    last: Option<LogId>,
    response: AppendResponse,
) -> Result<AppendResult<TypeConfig>, RpcError> {
    match response {
        AppendResponse::Success | AppendResponse::Backlogged => Ok(Ok(last)),
        AppendResponse::Conflict { hint } => {
            let Some(log_id) = prev else {
                let reason = "the follower reports a conflict before the first entry";
                return Err(RPCError::Unreachable(Unreachable::from_string(reason)));
            };
            Ok(Err(AppendError::Conflict { log_id, hint: hint.map(ConflictHint::new) }))
        }
        AppendResponse::HigherVote(vote) => Ok(Err(AppendError::HigherVote(vote))),
    }
}

/// Sends requests of one group to one node.
pub(crate) struct GroupClient {
    group: ShardId,
    target: NodeId,
    pool: Arc<PeerPool>,
    followers: Arc<Followers>,
    log: LogStore,
    /// The connection for its appends.
    class: Class,
}

impl GroupClient {
    async fn call<R: Request>(&self, request: R, timeout: Duration) -> Result<R::Reply, RpcError> {
        self.pool.call(self.target, request, timeout).await.map_err(|error| rpc_error(&error))
    }

    /// Repeats [`InstallSnapshot`] until the follower has a state from which the log can continue.
    ///
    /// If calls fail, we keep trying, and return one error only when the follower answers again.
    /// The reason is that openraft builds a new snapshot, which here is a checkpoint, after each
    /// error. Returning every error would cause checkpoints for as long as the follower is down.
    /// Returning none would leave openraft with the checkpoint from before the outage, and it would
    /// resend all entries since then, although the follower has fetched a newer state.
    async fn install_snapshot(&self, vote: Vote) -> Result<Installed, RpcError> {
        let mut failure = None;
        loop {
            let request = InstallSnapshot { group: self.group, vote, needed: self.log.purged() };
            let installed = match self.call(request, transfer::SILENCE_MAX).await {
                Ok(installed) => installed,
                Err(error) => {
                    failure = Some(error);
                    tokio::time::sleep(transfer::RETRY_PAUSE).await;
                    continue;
                }
            };

            // The follower answers, so forget any failed append, such as the one during which it
            // crashed. Normally the next successful append does that, but the follower gets no
            // appends while it fetches a snapshot.
            self.followers.clear_failure(self.target);
            if let Some(error) = failure {
                return Err(error);
            }
            if let Some(installed) = installed {
                return Ok(installed);
            }
        }
    }

    /// Brings the follower to the entry `goal`, as openraft expects of a snapshot. Returns its
    /// vote.
    ///
    /// The snapshot that the follower installs may be hours older than `goal`, if its transfer
    /// began under another leader. So this function appends the entries in between.
    async fn catch_up(
        &mut self,
        vote: Vote,
        goal: Option<LogId>,
        option: RPCOption,
    ) -> Result<Vote, RpcError> {
        let Installed { vote: voted, mut last } = self.install_snapshot(vote).await?;
        if voted > vote || last >= goal {
            return Ok(voted);
        }

        // The stream of appends ends at `goal`, or earlier if entries have been purged.
        let appends =
            stream::unfold((self.log.clone(), last), move |(mut log, prev_log_id)| async move {
                let first = prev_log_id.next_index();
                let entries = log.limited_get_log_entries(first, goal.next_index()).await.ok()?;
                let leader_commit = Some(entries.last()?.log_id);
                let is_purged = entries.first()?.log_id.index != first;
                let rpc = AppendEntriesRequest { vote, prev_log_id, entries, leader_commit };
                (!is_purged).then_some((rpc, (log, leader_commit)))
            });

        let mut results = self.stream_append(appends.boxed(), option).await?;
        while last < goal {
            let Some(Ok(appended)) = results.next().await.transpose()? else {
                let reason = "the follower has not got the entries after its snapshot";
                return Err(RPCError::Unreachable(Unreachable::from_string(reason)));
            };
            last = appended;
        }
        Ok(vote)
    }

    /// Sends one append. We never make up a successful result, even for an empty append, because
    /// openraft counts each one as the follower's confirmation of leadership for linearizable
    /// reads.
    async fn append(
        &self,
        link: &Link,
        rpc: AppendEntriesRequest<TypeConfig>,
    ) -> Result<AppendResult<TypeConfig>, RpcError> {
        let prev = rpc.prev_log_id;
        let last = rpc.last_log_id();
        let append = Append { group: self.group, rpc };

        let response = match append.rpc.entries.first().map(|first| first.log_id.index) {
            Some(first) => {
                let sent = pin!(self.send_entries(link, append));
                // openraft postpones a purge for as long as the entries are being sent, so the
                // append is abandoned when a purge is due.
                let purged = pin!(self.followers.purged(first));
                // `tokio::select!` may yield before it polls, which would reorder the appends.
                let Either::Left((response, _)) = select(sent, purged).await else {
                    let reason = "the entries that the follower needs are purged";
                    return Err(RPCError::Unreachable(Unreachable::from_string(reason)));
                };
                response
            }
            None if self.class == Class::Control => {
                link.call(Heartbeat(append), HEARTBEAT_TIMEOUT).await
            }
            None => link.call(append, APPEND_TIMEOUT).await,
        };

        append_result(prev, last, response.map_err(|error| rpc_error(&error))?)
    }

    /// Sends an append with entries, and returns when the follower has stored or refused them.
    /// While the follower is backlogged, it is polled with empty appends, which holds up the
    /// pipeline.
    async fn send_entries(
        &self,
        link: &Link,
        mut append: Append,
    ) -> Result<AppendResponse, CallError> {
        let prev_log_id = append.rpc.last_log_id();
        let poll = AppendEntriesRequest { prev_log_id, entries: Vec::new(), ..append.rpc };
        let began = Instant::now();
        loop {
            let response = link.call(append, APPEND_TIMEOUT).await;
            match &response {
                Ok(_) => self.followers.clear_failure(self.target),
                Err(error) => self.followers.note_failure(self.target, error),
            }
            if !matches!(response, Ok(AppendResponse::Backlogged)) {
                return response;
            }

            // The pause grows with the wait, so that a lasting backlog costs few requests.
            let pause = (began.elapsed() / 8).clamp(BACKLOG_PAUSE_MIN, BACKLOG_PAUSE_MAX);
            tokio::time::sleep(pause).await;
            append = Append { group: self.group, rpc: poll.clone() };
        }
    }

    async fn link(&self) -> Result<Arc<Link>, RpcError> {
        self.pool.link(self.target).await.map_err(|error| rpc_error(&error))
    }
}

impl RaftNetworkV2<TypeConfig> for GroupClient {
    type SnapshotData = ShardSnapshot;

    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<AppendResult<TypeConfig>, RpcError> {
        self.append(&*self.link().await?, rpc).await
    }

    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        _option: RPCOption,
    ) -> BoxFuture<'s, Result<AppendResults<'s>, RpcError>>
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + OptionalSend + Unpin + 'static,
    {
        Box::pin(async move {
            let network = &*self;
            let link = network.link().await?;

            let responses = merge_commits(input).map(move |rpc| {
                let link = Arc::clone(&link);
                async move { network.append(&link, rpc).await }
            });
            let responses = responses.buffered(PIPELINE_MAX.get());
            Ok(Box::pin(until_first_failure(responses)) as AppendResults<'s>)
        })
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RpcError> {
        let request = RequestVote { group: self.group, is_pre_vote: false, rpc };
        let response = self.call(request, option.hard_ttl()).await?;

        // A failure from an earlier term must not raise an alarm in this one.
        self.followers.clear_failure(self.target);

        Ok(response)
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: SnapshotOf,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let install = self.catch_up(vote, snapshot.meta.last_log_id, option);
        tokio::select! {
            closed = cancel => Err(StreamingError::Closed(closed)),
            voted = install => Ok(SnapshotResponse::new(voted?)),
        }
    }

    fn backoff(&self) -> Option<Backoff> {
        Some(Backoff::new(std::iter::repeat(REDIAL)))
    }

    async fn transfer_leader(
        &mut self,
        rpc: TransferLeaderRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<TypeConfig>, RpcError> {
        self.call(TransferLeader { group: self.group, rpc }, option.hard_ttl()).await
    }
}

type AppendResults<'s> = BoxStream<'s, Result<AppendResult<TypeConfig>, RpcError>>;

/// Merges a request without entries, which only has a new commit index, with the next request if
/// that comes within [`COMMIT_DELAY_MAX`].
fn merge_commits<S>(requests: S) -> impl Stream<Item = AppendEntriesRequest<TypeConfig>>
where
    S: Stream<Item = AppendEntriesRequest<TypeConfig>> + Unpin,
{
    stream::unfold(requests.fuse(), |mut requests| async {
        let mut request = requests.next().await?;
        let until = Instant::now() + COMMIT_DELAY_MAX;
        while request.entries.is_empty() {
            let Ok(Some(next)) = timeout_at(until, requests.next()).await else { break };
            request = next;
        }
        Some((request, requests))
    })
}

/// Ends the stream after the first failure or conflict, because later requests depend on it.
fn until_first_failure<S, T, C, E>(results: S) -> impl Stream<Item = Result<Result<T, C>, E>>
where
    S: Stream<Item = Result<Result<T, C>, E>>,
{
    stream::unfold(Some(Box::pin(results)), |results| async {
        let mut results = results?;
        let result = results.next().await?;
        let rest = matches!(result, Ok(Ok(_))).then_some(results);
        Some((result, rest))
    })
}

fn rpc_error(error: &CallError) -> RpcError {
    match error {
        CallError::Timeout | CallError::TooLarge(_) => RPCError::Network(NetworkError::new(error)),
        CallError::Unreachable(_)
        | CallError::Closed
        | CallError::Overloaded
        | CallError::Refused(_)
        | CallError::Decode(_) => RPCError::Unreachable(Unreachable::new(error)),
    }
}

#[cfg(test)]
mod tests {
    use openraft::vote::leader_id_adv::LeaderId;

    use super::*;

    fn log_id(index: u64) -> LogId {
        LogId { leader_id: LeaderId { term: 1, node_id: NodeId(1) }, index }
    }

    #[test]
    fn the_leader_gets_the_result_of_the_follower_with_its_hint() {
        let hint = Some(ConflictHint::new(vec![log_id(2), log_id(3)]));
        let results: [AppendResult<TypeConfig>; 3] = [
            Ok(Some(log_id(9))),
            Err(AppendError::Conflict { log_id: log_id(5), hint }),
            Err(AppendError::HigherVote(Vote::new(8, NodeId(3)))),
        ];

        for result in results {
            let response = AppendResponse::from(result.clone());
            let received = append_result(Some(log_id(5)), Some(log_id(9)), response);
            assert_eq!(received.unwrap(), result);
        }
    }
}
