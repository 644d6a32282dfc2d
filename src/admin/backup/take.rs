//! Takes a backup one file at a time, going down the range of user hashes.

use std::io;

use oncekey_api::{backup::Plan, path};
use oncekey_state_machine::{BackupTotals, ClusterVersion};
use oncekey_types::{BackupId, ByteString, HashRange, TimestampMs};
use oncekey_x3dh::keys::{OperatorKeyPair, OperatorPublic};
use tokio::io::AsyncWriteExt as _;

use crate::{
    backup::{
        chain::{Chain, ChainError},
        frames::{Frames, StreamError, Summary},
        location::{FILE_PREFIX, Location},
        manifest::{BackupFile, Manifest, ManifestError, format_of},
        replicas::Replicas,
    },
    nodes::{Admin, AdminError, MixedClusters, UserStream},
};

/// Each file gets several attempts, because a node may stop while it streams the file.
const ATTEMPTS: usize = 5;

/// Where a backup reads the users.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ReadFrom {
    /// Reads that a quorum confirms, which include every acknowledged write.
    Quorum,
    /// The newest replica of each user that the reachable nodes have, which may lack the latest
    /// writes.
    NewestReplica,
}

#[derive(Debug, thiserror::Error)]
pub enum TakeError {
    #[error(transparent)]
    Admin(#[from] AdminError),
    #[error(transparent)]
    MixedClusters(#[from] MixedClusters),
    #[error(transparent)]
    Chain(#[from] ChainError),
    /// The records of the cluster may have fields that this program cannot check.
    #[error(
        "the cluster has version {0}, which this program does not support: take the backup with the \
         program that the nodes run"
    )]
    ClusterVersion(ClusterVersion),
    /// No reachable node has these ranges of hashes. This happens only in a backup without a
    /// quorum.
    #[error(
        "none of these nodes has a replica of {}% of the users (the hashes {}): start all nodes that still have \
         their disks, and list them in --admin",
        (100 * .0.iter().map(|gap| gap.width()).sum::<u64>()).div_ceil(HashRange::ALL.end),
        .0.iter().map(|gap| format!("{:08x} to {:08x}", gap.start, gap.end - 1)).collect::<Vec<_>>().join(", ")
    )]
    NoReplicas(Vec<HashRange>),
    #[error(
        "the file {0} failed {ATTEMPTS} times, the last time with: {1}. Look for \"a backup broke off\" in the logs \
         of the nodes"
    )]
    File(String, String),
    #[error("the backup cannot be written")]
    Store(#[source] io::Error),
    #[error("the manifest cannot be encoded")]
    Manifest(#[from] serde_json::Error),
    #[error("the backup cannot be read back")]
    Unreadable(#[source] ManifestError),
    #[error("the backup is complete, but the cluster could not record that")]
    Unrecorded(#[source] AdminError),
}

/// A backup that may be added to the chain of a location.
pub struct NextBackup {
    /// The cluster, as it was when the backup began.
    pub cluster: Plan,
    /// The backup's own folder.
    pub location: Location,
    pub taken_ms: TimestampMs,
    number: u64,
    after_ms: Option<TimestampMs>,
}

impl NextBackup {
    /// Checks that the cluster of `admin` may add a backup to `root`, and writes nothing. The
    /// backup has the cluster's time, or `now` if the cluster has none.
    ///
    /// # Errors
    ///
    /// If the nodes or `root` cannot be read, or `root` belongs to another cluster.
    pub async fn begin(
        admin: &Admin,
        root: &Location,
        operator: &OperatorPublic,
        now: TimestampMs,
    ) -> Result<Self, TakeError> {
        let cluster = admin.plan().await?;
        if cluster.cluster_version > ClusterVersion::READABLE {
            return Err(TakeError::ClusterVersion(cluster.cluster_version));
        }

        let chain = Chain::read(root, operator).await?;
        chain.admit(&cluster).await?;
        let taken_ms = cluster.time.unwrap_or(now);
        Ok(Self {
            cluster,
            location: root.folder_at(taken_ms),
            taken_ms,
            number: chain.next_number(),
            after_ms: chain.latest_unnumbered(),
        })
    }

    /// Takes the backup, and signs it with the key of `operator`. Calls `progress` after each file.
    ///
    /// # Errors
    ///
    /// After [`TakeError::Unrecorded`], the backup is complete and usable. After any other error,
    /// such as unreachable nodes or a failed write, the function tries to delete what it has
    /// written.
    pub async fn take(
        &self,
        admin: &Admin,
        operator: &OperatorKeyPair,
        read_from: ReadFrom,
        progress: impl FnMut(&BackupFile),
    ) -> Result<Manifest, TakeError> {
        let manifest = match write(admin, self, operator, read_from, progress).await {
            Ok(manifest) => manifest,
            Err(error) => {
                if let Err(error) = self.location.discard().await {
                    tracing::warn!(%error, "cannot remove the incomplete backup in {}", self.location);
                }
                return Err(error);
            }
        };

        if read_from == ReadFrom::Quorum {
            admin.record(manifest.backup).await.map_err(TakeError::Unrecorded)?;
        }
        Ok(manifest)
    }

    /// The [lineage](BackupId::lineage) of the cluster.
    fn lineage(&self) -> u64 {
        let own = || u64::from_str_radix(&self.cluster.cluster_id, 16).unwrap_or_default();
        self.cluster.restored_from.map_or_else(own, BackupId::lineage)
    }
}

/// Writes the files of a backup, and then its manifest.
async fn write(
    admin: &Admin,
    next: &NextBackup,
    operator: &OperatorKeyPair,
    read_from: ReadFrom,
    mut progress: impl FnMut(&BackupFile),
) -> Result<Manifest, TakeError> {
    let location = &next.location;
    let plan = next.cluster.clone();

    let mut replicas = match read_from {
        ReadFrom::Quorum => None,
        ReadFrom::NewestReplica => Some(Replicas::ask(admin, &plan).await?),
    };
    if let Some(gaps) = replicas.as_ref().map(Replicas::gaps).filter(|gaps| !gaps.is_empty()) {
        return Err(TakeError::NoReplicas(gaps));
    }

    // Go from the highest hash down to zero. We ask for the users below the hash `to`, and the
    // response says at which hash its range starts. That hash is the `to` of the next file.
    let mut files = Vec::new();
    let mut totals = BackupTotals::default();
    let mut cluster_version = plan.cluster_version;
    let mut to = HashRange::ALL.end;
    while to > 0 {
        let file = take_file(admin, replicas.as_mut(), to, location).await?;

        // The request may have failed over to another endpoint, so check that this is still the
        // same cluster. Its version may also have risen meanwhile.
        let current = admin.plan().await?;
        MixedClusters::check(&plan, &current)?;
        cluster_version = cluster_version.max(current.cluster_version);

        to = file.hashes.start;
        totals += file.totals;
        progress(&file);
        files.push(file);
    }

    files.reverse();
    let manifest = Manifest {
        format: format_of(cluster_version),
        backup: BackupId::new(next.lineage(), rand::random()),
        cluster: plan.cluster,
        cluster_id: plan.cluster_id,
        epoch: plan.epoch,
        taken_ms: next.taken_ms,
        number: Some(next.number),
        after_ms: next.after_ms,
        without_quorum: read_from == ReadFrom::NewestReplica,
        program: env!("CARGO_PKG_VERSION").to_owned(),
        cluster_version,
        members: plan.members,
        files,
        totals,
        checksum: ByteString::default(),
        signature: ByteString::default(),
    };

    let (manifest, bytes) = manifest.encode(operator)?;
    location.write_manifest(bytes).await.map_err(|error| TakeError::Store(error.into()))?;
    // Reads the manifest back, because the caller may delete older backups once this one has
    // succeeded.
    location.read_manifest(operator.public()).await.map_err(TakeError::Unreadable)?;
    Ok(manifest)
}

/// Writes the next file, whose users end just below the hash `to`, and starts over if the stream
/// breaks off. In a backup without a quorum, the users come from one of the `replicas`.
async fn take_file(
    admin: &Admin,
    mut replicas: Option<&mut Replicas>,
    to: u64,
    location: &Location,
) -> Result<BackupFile, TakeError> {
    let name = format!("{FILE_PREFIX}{:08x}.backup", to - 1);
    let mut reason = String::new();
    for _ in 0..ATTEMPTS {
        let stream = match &mut replicas {
            Some(replicas) => {
                replicas.stream(to).await.ok_or_else(|| TakeError::NoReplicas(replicas.gaps()))?
            }
            None => admin.stream(&path::backup_users(to), to).await?,
        };

        let hashes = stream.hashes;
        match copy(stream, location, &name).await {
            Ok(Summary { sha256, bytes, totals }) => {
                return Ok(BackupFile { name, hashes, bytes, sha256, totals });
            }
            // A bucket no longer knows an upload that it has completed, so the retry after a lost
            // reply fails.
            Err(CopyError::Store(error)) if error.kind() == io::ErrorKind::NotFound => {
                tracing::warn!(name, %error, "the bucket has lost an upload");
                reason = error.to_string();
            }
            Err(CopyError::Store(error)) => return Err(TakeError::Store(error)),
            Err(CopyError::Stream(error)) => {
                tracing::warn!(name, error, "a node broke off a file of the backup");
                reason = error;
            }
        }
    }
    Err(TakeError::File(name, reason))
}

enum CopyError {
    /// The node's stream was interrupted or damaged. Another attempt may succeed.
    Stream(String),
    /// Writing failed. We do not try again, because the store's client has its own retries.
    Store(io::Error),
}

impl From<StreamError> for CopyError {
    fn from(error: StreamError) -> Self {
        Self::Stream(error.to_string())
    }
}

/// Copies a stream to a file and checks it.
async fn copy(
    mut stream: UserStream,
    location: &Location,
    file: &str,
) -> Result<Summary, CopyError> {
    let mut writer = location.writer(file);
    let mut frames = Frames::new(stream.hashes);
    let copied = async {
        while let Some(bytes) = stream.next().await.map_err(CopyError::Stream)? {
            location.count_transferred(bytes.len());
            frames.push(&bytes);
            while let Some((frame, _)) = frames.next()? {
                writer.put(frame).await.map_err(|error| CopyError::Store(error.into()))?;
            }
        }
        frames.finish().map_err(CopyError::from)
    }
    .await;

    match copied {
        Ok(summary) => writer.shutdown().await.map(|()| summary).map_err(CopyError::Store),
        Err(error) => {
            if let Err(error) = writer.abort().await {
                tracing::warn!(%error, "cannot remove an aborted upload");
            }
            Err(error)
        }
    }
}
