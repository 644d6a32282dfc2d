//! Backups of a shard, read from this node's replica.
//!
//! A backup contains every command that was answered before it was requested, and is consistent,
//! whatever is applied in the meantime. It needs little memory, whatever the size of the shard.
//! Without a quorum, it contains what this node's replica has.

use std::{error::Error, iter, sync::Arc};

use oncekey_state_machine::{query, snapshot::Writer};
use oncekey_storage::state::{EngineError, ShardView};
use oncekey_types::{LogIndex, ShardId};
use tokio::time::{Instant, timeout_at};

use crate::{
    environment::fault::Fault,
    group::shard::Shard,
    node::{error::SubmitError, running::Node},
    replication::{codec::decode_header, records::Records},
};

#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum BackupError {
    /// Ask another node.
    #[error("this node has no replica of shard {0}")]
    NotHosted(ShardId),
    /// The replica is behind. Try again.
    #[error("the replica of shard {0} did not catch up in time")]
    Behind(ShardId),
    /// The engine could not keep the old state during so many writes.
    #[error("shard {0} changed too much during the backup; try again, or ask another node")]
    TooManyChanges(ShardId),
    /// The shard's leader did not respond.
    #[error(transparent)]
    Unanswered(#[from] SubmitError),
}

/// The state of a shard as a stream of chunks; see [`snapshot`](oncekey_state_machine::snapshot).
pub struct ShardBackup {
    shard: Arc<Shard>,
    view: ShardView,
    index: LogIndex,
    writer: Writer,
}

impl ShardBackup {
    /// The index of the last entry in it.
    pub fn index(&self) -> LogIndex {
        self.index
    }

    /// The next chunk; none after the last. Blocks.
    ///
    /// # Errors
    ///
    /// [`BackupError::TooManyChanges`], or a fault of the disk, which stops the node.
    pub fn next_chunk(&mut self) -> Result<Option<Vec<u8>>, BackupError> {
        let chunk = self.writer.next_chunk(&Records(&self.view));
        chunk.map_err(|error| match is_view_lost(&error) {
            true => BackupError::TooManyChanges(self.shard.id()),
            false => SubmitError::Fault(self.shard.fault(&error)).into(),
        })
    }
}

impl Node {
    /// Begins a backup of `shard`.
    pub async fn backup(
        &self,
        shard: ShardId,
        deadline: Instant,
    ) -> Result<ShardBackup, BackupError> {
        let groups = &self.inner.groups;
        let hosted = groups.shards.get(shard).filter(|hosted| groups.hosts(&hosted.group));
        let hosted = Arc::clone(hosted.ok_or(BackupError::NotHosted(shard))?);
        let index = self.read_index(&hosted, deadline).await?;
        let caught_up = timeout_at(deadline, hosted.group.applied_up_to(index)).await;
        caught_up.map_err(|_| BackupError::Behind(shard))?;
        self.open_backup(hosted).await
    }

    /// Begins a backup of this node's replica of `shard` as it is, for when there is no quorum. It
    /// may lack the newest commands.
    pub async fn backup_replica(&self, shard: ShardId) -> Result<ShardBackup, BackupError> {
        let known = self.inner.groups.shards.get(shard);
        let known = known.filter(|known| known.group.store.header().is_some());
        self.open_backup(Arc::clone(known.ok_or(BackupError::NotHosted(shard))?)).await
    }

    async fn open_backup(&self, shard: Arc<Shard>) -> Result<ShardBackup, BackupError> {
        let id = shard.id();
        let opened = self.inner.environment.blocking.run(move || open(shard)).await;
        // Fails only when the runtime shuts down.
        let opened = opened.map_err(|_| SubmitError::ShuttingDown)?;
        opened.map_err(SubmitError::Fault)?.ok_or(BackupError::NotHosted(id))
    }
}

fn is_view_lost(error: &(dyn Error + 'static)) -> bool {
    let mut causes = iter::successors(Some(error), |error| (**error).source());
    causes.any(|cause| matches!(cause.downcast_ref(), Some(EngineError::ViewExpired)))
}

/// None if the replica is discarded.
fn open(shard: Arc<Shard>) -> Result<Option<ShardBackup>, Fault> {
    let view = shard.group.store.view().map_err(|error| shard.fault(&error))?;
    let header = view.header().map_err(|error| shard.fault(&error))?;
    let header = header.map(|bytes| decode_header(&bytes)).transpose();
    let header = header.map_err(|error| shard.fault(&error))?.unwrap_or_default();
    let index = LogIndex(header.applied_index());
    let meta = query::meta(&Records(&view)).map_err(|error| shard.fault(&error))?;
    let backup = ShardBackup { shard, view, index, writer: Writer::backup(meta.ownership.owned) };
    Ok((!header.is_discarded).then_some(backup))
}
