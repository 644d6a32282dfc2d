//! The operations with which an operator inspects and changes the cluster.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use axum::{
    Json,
    extract::{RawQuery, State},
    http::StatusCode,
};
use oncekey_api::{
    Code, Problem,
    cluster::{
        self as api, Cluster, Drain, Init, Join, NodeIds, Pause, Regions, Replace, Replicas, Split,
        WITH_STATE,
    },
};
use oncekey_raft::{
    CopyProgress, GroupAlarmReport, MemberState, MemberStatus, MembershipChange, NodeHealth,
    NodeReport, NodeStatus, POOL_SIZES, PeerPath, PlacementStatus, RunningSplit, ShardStatus,
    SplitStatus, UserCount,
};
use oncekey_types::{HashRange, LogIndex, NodeId, limits};
use tokio::time::Instant;

use crate::{
    alarms::{ClusterView, alarms, printable, survival},
    app::{App, json_body::JsonBody},
    config,
    http::reply::{Rejection, at, internal},
};

type Shared = State<Arc<App>>;
type EmptyReply = Result<StatusCode, Rejection>;

/// Time for a node to be replaced in all shards, as a multiple of the time for one write.
const REPLACE_WRITES: u32 = 12;

/// Describes the cluster as this node sees it. With `?state=digest` it also hashes the state of
/// each replica here, so that an operator can compare replicas.
pub(crate) async fn cluster(
    State(app): Shared,
    RawQuery(query): RawQuery,
) -> Result<Json<Cluster>, Rejection> {
    let mut digests = match query.as_deref() {
        None | Some("") => BTreeMap::new(),
        Some(WITH_STATE) => {
            let node = app.node.clone();
            let digests = tokio::task::spawn_blocking(move || node.digests());
            let digests = digests.await.map_err(|_| internal())?.map_err(|_| internal())?;
            digests.into_iter().map(|(shard, applied, sha)| (shard, (applied, sha))).collect()
        }
        Some(_) => {
            let detail = format!("the only supported query is {WITH_STATE}");
            return Err(Problem::new(Code::MalformedQuery, detail).into());
        }
    };

    let status = app.node.status();
    let mut nodes = app.node.others();
    let me = NodeHealth { alive: true, report: Some((app.node.report(), Duration::ZERO)) };
    nodes.insert(status.node, me);
    let shard = |status: ShardStatus| {
        let digest = digests.remove(&status.shard);
        shard(status, digest)
    };
    let view = ClusterView::of(&app);

    Ok(Json(Cluster {
        cluster_version: super::version::status(&status),
        name: status.cluster,
        node: status.node,
        not_a_member: status.not_a_member.map(|why| why.to_string()),
        alarms: alarms(&view),
        survival: survival(&view),
        members: status.members.into_iter().map(member).collect(),
        shards: status.shards.into_iter().map(shard).collect(),
        placement: status.placement.into_iter().map(|status| placement(&app, status)).collect(),
        count: app.node.user_count().map(user_count),
        replicas_wanted: status.replicas_wanted,
        voting_regions: status.voting_regions,
        // This is read after the members, so that it already reflects every change that they show.
        rebalancing: app.node.is_rebalancing(),
        postponed_moves: app.node.postponed_moves(),
        shards_that_fit: status.shards_that_fit,
        splitting: app.node.split_status().map(splitting),
        membership_leader: app.node.membership_leader(),
        nodes: nodes.into_iter().map(node).collect(),
    }))
}

fn user_count(UserCount { users, devices }: UserCount) -> api::UserCount {
    api::UserCount { users, devices }
}

fn member((id, status): (NodeId, MemberStatus)) -> api::MemberStatus {
    let location = status.location.unwrap_or_default();
    api::MemberStatus {
        id,
        peer: status.member.peer,
        public: status.member.public,
        state: match status.member_state {
            MemberState::Joining => api::MemberState::Joining,
            MemberState::Active => api::MemberState::Active,
            MemberState::Draining { .. } => api::MemberState::Draining,
        },
        region: location.region,
        zone: location.zone,
        version: status.program,
        alive: status.is_alive,
        lost: status.is_lost,
        paused: status.is_paused,
    }
}

fn shard(status: ShardStatus, digest: Option<(LogIndex, [u8; 32])>) -> api::Shard {
    let state = digest.map(|(applied, digest)| api::StateDigest {
        applied: applied.0,
        sha256: digest.iter().map(|byte| format!("{byte:02x}")).collect(),
    });
    api::Shard {
        shard: status.shard,
        leader: status.leader,
        term: status.term,
        last_log: status.last_log.0,
        applied: status.applied.0,
        in_contact: status.in_contact,
        voters: status.voters,
        learners: status.learners,
        state,
    }
}

fn placement(app: &App, status: PlacementStatus) -> api::Placement {
    let PlacementStatus { shard, owned, leader, replicas, learners, target, .. } = status;
    let progress = target.is_some().then(|| app.node.copy_progress(shard));
    let CopyProgress { copied_bytes, expected_bytes } = progress.unwrap_or_default();
    let (target, target_learners) = target.unzip();

    let share = (1_000_000 * owned.width()).div_ceil(HashRange::ALL.width());
    let users_per_million = u32::try_from(share).unwrap_or(u32::MAX);

    api::Placement {
        shard,
        users_per_million,
        leader,
        replicas,
        learners,
        target,
        target_learners,
        copied_bytes,
        expected_bytes,
    }
}

fn splitting(status: SplitStatus) -> api::Splitting {
    let SplitStatus { shards, shards_wanted, running, postponed } = status;
    let running = running.map(|RunningSplit { source, target, percent }| api::RunningSplit {
        source,
        target,
        percent,
    });
    api::Splitting { shards, shards_wanted, running, postponed }
}

/// Converts a node's liveness and its latest report to the API's type.
fn node((id, NodeHealth { alive, report }): (NodeId, NodeHealth)) -> api::NodeState {
    let report = report.map(|(report, age)| {
        let NodeReport {
            version,
            started,
            now,
            totals,
            pools,
            disk,
            shards,
            paths,
            group_alarms,
            ..
        } = report;

        // `pools` is a histogram of pool sizes, whose last bucket has no upper bound.
        let bounds = POOL_SIZES.iter().copied().map(Some).chain([None]);
        let pools = bounds.zip(pools).map(|(up_to, count)| api::PoolCount { up_to, count });

        let shards = shards.into_iter().map(|replica| api::Progress {
            shard: replica.shard,
            last_log: replica.last_log.0,
            applied: replica.applied.0,
            replicas: replica.lags.map(|lags| {
                lags.into_iter().map(|(node, entries)| api::Lag { node, entries }).collect()
            }),
        });

        api::NodeReport {
            age_ms: u64::try_from(age.as_millis()).unwrap_or(u64::MAX),
            version,
            uptime_ms: now.0.saturating_sub(started.0),
            clock_ms: now.0,
            totals: api::Totals {
                issued: totals.issued,
                exhausted: totals.exhausted,
                withheld: totals.withheld,
                repeated: totals.repeated,
            },
            pools: pools.collect(),
            disk: Some(api::Disk { total: disk.total, free: disk.free }),
            shards: shards.collect(),
            paths: paths.into_iter().map(path).collect(),
            group_alarms: group_alarms.into_iter().map(alarm).collect(),
        }
    });
    api::NodeState { id, alive, report }
}

fn path((node, path): (NodeId, PeerPath)) -> api::Path {
    let round_trip_us = u64::try_from(path.round_trip.as_micros()).unwrap_or(u64::MAX);
    api::Path { node, round_trip_us, relays: path.relays }
}

fn alarm(GroupAlarmReport { alarm, shards, membership }: GroupAlarmReport) -> api::GroupAlarm {
    let detail = printable(&alarm.to_string());
    api::GroupAlarm { kind: alarm.name().to_owned(), detail, shards, membership }
}

/// Forms a cluster of this node and its `peers`.
pub(crate) async fn init(
    State(app): Shared,
    JsonBody(Init { peers, replicas }): JsonBody<Init>,
) -> EmptyReply {
    if peers.len() >= limits::NODES_MAX {
        let peers = peers.len();
        let max = limits::NODES_MAX;
        let detail = format!("{peers} peers, but fewer than {max} are allowed");
        return Err(Problem::new(Code::LimitExceeded, detail).into());
    }
    for (position, peer) in peers.iter().enumerate() {
        config::host_port(peer).map_err(|reason| {
            Problem::with(Code::InvalidBody, reason, at(format!("/peers/{position}")))
        })?;
    }
    if let Some(replicas) = replicas {
        check_replicas(replicas)?;
    }

    tracing::info!(?peers, "forming a cluster");
    app.node.bootstrap(&peers, replicas).await?;
    app.node.formed(app.write_deadline()).await?;
    Ok(StatusCode::NO_CONTENT)
}

fn check_replicas(replicas: u16) -> Result<(), Problem> {
    let max = limits::REPLICAS_MAX;
    if !(1..=max).contains(&replicas) {
        let detail = format!("{replicas} replicas, but 1 to {max} are allowed");
        return Err(Problem::new(Code::LimitExceeded, detail));
    }
    Ok(())
}

pub(crate) async fn replicas(
    State(app): Shared,
    JsonBody(Replicas { replicas }): JsonBody<Replicas>,
) -> EmptyReply {
    check_replicas(replicas)?;
    submit(&app, MembershipChange::RaiseReplicas { replicas }).await
}

pub(crate) async fn join(
    State(app): Shared,
    JsonBody(Join { node }): JsonBody<Join>,
) -> EmptyReply {
    // Without a node in the body, the operator means the one that has received the request.
    let nodes = node.unwrap_or_else(|| NodeIds::One(app.node.status().node));
    submit(&app, MembershipChange::Activate { nodes: node_set(&nodes)? }).await
}

fn node_set(nodes: &NodeIds) -> Result<BTreeSet<NodeId>, Problem> {
    let nodes = nodes.as_slice();
    if nodes.len() > limits::NODES_MAX {
        let detail =
            format!("{} nodes, but at most {} are allowed", nodes.len(), limits::NODES_MAX);
        return Err(Problem::new(Code::LimitExceeded, detail));
    }
    Ok(nodes.iter().copied().collect())
}

pub(crate) async fn drain(
    State(app): Shared,
    JsonBody(Drain { node, force }): JsonBody<Drain>,
) -> EmptyReply {
    let nodes = node_set(&node)?;
    if !force {
        check_successors(&app.node.status(), &nodes)?;
    }
    submit(&app, MembershipChange::Drain { nodes, is_forced: force }).await
}

/// Refuses to drain a dead node if too few other nodes are alive. A live node that is drained keeps
/// its replicas until other nodes have taken them over, but a dead node would be removed at once.
/// The membership's state machine cannot make this check, because it does not know which nodes are
/// alive.
fn check_successors(status: &NodeStatus, drained: &BTreeSet<NodeId>) -> Result<(), Problem> {
    let active =
        status.members.iter().filter(|(_, member)| member.member_state == MemberState::Active);
    let (leaving, staying): (Vec<_>, Vec<_>) = active.partition(|(id, _)| drained.contains(id));
    let alive = staying.iter().filter(|(_, member)| member.is_alive).count();
    let replicas = status.replicas_wanted;
    if leaving.iter().all(|(_, member)| member.is_alive) || alive >= replicas.into() {
        return Ok(());
    }

    let detail = format!(
        "each shard has {replicas} replicas, but the number of other live nodes is {alive}: start a new node \
         and run `oncekey cluster replace OLD NEW`, or use `oncekey cluster drain --force` to go on with \
         fewer replicas"
    );
    Err(Problem::new(Code::MembershipConflict, detail))
}

pub(crate) async fn pause(
    State(app): Shared,
    JsonBody(Pause { node, paused }): JsonBody<Pause>,
) -> EmptyReply {
    submit(&app, MembershipChange::Pause { node, is_paused: paused }).await
}

pub(crate) async fn replace(
    State(app): Shared,
    JsonBody(Replace { old, new }): JsonBody<Replace>,
) -> EmptyReply {
    submit(&app, MembershipChange::Replace { old, new }).await
}

pub(crate) async fn regions(
    State(app): Shared,
    JsonBody(Regions { voting }): JsonBody<Regions>,
) -> EmptyReply {
    let max = limits::NODES_MAX;
    let max_bytes = limits::NODE_TEXT_MAX_BYTES;
    if voting.len() > max || voting.iter().any(|region| region.len() > max_bytes) {
        let detail = format!("at most {max} regions are allowed, each of up to {max_bytes} bytes");
        return Err(Problem::new(Code::LimitExceeded, detail).into());
    }

    submit(&app, MembershipChange::SetVotingRegions { regions: voting }).await
}

pub(crate) async fn split(
    State(app): Shared,
    JsonBody(Split { shards }): JsonBody<Split>,
) -> EmptyReply {
    submit(&app, MembershipChange::Split { shards }).await
}

/// Commits a change of the membership.
async fn submit(app: &App, change: MembershipChange) -> EmptyReply {
    tracing::info!(?change, "changing the membership");

    let writes =
        if matches!(change, MembershipChange::Replace { .. }) { REPLACE_WRITES } else { 1 };
    let deadline =
        Instant::now() + (app.http.write_timeout + app.node.latency_allowance()) * writes;
    app.node.change_membership(change, deadline).await?;
    Ok(StatusCode::NO_CONTENT)
}
