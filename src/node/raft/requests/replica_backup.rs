//! Reads a backup from a replica of this node, for the node itself or for another one that has no
//! such replica.
//!
//! A checksum covers a whole shard, so verifying it for each file would take quadratic time. The
//! first file that a backup takes from a replica ends only once all of that replica is verified.
//! The files that continue it are protected by the checksums of the disk's blocks.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use bytes::Bytes;
use oncekey_state_machine::{ClusterVersion, file_start, query, snapshot::Writer};
use oncekey_storage::{state::ShardView, threshold::Threshold};
use oncekey_types::{HashRange, LogIndex, NodeId, ShardId, limits::BACKUP_PAUSE_MAX};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, interval, timeout};

use crate::{
    environment::{
        Blocking,
        fault::{BoxError, chain},
    },
    membership::groups::Groups,
    replication::{
        comparison::{ChecksumAt, Verdict},
        records::{Records, view_header},
    },
    requests::error::{BackupError, SubmitError},
    shard::handle::{BackedUp, Shard},
};

/// How long a replica may take to catch up, before another replica is tried for the backup.
pub(crate) const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum number of backups that a node holds open for others.
const OPEN_MAX: usize = 64;
/// About the largest file of a backup. A stream that breaks off is repeated from the start of its
/// file, and some buckets take only a thousand parts for one.
static FILE_BYTES: Threshold = Threshold::new("backup file bytes", 1 << 30).lowered_to(1 << 16);

/// Opens a backup for [`PullBackup`], from a state that has the entry at `index`.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(crate) struct OpenBackup {
    pub(crate) shard: ShardId,
    pub(crate) index: LogIndex,
    pub(crate) wanted: HashRange,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct OpenedBackup {
    pub(crate) transfer: u64,
    /// See [`ReplicaBackup::start`].
    pub(crate) start: u64,
}

/// Asks for the next chunk of an open backup. The reply is `None` after the last chunk. Each
/// request advances the backup, so if a reply is lost, the backup must begin again.
#[derive(Serialize, Deserialize)]
pub(crate) struct PullBackup {
    pub(crate) transfer: u64,
}

/// A backup in progress, which reads the users in a range of hashes from one view of a replica.
pub(crate) struct ReplicaBackup {
    /// The lowest hash in the backup. It is higher than requested if the replica does not have the
    /// users below it, or the file would be too large.
    pub(crate) start: u64,
    shard: Arc<Shard>,
    view: ShardView,
    checksum: ChecksumAt,
    writer: Writer,
}

impl ReplicaBackup {
    /// Waits until this node's replica has applied the entry `index`, and then [opens](Self::open)
    /// a backup. Fails unless a majority of the voters has the same checksum as the opened state.
    pub(crate) async fn catch_up_and_open(
        groups: &Groups,
        blocking: &Blocking,
        OpenBackup { shard, index, wanted }: OpenBackup,
    ) -> Result<Self, BackupError> {
        let hosted = groups.shards.get(shard).filter(|shard| groups.hosts(&shard.group));
        let hosted = hosted.ok_or(BackupError::NoReplica)?;
        let caught_up = timeout(CATCH_UP_TIMEOUT, hosted.group.applied_up_to(index)).await;
        caught_up.map_err(|_| BackupError::Behind)?;

        let backup =
            Self::open(Arc::clone(hosted), blocking, wanted, groups.active_version()).await?;
        // Check the index of the view itself. A damaged replica skips entries, which Raft still
        // counts as applied.
        if hosted.group.integrity.is_damaged() || backup.checksum.index < index.0 {
            return Err(BackupError::Unreadable("it is damaged".to_owned()));
        }

        let comparison = hosted.group.compare(backup.checksum).await;
        if comparison.verdict() != Verdict::Confirmed {
            return Err(BackupError::Unconfirmed(comparison.to_string()));
        }
        Ok(backup)
    }

    /// Opens a view of the replica for a backup. Fails unless the view has the last hash of
    /// `wanted`. The replica's range is read from that same view, because a split may change it at
    /// any moment.
    pub(crate) async fn open(
        shard: Arc<Shard>,
        blocking: &Blocking,
        wanted: HashRange,
        version: ClusterVersion,
    ) -> Result<Self, BackupError> {
        let is_next =
            |BackedUp { start, at }| start == wanted.end && at.elapsed() < BACKUP_PAUSE_MAX;
        let is_verified = shard.backed_up.lock().is_some_and(is_next);

        let open = move || {
            let view = observe(&shard, shard.group.store.view())?;
            let header = observe(&shard, view_header(&view))?;
            let checksum = header.checksum_at().ok_or(BackupError::NoReplica)?;
            let meta = observe(&shard, query::meta(&Records(&view)))?;

            let kept = meta.ownership.kept();
            if meta.origin.is_being_restored() {
                return Err(BackupError::BeingRestored);
            }
            if wanted.end <= kept.start || kept.end < wanted.end {
                return Err(BackupError::Moved);
            }

            let mut hashes =
                HashRange { start: wanted.start.clamp(kept.start, wanted.end), ..wanted };
            let writer = if version == ClusterVersion::FIRST {
                Writer::backup(hashes, checksum.checksum)
            } else {
                let start = file_start(&Records(&view), hashes, FILE_BYTES.get() as u64);
                hashes.start = observe(&shard, start)?;
                Writer::packed_backup(hashes, (!is_verified).then_some(checksum.checksum))
            };
            Ok(Self { start: hashes.start, shard, view, checksum, writer })
        };

        // Fails only when the runtime shuts down.
        blocking.run(open).await.map_err(|_| SubmitError::ShuttingDown)?
    }

    /// Returns the next chunk and the rest of the backup, or `None` after the last chunk.
    pub(crate) async fn next_chunk(
        mut self: Box<Self>,
        blocking: &Blocking,
    ) -> Result<Option<(Bytes, Box<Self>)>, BackupError> {
        let shard = Arc::clone(&self.shard);
        let start = self.start;
        let read = move || {
            let chunk = observe(&self.shard, self.writer.next_chunk(&Records(&self.view)))?;
            Ok::<_, BackupError>(chunk.map(|chunk| (chunk.into(), self)))
        };

        let next = blocking.run(read).await.map_err(|_| SubmitError::ShuttingDown)??;
        if next.is_none() {
            *shard.backed_up.lock() = Some(BackedUp { start, at: Instant::now() });
        }
        Ok(next)
    }
}

/// Converts the error of a failed read, after reporting it so that damage starts a repair.
fn observe<T>(shard: &Shard, result: Result<T, impl Into<BoxError>>) -> Result<T, BackupError> {
    shard.group.integrity.observe(result).map_err(|error| BackupError::Unreadable(chain(&*error)))
}

/// The backups that other nodes pull from this one. Clones share them.
#[derive(Clone, Default)]
pub(crate) struct BackupTransfers {
    open: Arc<Mutex<BTreeMap<(NodeId, u64), BackupTransfer>>>,
}

struct BackupTransfer {
    backup: Box<ReplicaBackup>,
    used: Instant,
}

impl BackupTransfers {
    /// Holds `backup` open for the node `by`.
    pub(crate) fn add(&self, by: NodeId, backup: ReplicaBackup) -> Result<OpenedBackup, BoxError> {
        let mut open = self.open.lock();
        if open.len() >= OPEN_MAX {
            return Err("too many backups are open".into());
        }

        let transfer = rand::random();
        let start = backup.start;
        open.insert(
            (by, transfer),
            BackupTransfer { backup: Box::new(backup), used: Instant::now() },
        );
        Ok(OpenedBackup { transfer, start })
    }

    pub(crate) async fn pull(
        &self,
        by: NodeId,
        PullBackup { transfer }: PullBackup,
        blocking: &Blocking,
    ) -> Result<Option<Bytes>, BoxError> {
        let open = self.open.lock().remove(&(by, transfer));
        let BackupTransfer { backup, .. } = open.ok_or("the backup is no longer open")?;
        let Some((chunk, backup)) = backup.next_chunk(blocking).await? else { return Ok(None) };
        self.open.lock().insert((by, transfer), BackupTransfer { backup, used: Instant::now() });
        Ok(Some(chunk))
    }

    /// Closes backups that nobody reads any more, because their views keep the engine from freeing
    /// space. Runs until the node stops.
    pub(crate) async fn drop_idle(self) {
        let mut ticks = interval(BACKUP_PAUSE_MAX / 10);
        loop {
            ticks.tick().await;
            self.open.lock().retain(|_, transfer| transfer.used.elapsed() < BACKUP_PAUSE_MAX);
        }
    }
}
