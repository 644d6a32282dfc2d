//! One shard on this node: its Raft group, its queues and its records.

use std::sync::{Arc, atomic::AtomicU64};

use oncekey_state_machine::{
    query::{self, Query, QueryResult},
    snapshot::state_digest,
    sweep,
};
use oncekey_storage::state::ShardReader;
use oncekey_types::{LogIndex, ShardId, TimestampMs};
use parking_lot::Mutex;
use tokio::{sync::Semaphore, time::Instant};

use crate::{
    environment::{
        Clock,
        fault::{BoxError, Fault, FaultSink},
    },
    group::{error::LeaderError, raft_group::Group, read_index::FollowerVote},
    replication::{
        codec::decode_header,
        records::{Records, view_header},
    },
    shard::{batcher::Batcher, forwarder::Forwarder},
};

/// How many threads of a shard may read from the disk at the same time, for queries or to read
/// ahead.
pub(crate) const DISK_READS_MAX: usize = 8;

/// A node's handle to a shard. Every node has one for every shard, because a node without a replica
/// still forwards requests.
pub(crate) struct Shard {
    pub(crate) group: Arc<Group>,
    pub(crate) batcher: Batcher,
    pub(crate) forwarder: Forwarder,
    pub(crate) clock: Clock,
    /// While this shard is the target of a split, the hash up to which it probably owns users;
    /// otherwise `u64::MAX`. It is only a hint for `requests::routing`.
    pub(crate) adopted: AtomicU64,
    pub(crate) faults: FaultSink,
    /// Has [`DISK_READS_MAX`] permits.
    pub(crate) disk_reads: Arc<Semaphore>,
    pub(crate) backed_up: Mutex<Option<BackedUp>>,
}

/// The last file that a backup has read from a replica.
#[derive(Clone, Copy)]
pub(crate) struct BackedUp {
    /// The hash at which the file starts, and the next one ends.
    pub(crate) start: u64,
    pub(crate) at: Instant,
}

impl Shard {
    pub(crate) fn id(&self) -> ShardId {
        self.group.id
    }

    /// [`Group::current_at`] as a wall-clock time.
    pub(crate) fn current_as_of(&self) -> Option<TimestampMs> {
        let ago = self.group.current_at()?.elapsed();
        let ago = u64::try_from(ago.as_millis()).unwrap_or(u64::MAX);
        Some(TimestampMs(self.clock.now().0.saturating_sub(ago)))
    }

    /// Reads linearizably, if this node leads the shard. `asker` is the vote of the node that has
    /// passed the query on, if one has.
    pub(crate) async fn query_as_leader(
        &self,
        query: &Query,
        asker: Option<FollowerVote>,
    ) -> Result<(QueryResult, LogIndex), LeaderError> {
        self.group.confirm_leadership(asker).await?;
        self.query_replica(query).await.ok().flatten().ok_or(LeaderError::Unknown)
    }

    /// Answers `query` from this replica, together with the index of the last entry in the state
    /// that answered. Returns `None` if the replica is damaged, is discarded or has applied nothing
    /// yet.
    pub(crate) async fn query_replica(
        &self,
        query: &Query,
    ) -> Result<Option<(QueryResult, LogIndex)>, Fault> {
        let mut query = query.clone();
        if let Query::Inspect(inspect) = &mut query {
            inspect.log_time = self.group.log_clock.now();
        }

        self.read(move |reader| {
            let header = reader.header().map(decode_header).transpose()?.unwrap_or_default();
            if header.is_discarded || header.applied.is_none() {
                return Ok(None);
            }
            let result = query::answer(&Records(reader), &query)?;
            Ok(Some((result, LogIndex(header.applied_index()))))
        })
        .await
        .map(Option::flatten)
    }

    /// Whether there are idempotency records that have expired.
    pub(crate) async fn has_expired(&self) -> bool {
        let due = self.read(|reader| Ok(query::log_time(&Records(reader))?.1)).await;
        matches!(due, Ok(Some(Some(due))) if due <= self.group.log_clock.now())
    }

    /// Whether there are erased accounts whose used keys must be deleted.
    pub(crate) async fn is_sweep_due(&self) -> bool {
        let due = self.read(|reader| Ok(sweep::is_due(&Records(reader))?)).await;
        matches!(due, Ok(Some(true)))
    }

    /// Runs `read` on this replica's state. Returns `None` if the replica is damaged.
    ///
    /// The threads of the async runtime must not wait for the disk, or a busy node would look like
    /// a lost one. So `read` is first tried on the records in memory. If it fails there, or a
    /// writer holds the lock, it runs on a blocking thread.
    async fn read<T: Send + 'static>(
        &self,
        read: impl Fn(&ShardReader<'_>) -> Result<T, BoxError> + Send + 'static,
    ) -> Result<Option<T>, Fault> {
        // Check for damage while the read lock is held. Otherwise a repair could install an older
        // state between the check and the read.
        let read = move |group: &Group, reader: &ShardReader<'_>| {
            if group.integrity.is_damaged() {
                return Ok(None);
            }
            read(reader).map(Some)
        };

        let cached = self.group.store.read_cached().map(|reader| read(&self.group, &reader));
        if let Some(Ok(value)) = cached {
            return Ok(value);
        }

        let permit = Arc::clone(&self.disk_reads).acquire_owned().await;
        let group = Arc::clone(&self.group);
        let result = self.group.blocking.run(move || {
            let _permit = permit;
            let result = read(&group, &group.store.read());
            // The error is reported on this thread, because the caller may have stopped waiting.
            result.or_else(|error| group.integrity.report(&*error).map(|()| None))
        });
        result.await.unwrap_or_else(|panic| self.group.integrity.report(&panic).map(|()| None))
    }

    /// The hash of this replica's state, and the index of the last entry in it. None if it cannot
    /// be read.
    pub(crate) fn digest(&self) -> Result<Option<(ShardId, LogIndex, [u8; 32])>, Fault> {
        let digest = || -> Result<_, BoxError> {
            let view = self.group.store.view()?;
            let applied = LogIndex(view_header(&view)?.applied_index());
            Ok(Some((self.id(), applied, state_digest(&Records(&view))?)))
        };
        digest().or_else(|error| self.group.integrity.report(&*error).map(|()| None))
    }
}
