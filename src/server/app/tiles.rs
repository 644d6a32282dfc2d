//! Reads tiles of the transparency logs for anyone, at a cost that does not grow with the number of readers.
//!
//! A tile never changes, so any replica that has it can answer, and the answer can be cached. Only the leader can
//! say that a tile does not exist, and a witness asks for new entries before the other replicas have applied them.
//! So a node remembers how long each log is at least. Readers who ask for more share one linearizable read.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use axum::body::Bytes;
use futures_util::future::{BoxFuture, FutureExt as _, Shared};
use oncekey_api::Problem;
use oncekey_raft::{Node, SubmitError};
use oncekey_state_machine::query::{Query, QueryResult, TlogQuery};
use oncekey_types::ShardId;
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

/// Tiles in the cache. The largest has 26 kB.
const CACHED_MAX: usize = 512;
/// Concurrent reads of the tiles of one log that are not in the cache. More wait for their turn. A shard that
/// does not answer must not delay the logs of others.
const READS_MAX: usize = 2;
/// Minimum time between two linearizable reads of the length of a log.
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
    /// The number of entries that a log with this tile has at least; none if no log can be so long.
    fn log_size(self) -> Option<u64> {
        let hashes = self.index.checked_mul(256)?.checked_add(self.width)?;
        hashes.checked_mul(256u64.checked_pow(self.level.unwrap_or(0).into())?)
    }
}

pub(crate) struct Tiles {
    cached: Cache<(ShardId, Tile), Bytes>,
    sizes: Arc<Mutex<BTreeMap<ShardId, Size>>>,
    reads: Mutex<BTreeMap<ShardId, Arc<Semaphore>>>,
}

/// What this node knows about the length of one log.
#[derive(Default)]
struct Size {
    at_least: u64,
    /// A read that has not begun yet, so its answer is current for everybody who waits for it.
    next: Option<Shared<BoxFuture<'static, Result<u64, Problem>>>>,
}

impl Tiles {
    pub(crate) fn new() -> Self {
        Self { cached: Cache::new(CACHED_MAX), sizes: Arc::default(), reads: Mutex::default() }
    }

    /// The bytes of `tile`; none if the log is too short for it.
    pub(crate) async fn read(
        &self,
        node: &Node,
        shard: ShardId,
        tile: Tile,
        deadline: Instant,
    ) -> Result<Option<Bytes>, Problem> {
        let key = (shard, tile);
        if let Some(bytes) = self.cached.get(&key) {
            return Ok(Some(bytes));
        }
        let Some(needed) = tile.log_size() else { return Ok(None) };
        let known = self.sizes.lock().get(&shard).map_or(0, |size| size.at_least);
        if needed > known && needed > self.current_size(node, shard, deadline).await? {
            return Ok(None);
        }
        let new = || Arc::new(Semaphore::new(READS_MAX));
        let reads = Arc::clone(self.reads.lock().entry(shard).or_insert_with(new));
        let read = self.cached.get_or_insert_async(&key, async {
            let _turn = reads.acquire().await.map_err(|_| internal())?;
            existing(node, shard, tile, deadline).await
        });
        timeout_at(deadline, read).await.map_err(|_| overloaded())?.map(Some)
    }

    /// The length of the log, with the entries that wait for witnesses.
    fn current_size(
        &self,
        node: &Node,
        shard: ShardId,
        deadline: Instant,
    ) -> Shared<BoxFuture<'static, Result<u64, Problem>>> {
        let start = || {
            let (node, sizes) = (node.clone(), Arc::clone(&self.sizes));
            // A task of its own, because the reader who starts it may disconnect.
            let task = tokio::spawn(async move {
                sleep(SIZE_EVERY).await;
                sizes.lock().entry(shard).or_default().next = None;
                let query = Query::Tlog(shard, TlogQuery::Head { old: u64::MAX });
                let read = node.query(&query, deadline).await.map_err(|it| unanswered(&it))?;
                let QueryResult::TlogHead(head) = read.answer else { return Err(internal()) };
                let mut sizes = sizes.lock();
                let known = &mut sizes.entry(shard).or_default().at_least;
                *known = head.size.max(*known);
                Ok(head.size)
            });
            task.map(|ended| ended.unwrap_or_else(|_| Err(internal()))).boxed().shared()
        };
        self.sizes.lock().entry(shard).or_default().next.get_or_insert_with(start).clone()
    }
}

/// Reads a tile that exists: from the nearest replica, or from the leader if that replica lags.
async fn existing(
    node: &Node,
    shard: ShardId,
    Tile { level, index, width }: Tile,
    deadline: Instant,
) -> Result<Bytes, Problem> {
    let query = match level {
        Some(level) => TlogQuery::Tile { level, index, width },
        None => TlogQuery::Entries { index, width },
    };
    let query = Query::Tlog(shard, query);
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
