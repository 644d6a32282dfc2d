//! Streams backups.
//!
//! A stream has the users in one range of hashes, as of a linearizable read at its start. The node
//! holds only one chunk in memory at a time. If the node fails, the stream is cut off, which the
//! reader notices.

use std::sync::Arc;

use axum::{
    Extension, Json,
    body::{Body, Bytes},
    extract::State,
    http::{StatusCode, header},
    response::{IntoResponse as _, Response},
};
use futures_util::{TryStreamExt as _, stream};
use oncekey_api::{
    Code, Problem,
    backup::{Completed, Plan, Replica},
    cluster::Member,
    header as names,
};
use oncekey_raft::{Backup, BackupError, MembershipChange};
use oncekey_types::{HashRange, UserHash, limits::BACKUP_PAUSE_MAX};

use crate::{
    app::{App, json_body::JsonBody},
    http::{
        extract::Params,
        reply::{Rejection, unanswered},
        timeouts::PauseAllowed,
    },
};

type Shared = State<Arc<App>>;

/// Tells the program that makes a backup which cluster this is, and which ranges of users this node
/// can back up from its own replicas if there is no quorum.
pub(crate) async fn plan(State(app): Shared) -> Result<Json<Plan>, Rejection> {
    app.check_restored()?;

    let status = app.node.status();
    let origin = app.node.epoch();
    let forming = || Problem::new(Code::NotReady, "the cluster is forming");
    let no_epoch = || Problem::new(Code::NotReady, "the node does not know the epoch yet");
    let members = status.members.into_iter().map(|(id, status)| {
        let oncekey_raft::Member { peer, public } = status.member;
        Member { id, peer, public }
    });
    let replicas = app.node.local_replicas().map(|replica| {
        let HashRange { start: from, end: to } = replica.hashes;
        Replica { from, to, recency: replica.recency() }
    });

    Ok(Json(Plan {
        cluster: status.cluster,
        cluster_id: format!("{:016x}", status.cluster_id.ok_or_else(forming)?),
        epoch: origin.epoch.ok_or_else(no_epoch)?,
        cluster_version: status.pinned_version,
        replicas: replicas.collect(),
        members: members.collect(),
        time: app.node.time(),
        restored_from: origin.backup,
        is_drill: origin.backup.is_some() && origin.signature.is_none(),
    }))
}

/// Streams a range of users whose hashes are below `to`, including every write that was
/// acknowledged before the request. A response header says where the range starts.
pub(crate) async fn users(State(app): Shared, params: Params) -> Result<Response, Rejection> {
    let (to, last) = end_of_hashes(&params)?;
    let backup = app.node.backup(last, app.write_deadline()).await.map_err(no_backup)?;
    Ok(streamed(to, backup))
}

/// Streams users as this node's replica has them, for when there is no quorum.
pub(crate) async fn replica(State(app): Shared, params: Params) -> Result<Response, Rejection> {
    let start: u32 = params.get("from")?;
    let (end, _) = end_of_hashes(&params)?;
    let wanted = HashRange { start: start.into(), end };
    Ok(streamed(end, app.node.backup_replica(wanted).await.map_err(no_backup)?))
}

/// Parses the path parameter `to`, the exclusive end of a range of hashes. Returns it together with
/// the last hash in the range.
fn end_of_hashes(params: &Params) -> Result<(u64, UserHash), Rejection> {
    let to: u64 = params.get("to")?;
    let last = to.checked_sub(1).and_then(|last| u32::try_from(last).ok()).ok_or_else(|| {
        let detail = format!("invalid to in the path (1 to {})", HashRange::ALL.end);
        Problem::new(Code::MalformedPath, detail)
    })?;
    Ok((to, UserHash(last)))
}

/// Notes in the membership that a backup is complete, so that every node can show the age of the
/// last one.
pub(crate) async fn record(
    State(app): Shared,
    JsonBody(Completed { backup }): JsonBody<Completed>,
) -> Result<StatusCode, Rejection> {
    tracing::info!(%backup, "backup completed");
    let change = MembershipChange::RecordBackup { at: app.time()? };
    app.node.change_membership(change, app.write_deadline()).await?;
    Ok(StatusCode::NO_CONTENT)
}

fn streamed(to: u64, backup: Backup) -> Response {
    let from = backup.start();
    tracing::info!(from, to, "backup of a range of users started");
    let headers = [(header::CONTENT_TYPE, "application/octet-stream")];
    let pause = Extension(PauseAllowed(BACKUP_PAUSE_MAX));
    (headers, [(names::BACKUP_FROM, from.to_string())], pause, frames(backup)).into_response()
}

/// Streams the chunks, each prefixed with its length. The next chunk is read only after the
/// previous one has been passed to the connection.
fn frames(backup: Backup) -> Body {
    type Error = Box<dyn std::error::Error + Send + Sync>;
    let next = async |backup: Backup| {
        let Some((chunk, rest)) = backup.next_chunk().await? else { return Ok::<_, Error>(None) };
        let length = u32::try_from(chunk.len())?.to_be_bytes();
        Ok(Some((Bytes::from([&length[..], &chunk].concat()), rest)))
    };

    // Log the reason for a failure here, because the reader sees only that the stream breaks off.
    let warn = |error: &Error| tracing::warn!(%error, "a backup broke off");
    Body::from_stream(stream::try_unfold(backup, next).inspect_err(warn))
}

fn no_backup(error: BackupError) -> Problem {
    match error {
        BackupError::Unanswered(error) => unanswered(&error),
        _ => Problem::new(Code::NotReady, error.to_string()),
    }
}
