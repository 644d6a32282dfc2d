//! Backups of the users in a range of hashes.
//!
//! A cluster is backed up in ranges, from the highest hash down. The caller passes a hash, and gets
//! the users up to that hash, all from one view of a replica. They start where the owning shard's
//! range does, unless that would be more than about a gigabyte. The caller then asks again for the
//! hash just below that start. So it gets each hash once, however the shards split meanwhile, and a
//! split never waits for a backup.
//!
//! The direction matters, because a split moves users in small batches from the lowest hash up. A
//! backup that also went upwards would catch up with a running split, and from then on each request
//! would get only the few users who have just moved.
//!
//! A backup contains every command for its users that was answered before it was requested. It
//! needs little memory, whatever its size. A node that has no replica of the users pulls the chunks
//! from the nearest one.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use oncekey_types::{HashRange, LogIndex, NodeId, ShardId, UserHash};
use tokio::time::Instant;

use crate::{
    environment::fault::chain,
    membership::groups::Groups,
    requests::{
        error::BackupError,
        replica_backup::{CATCH_UP_TIMEOUT, OpenBackup, OpenedBackup, PullBackup, ReplicaBackup},
        routing,
    },
};

/// Time for another node to open a view, which flushes its memtable, or to send a chunk.
const PEER_TIMEOUT: Duration = Duration::from_secs(10);

/// The users in a range of hashes as a stream of chunks; see
/// [`snapshot`](oncekey_state_machine::snapshot).
pub struct Backup {
    groups: Arc<Groups>,
    start: u64,
    source: Source,
}

enum Source {
    Local(Box<ReplicaBackup>),
    Remote { peer: NodeId, transfer: u64 },
}

/// A replica on this node, whether or not it is up to date.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LocalReplica {
    pub shard: ShardId,
    pub applied: LogIndex,
    /// The users whose records the replica has. That includes users whom it no longer serves
    /// because a split is moving them away.
    pub hashes: HashRange,
}

impl LocalReplica {
    /// A key for finding the newest data of a user: of two replicas that have the user, the one
    /// with the greater key is newer. The shard id comes first, because splits move users only to
    /// shards with higher ids, and the records that stay behind in the old shard never change
    /// again.
    pub fn recency(self) -> [u64; 2] {
        [self.shard.0.into(), self.applied.0]
    }
}

impl Backup {
    /// The hash at which its users start.
    pub fn start(&self) -> u64 {
        self.start
    }

    /// Returns the next chunk and the rest of the backup, or `None` after the last chunk.
    ///
    /// # Errors
    ///
    /// If the replica cannot be read, the node that has it does not answer, or this node shuts
    /// down. The backup of this range must then begin again.
    pub async fn next_chunk(self) -> Result<Option<(Bytes, Self)>, BackupError> {
        let Self { groups, start, source } = self;
        let next = match source {
            Source::Local(replica) => {
                let next = replica.next_chunk(&groups.blocking).await?;
                next.map(|(chunk, rest)| (chunk, Source::Local(rest)))
            }
            Source::Remote { peer, transfer } => {
                let pull = groups.pool.call(peer, PullBackup { transfer }, PEER_TIMEOUT);
                let chunk = pull.await.map_err(|error| BackupError::Peer(peer, chain(&error)))?;
                chunk.map(|chunk| (chunk, source))
            }
        };
        Ok(next.map(|(chunk, source)| (chunk, Self { groups, start, source })))
    }
}

/// Begins a backup of the users up to the hash `last`, on the nearest replica that has every
/// earlier write.
pub(crate) async fn begin(
    groups: &Arc<Groups>,
    last: UserHash,
    deadline: Instant,
) -> Result<Backup, BackupError> {
    let blocking = &groups.blocking;

    // A linearizable read gives the index that a replica must have applied to be new enough.
    let (shard, meta, index) = routing::read_owner(groups, last, deadline).await?;
    let wanted = HashRange { end: u64::from(last.0) + 1, ..meta.ownership.owned };
    let request = OpenBackup { shard, index, wanted };

    // Try this node's replica first. If the problem is with that replica alone, try the other
    // replicas, the nearest first.
    let mut failure = match ReplicaBackup::catch_up_and_open(groups, blocking, request).await {
        Ok(replica) => return Ok(backup_of(groups, replica)),
        Err(
            error @ (BackupError::NoReplica
            | BackupError::Behind
            | BackupError::Unreadable(_)
            | BackupError::Unconfirmed(_)),
        ) => error,
        Err(error) => return Err(error),
    };

    for peer in groups.nearest_replicas(shard) {
        match groups.pool.call(peer, request, CATCH_UP_TIMEOUT + PEER_TIMEOUT).await {
            Ok(OpenedBackup { transfer, start }) => {
                let source = Source::Remote { peer, transfer };
                return Ok(Backup { groups: Arc::clone(groups), start, source });
            }
            Err(error) => failure = BackupError::Peer(peer, chain(&error)),
        }
    }
    Err(failure)
}

/// The replicas from which [`begin_without_quorum`] can read.
pub(crate) fn local_replicas(groups: &Groups) -> impl Iterator<Item = LocalReplica> {
    groups.shards.iter().filter_map(|shard| {
        let hashes = groups.metas.ownership(shard.id())?.kept();
        // A damaged replica reports index 0, so that it is chosen last. Its backup can still
        // succeed if the damage is in other records.
        let is_damaged = shard.group.integrity.is_damaged();
        let applied = LogIndex(if is_damaged { 0 } else { shard.group.applied()?.index });
        Some(LocalReplica { shard: shard.id(), applied, hashes })
    })
}

/// Begins a backup from this node's newest replica that has the last hash of `wanted`.
pub(crate) async fn begin_without_quorum(
    groups: &Arc<Groups>,
    wanted: HashRange,
) -> Result<Backup, BackupError> {
    let has_end = |replica: &LocalReplica| {
        replica.hashes.start < wanted.end && wanted.end <= replica.hashes.end
    };
    let newest = local_replicas(groups).filter(has_end).max_by_key(|replica| replica.recency());
    let shard = newest.and_then(|newest| groups.shards.get(newest.shard));
    let shard = Arc::clone(shard.ok_or(BackupError::NoReplica)?);
    let replica =
        ReplicaBackup::open(shard, &groups.blocking, wanted, groups.active_version()).await?;
    Ok(backup_of(groups, replica))
}

fn backup_of(groups: &Arc<Groups>, replica: ReplicaBackup) -> Backup {
    Backup {
        groups: Arc::clone(groups),
        start: replica.start,
        source: Source::Local(Box::new(replica)),
    }
}
