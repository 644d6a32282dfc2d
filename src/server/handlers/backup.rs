//! Reading a backup, and filling a new cluster from one.
//!
//! A backup is linearizable when it starts, and takes the memory of one chunk. If this node fails, the stream
//! is cut off, which its reader notices. Every step of a restore may be sent again.

use std::{collections::BTreeMap, sync::Arc};

use axum::{
    Json,
    body::{Body, Bytes},
    extract::{Request, State},
    http::{StatusCode, header},
    response::{IntoResponse as _, Response},
};
use futures_util::stream;
use oncekey_api::{
    Code, Problem,
    backup::{Completed, Plan, Restore, Restored},
    bundle::Route,
    cluster::Member,
};
use oncekey_raft::{BackupError, ShardBackup, environment::MembershipChange};
use oncekey_state_machine::{
    EpochSignature,
    command::{self, RawRecord, RestoreStep},
    outcome::Outcome,
    owner_of, snapshot,
};
use oncekey_types::{BackupId, Epoch, ShardId, limits};

use crate::{
    app::App,
    forward::WriteRequest,
    http::{
        extract::{self, Params},
        reply::{Rejection, internal, unanswered, with_route},
    },
    limits::rate_limit::RequestBudgets,
};

type Shared = State<Arc<App>>;

/// Tells the program that makes a backup which shards there are, and which nodes it can ask for them.
pub(crate) async fn plan(State(app): Shared) -> Result<Json<Plan>, Rejection> {
    app.check_restored()?;
    let status = app.node.status();
    let forming = || Problem::new(Code::NotReady, "the cluster is forming");
    let members = status.members.into_iter().map(|(id, status)| {
        let oncekey_raft::Member { peer, public } = status.member;
        Member { id, peer, public }
    });
    Ok(Json(Plan {
        cluster: status.cluster,
        cluster_id: format!("{:016x}", status.cluster_id.ok_or_else(forming)?),
        epoch: app.node.epoch().epoch.unwrap_or(Epoch::FIRST),
        shards: app.node.shards().collect(),
        members: members.collect(),
    }))
}

/// Streams the backup of a shard, with every write that was acknowledged before the request.
pub(crate) async fn shard(State(app): Shared, params: Params) -> Result<Response, Rejection> {
    let shard: ShardId = params.get("shard")?;
    let backup = app.node.backup(shard, app.write_deadline()).await.map_err(no_backup)?;
    Ok(streamed(app, shard, backup))
}

/// Streams this node's replica of a shard as it is, for when there is no quorum.
pub(crate) async fn replica(State(app): Shared, params: Params) -> Result<Response, Rejection> {
    let shard: ShardId = params.get("shard")?;
    let backup = app.node.backup_replica(shard).await.map_err(no_backup)?;
    Ok(streamed(app, shard, backup))
}

/// Notes in the membership that a backup is complete, so that every node can show the age of the last one.
pub(crate) async fn record(
    State(app): Shared,
    request: WriteRequest,
) -> Result<StatusCode, Rejection> {
    let change = record_change(&app, &request).await?;
    app.node.change_membership(change, request.encode(), app.write_deadline()).await?;
    Ok(StatusCode::NO_CONTENT)
}

pub(crate) async fn record_change(
    app: &App,
    request: &WriteRequest,
) -> Result<MembershipChange, Problem> {
    let Completed { backup } = request.json(app).await?;
    tracing::info!(%backup, "backup completed");
    Ok(MembershipChange::RecordBackup { at: app.now() })
}

fn streamed(app: Arc<App>, shard: ShardId, backup: ShardBackup) -> Response {
    tracing::info!(%shard, index = backup.index().0, "backup of a shard started");
    let route = Route { shard, leader: None, index: Some(backup.index()) };
    let response = ([(header::CONTENT_TYPE, "application/octet-stream")], frames(app, backup));
    with_route(&route, response.into_response())
}

/// Makes a body of the chunks, each after its length. A chunk is read only when the one before it is on its way.
fn frames(app: Arc<App>, backup: ShardBackup) -> Body {
    type Error = Box<dyn std::error::Error + Send + Sync>;
    let next = async |(app, mut backup): (Arc<App>, ShardBackup)| {
        let read = move || (backup.next_chunk(), backup);
        let (chunk, backup) = app.node.environment().blocking.run(read).await?;
        let Some(chunk) = chunk? else { return Ok::<_, Error>(None) };
        let length = u32::try_from(chunk.len())?.to_be_bytes();
        let frame: Bytes = [&length[..], &chunk].concat().into();
        Ok(Some((frame, (app, backup))))
    };
    Body::from_stream(stream::try_unfold((app, backup), next))
}

fn no_backup(error: BackupError) -> Problem {
    match error {
        BackupError::NotHosted { .. } => Problem::new(Code::UnknownShard, error.to_string()),
        BackupError::Unanswered(error) => unanswered(&error),
        // What remains is a replica that is behind. The enum is not exhaustive.
        _ => Problem::new(Code::NotReady, error.to_string()),
    }
}

/// Begins a restore in every shard. Only this step forwards the operator's request. The later steps need none,
/// because only a shard that is being restored takes them.
pub(crate) async fn begin_restore(
    State(app): Shared,
    request: WriteRequest,
) -> Result<Json<Restored>, Rejection> {
    let begin = begin_restore_command(&app, &request).await?;
    let (epoch, mut is_done) = (begin.epoch, true);
    for shard in app.node.shards() {
        let (begin, request) = (begin.clone(), Some(request.encode()));
        let restored =
            outcome(app.node.restore(shard, begin, request, app.write_deadline()).await?)?;
        if restored.epoch != epoch {
            // The restore began before; the operator must ask for that epoch.
            return Ok(Json(Restored { epoch: restored.epoch, is_done: false }));
        }
        is_done &= restored.is_done;
    }
    Ok(Json(Restored { epoch, is_done }))
}

pub(crate) async fn begin_restore_command(
    app: &App,
    request: &WriteRequest,
) -> Result<command::Restore, Problem> {
    let Restore { backup, epoch, signature } = request.json(app).await?;
    tracing::info!(%backup, %epoch, "restore started");
    let signature = signature.map(|bytes| {
        let text = "the epoch signature must have 64 bytes";
        let bytes = bytes.to_array::<64>().ok_or_else(|| Problem::new(Code::InvalidBody, text));
        bytes.map(EpochSignature::from)
    });
    Ok(command::Restore { backup, epoch, step: RestoreStep::Begin(signature.transpose()?) })
}

/// Puts the records of one chunk of a backup into the shards that own their users now. The new cluster may have
/// another number of shards than the old one.
pub(crate) async fn restore_records(
    State(app): Shared,
    params: Params,
    request: Request,
) -> Result<StatusCode, Rejection> {
    let (backup, epoch) = (params.get("backup")?, params.get("epoch")?);
    let (mut body, limit) = (request.into_body(), snapshot::CHUNK_MAX_BYTES);
    let no_limits = RequestBudgets::default();
    let chunk = extract::read(&mut body, limit, app.http.body_timeout, &no_limits).await?;
    let records = snapshot::records_of(&chunk).map_err(|error| {
        Problem::new(Code::InvalidBody, format!("the backup chunk is invalid: {error}"))
    })?;
    for (shard, records) in by_shard(&app, records) {
        step(&app, shard, backup, epoch, RestoreStep::Put(records)).await?;
    }
    Ok(StatusCode::NO_CONTENT)
}

pub(crate) async fn end_restore(
    State(app): Shared,
    params: Params,
) -> Result<Json<Restored>, Rejection> {
    let (backup, epoch) = (params.get("backup")?, params.get("epoch")?);
    for shard in app.node.shards() {
        step(&app, shard, backup, epoch, RestoreStep::End).await?;
    }
    tracing::info!(%backup, %epoch, "restore finished");
    Ok(Json(Restored { epoch, is_done: true }))
}

async fn step(
    app: &App,
    shard: ShardId,
    backup: BackupId,
    epoch: Epoch,
    step: RestoreStep,
) -> Result<oncekey_state_machine::outcome::Restored, Rejection> {
    let step = command::Restore { backup, epoch, step };
    outcome(app.node.restore(shard, step, None, app.write_deadline()).await?)
}

fn outcome(outcome: Outcome) -> Result<oncekey_state_machine::outcome::Restored, Rejection> {
    match outcome {
        Outcome::Restored(restored) => Ok(restored),
        Outcome::Refused(refusal) => Err(refusal.into()),
        _ => Err(internal().into()),
    }
}

/// The records of each shard, in parts that fit a command. The time of the old log, which belongs to no
/// user, goes to all shards.
fn by_shard(app: &App, records: Vec<(Vec<u8>, Vec<u8>)>) -> Vec<(ShardId, Vec<RawRecord>)> {
    let mut parts = Vec::new();
    let mut open = BTreeMap::<ShardId, (usize, Vec<RawRecord>)>::new();
    for (key, value) in records {
        let shards: Vec<_> = match owner_of(&key) {
            Some(user) => vec![app.node.shard_of(&user)],
            None => app.node.shards().collect(),
        };
        let record = RawRecord { key, value };
        let bytes = record.key.len() + record.value.len();
        for shard in shards {
            let (size, part) = open.entry(shard).or_default();
            if *size + bytes > limits::RESTORE_PUT_MAX_BYTES {
                parts.push((shard, std::mem::take(part)));
                *size = 0;
            }
            *size += bytes;
            part.push(record.clone());
        }
    }
    parts.extend(open.into_iter().map(|(shard, (_, part))| (shard, part)));
    parts
}
