//! Taking a backup.

use oncekey_api::path;
use oncekey_client::OperatorKeyPair;
use oncekey_state_machine::BackupTotals;
use oncekey_types::{BackupId, ByteString, ShardId, TimestampMs};
use tokio::io::AsyncWriteExt as _;

use crate::backup::{
    admin::{Admin, AdminError, ShardStream},
    frames::{Frames, Summary},
    location::Location,
    manifest::{FORMAT, Manifest, ShardFile},
};

/// Attempts per shard: a node may stop while it streams.
const ATTEMPTS: usize = 5;

#[derive(Debug, thiserror::Error)]
pub enum TakeError {
    #[error(transparent)]
    Admin(#[from] AdminError),
    /// Only without a quorum.
    #[error(
        "none of these nodes has a replica of the shards {}: start all nodes that still have their \
         disks, and list them in --admin",
        .0.iter().map(ShardId::to_string).collect::<Vec<_>>().join(", ")
    )]
    NoReplicas(Vec<ShardId>),
    #[error(
        "the backup of shard {0} failed {ATTEMPTS} times, the last time with: {1}. If the cluster has lost most \
         of its disks, use --without-quorum"
    )]
    Shard(ShardId, String),
    #[error("the backup cannot be written")]
    Store(#[from] object_store::Error),
    #[error("the manifest cannot be encoded")]
    Manifest(#[from] serde_json::Error),
    #[error("the backup is complete, but the cluster could not record that")]
    Unrecorded(#[source] AdminError),
}

/// Takes a backup of the cluster of `admin`, signs it with the key of `operator` and writes it to
/// `location`, which must be new. Calls `progress` after each shard.
///
/// With `without_quorum`, it reads of each shard the newest replica that the nodes have.
pub async fn take(
    admin: &Admin,
    location: &Location,
    operator: &OperatorKeyPair,
    now: TimestampMs,
    without_quorum: bool,
    progress: impl FnMut(&ShardFile, usize),
) -> Result<Manifest, TakeError> {
    let manifest = match write(admin, location, operator, now, without_quorum, progress).await {
        Ok(manifest) => manifest,
        Err(error) => {
            if let Err(error) = location.remove().await {
                tracing::warn!(%error, "cannot remove the incomplete backup in {location}");
            }
            return Err(error);
        }
    };
    if !without_quorum {
        admin.record(manifest.backup).await.map_err(TakeError::Unrecorded)?;
    }
    Ok(manifest)
}

async fn write(
    admin: &Admin,
    location: &Location,
    operator: &OperatorKeyPair,
    now: TimestampMs,
    without_quorum: bool,
    mut progress: impl FnMut(&ShardFile, usize),
) -> Result<Manifest, TakeError> {
    let plan = admin.plan().await?;
    if without_quorum {
        let mut missing = Vec::new();
        for shard in &plan.shards {
            if admin.newest_replica(*shard).await.is_none() {
                missing.push(*shard);
            }
        }
        if !missing.is_empty() {
            return Err(TakeError::NoReplicas(missing));
        }
    }
    let mut shards = Vec::with_capacity(plan.shards.len());
    let mut totals = BackupTotals::default();
    for shard in &plan.shards {
        let file = take_shard(admin, location, *shard, without_quorum).await?;
        totals += file.totals;
        progress(&file, plan.shards.len());
        shards.push(file);
    }
    let manifest = Manifest {
        format: FORMAT,
        backup: BackupId(rand::random()),
        cluster: plan.cluster,
        cluster_id: plan.cluster_id,
        epoch: plan.epoch,
        taken_ms: now,
        without_quorum,
        program: env!("CARGO_PKG_VERSION").to_owned(),
        members: plan.members,
        shards,
        totals,
        checksum: ByteString::default(),
        signature: ByteString::default(),
    };
    let (manifest, bytes) = manifest.encode(operator)?;
    location.write_manifest(bytes).await?;
    Ok(manifest)
}

async fn take_shard(
    admin: &Admin,
    location: &Location,
    shard: ShardId,
    without_quorum: bool,
) -> Result<ShardFile, TakeError> {
    let file = format!("shard-{:05}.backup", shard.0);
    let mut reason = String::new();
    for _ in 0..ATTEMPTS {
        let stream = if without_quorum {
            let replica = admin.newest_replica(shard).await;
            replica.ok_or_else(|| TakeError::NoReplicas(vec![shard]))?
        } else {
            admin.stream(&path::shard_backup(shard)).await?
        };
        let index = stream.index;
        match copy(stream, location, &file).await {
            Ok(Summary { sha256, bytes, totals }) => {
                return Ok(ShardFile { shard, file, index, bytes, sha256, totals });
            }
            Err(error) => {
                tracing::debug!(%shard, error, "the backup of a shard was interrupted");
                reason = error;
            }
        }
    }
    Err(TakeError::Shard(shard, reason))
}

/// Copies a stream to a file and checks it.
async fn copy(mut stream: ShardStream, location: &Location, file: &str) -> Result<Summary, String> {
    let mut writer = location.writer(file);
    let mut frames = Frames::new();
    let copied = async {
        while let Some(bytes) = stream.next().await? {
            frames.push(&bytes);
            while let Some(frame) = frames.next().map_err(|error| error.to_string())? {
                writer.put(frame).await.map_err(|error| error.to_string())?;
            }
        }
        frames.finish().map_err(|error| error.to_string())
    }
    .await;
    match copied {
        Ok(summary) => writer.shutdown().await.map(|()| summary).map_err(|error| error.to_string()),
        Err(error) => {
            if let Err(error) = writer.abort().await {
                tracing::warn!(%error, "cannot remove an aborted upload");
            }
            Err(error)
        }
    }
}
