//! Reads tiles of the transparency log for anyone, at a cost that does not grow with the number of
//! readers.
//!
//! A tile never changes, so any replica that has it can answer, and the answer can be cached. But a
//! replica that lacks a tile may just be stale: a witness asks for new entries before the followers
//! have applied them. So it takes a linearizable read to say that a tile does not exist. To keep
//! those reads rare, the node remembers a lower bound on the length of the log, and all concurrent
//! requests for tiles beyond that bound share one read.
//!
//! A restore starts a new log while the node runs. So everything that is cached carries its epoch,
//! and a replica checks the epoch in the same state from which it reads a tile.

use std::{sync::Arc, time::Duration};

use axum::body::Bytes;
use futures_util::future::{BoxFuture, FutureExt as _, Shared};
use oncekey_api::Problem;
use oncekey_raft::{Node, SubmitError, Threshold};
use oncekey_state_machine::query::{Query, QueryResult, TlogQuery};
use oncekey_types::Epoch;
use parking_lot::Mutex;
use quick_cache::sync::Cache;
use tokio::{
    sync::Semaphore,
    time::{Instant, sleep, timeout_at},
};

use crate::{
    http::reply::{internal, unanswered},
    limits::rate_limit::overloaded,
};

/// The maximum number of cached tiles. The largest tile has 26 kB.
static CACHED_MAX: Threshold = Threshold::new("cached tiles", 512).lowered_to(1);
/// Concurrent reads of tiles that are not in the cache. More wait for their turn.
const READS_MAX: usize = 2;
/// Minimum time between two linearizable reads of the length of the log.
const SIZE_EVERY: Duration = Duration::from_millis(50);

/// A tile of c2sp.org/tlog-tiles.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(crate) struct Tile {
    /// None for a bundle of entries.
    pub(crate) level: Option<u8>,
    pub(crate) index: u64,
    /// The number of hashes or entries in it, 1 to 256.
    pub(crate) width: u64,
}

impl Tile {
    /// The minimum number of entries in a log that has this tile, or `None` if that number
    /// overflows.
    fn log_size(self) -> Option<u64> {
        let hashes = self.index.checked_mul(256)?.checked_add(self.width)?;
        hashes.checked_mul(256u64.checked_pow(self.level.unwrap_or(0).into())?)
    }
}

pub(crate) struct Tiles {
    cached: Cache<(Epoch, Tile), Bytes>,
    known: Arc<Mutex<Known>>,
    reads: Semaphore,
}

/// The length of the log of an epoch, including the entries that are not cosigned yet. Lengths are
/// ordered by epoch first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
struct Length {
    epoch: Epoch,
    entries: u64,
}

impl Length {
    fn covers(self, needed: Self) -> bool {
        self.epoch == needed.epoch && self.entries >= needed.entries
    }
}

type LengthRead = Shared<BoxFuture<'static, Result<Length, Problem>>>;

/// What this node knows about the length of the log.
#[derive(Default)]
struct Known {
    at_least: Length,
    /// The next linearizable read of the length, which several requests share. A request can join
    /// it only before it begins. A read that began before the request arrived could miss new
    /// entries, and we would wrongly answer that their tile does not exist.
    next: Option<LengthRead>,
}

impl Tiles {
    pub(crate) fn new() -> Self {
        let reads = Semaphore::new(READS_MAX);
        Self { cached: Cache::new(CACHED_MAX.get()), known: Arc::default(), reads }
    }

    /// Returns the bytes of `tile`, or `None` if the log is too short to have it or belongs to
    /// another epoch.
    pub(crate) async fn read(
        &self,
        node: &Node,
        epoch: Epoch,
        tile: Tile,
        deadline: Instant,
    ) -> Result<Option<Bytes>, Problem> {
        let key = (epoch, tile);
        if let Some(bytes) = self.cached.get(&key) {
            return Ok(Some(bytes));
        }

        // Find out whether the tile exists. The known lower bound usually settles that.
        let Some(entries) = tile.log_size() else { return Ok(None) };
        let needed = Length { epoch, entries };
        let known = self.known.lock().at_least;
        if !known.covers(needed) && !self.current_length(node, deadline).await?.covers(needed) {
            return Ok(None);
        }

        // Concurrent requests for the same tile share one read.
        let read = self.cached.get_or_insert_async(&key, async {
            let _turn = self.reads.acquire().await.map_err(|_| internal())?;
            existing(node, epoch, tile, deadline).await
        });
        timeout_at(deadline, read).await.map_err(|_| overloaded())?.map(Some)
    }

    /// Joins the next linearizable read of the log's length, and schedules one if there is none.
    fn current_length(&self, node: &Node, deadline: Instant) -> LengthRead {
        let start = || {
            let node = node.clone();
            let known = Arc::clone(&self.known);

            // The read runs in its own task, because the reader who starts it may disconnect.
            let task = tokio::spawn(async move {
                sleep(SIZE_EVERY).await;
                known.lock().next = None;

                let query = Query::tlog(TlogQuery::Head { old: u64::MAX });
                let read =
                    node.query(&query, deadline).await.map_err(|error| unanswered(&error))?;
                let QueryResult::TlogHead(head) = read.answer else { return Err(internal()) };

                let length = Length { epoch: head.epoch, entries: head.size };
                let mut known = known.lock();
                known.at_least = known.at_least.max(length);
                Ok(length)
            });
            task.map(|ended| ended.unwrap_or_else(|_| Err(internal()))).boxed().shared()
        };

        self.known.lock().next.get_or_insert_with(start).clone()
    }
}

/// Reads a tile that exists: from the nearest replica, or from the leader if that replica lags.
async fn existing(
    node: &Node,
    epoch: Epoch,
    Tile { level, index, width }: Tile,
    deadline: Instant,
) -> Result<Bytes, Problem> {
    let query = Query::tlog(match level {
        Some(level) => TlogQuery::Tile { epoch, level, index, width },
        None => TlogQuery::Entries { epoch, index, width },
    });

    let nearest = node.query_any_replica(&query, deadline).await;
    let nearest = nearest.map_err(|fault| unanswered(&SubmitError::Fault(fault)))?;
    let answer = match nearest.map(|read| read.answer) {
        Some(answer @ QueryResult::TlogTile(Some(_))) => answer,
        _ => node.query(&query, deadline).await.map_err(|error| unanswered(&error))?.answer,
    };

    match answer {
        QueryResult::TlogTile(Some(tile)) => Ok(tile.0.into()),
        _ => Err(internal()),
    }
}
