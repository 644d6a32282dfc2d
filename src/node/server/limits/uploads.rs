//! Admission control for publishes, so that a burst of them lowers neither their own throughput nor
//! that of fetches.
//!
//! A publish can cost a thousand times as much as a fetch, roughly in proportion to its size. If a
//! node began all that arrive, each would take so long that it timed out after its work was done.
//! So the node works on only as many bytes as it finishes in about [`TARGET`]. Further publishes
//! wait in a queue, before they are parsed, and are refused after [`WAIT_MAX`].
//!
//! The limit adapts to the time that publishes take, as TCP Vegas adapts its window. So it follows
//! whatever is slowest, be that the processor, a disk or the link to a leader.
//!
//! A publish is not refused at once, even if the queue is long. Its caller would retry sooner, and
//! receiving the same bodies again and again would use up the node.

use std::{sync::Arc, time::Duration};

use oncekey_api::{Code, Problem};
use oncekey_types::limits::PUBLISH_MAX_BYTES;
use parking_lot::Mutex;
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    time::{Instant, timeout},
};

/// How long a publish may take once the node has begun it, if all nodes are near each other.
const TARGET: Duration = Duration::from_secs(1);
/// How long a publish waits, first for memory for its body and then for its turn.
const WAIT_MAX: Duration = Duration::from_secs(2);

/// A smaller publish counts as this large. That bounds their number, so that they take at most half
/// of the node's permits for concurrent requests.
const WEIGHT_MIN_BYTES: usize = 64 * 1024;
const LIMIT_MIN_BYTES: usize = 2 * PUBLISH_MAX_BYTES;
const LIMIT_FIRST_BYTES: usize = 8 * PUBLISH_MAX_BYTES;
/// The memory for bodies of backends that are arriving or wait for their turn.
const BACKEND_BODIES_MAX_BYTES: usize = 64 << 20;

pub(crate) struct Uploads {
    backend_bodies: Arc<Semaphore>,
    /// Has one permit for each byte of `limit`.
    running: Arc<Semaphore>,
    limit: Arc<Mutex<usize>>,
    limit_max: usize,
}

/// The memory for the body of a backend's publish.
pub(crate) struct BodyReservation {
    _bytes: OwnedSemaphorePermit,
    /// How long the publish has waited for it.
    pub(crate) waited: Duration,
}

/// Allows the node to work on one publish. Dropping it adapts the limit to the time that this took.
pub(crate) struct UploadPermit {
    bytes: OwnedSemaphorePermit,
    limit: Arc<Mutex<usize>>,
    limit_max: usize,
    began: Instant,
    target: Duration,
}

impl Uploads {
    /// `concurrency_max` is the number of requests of any kind that the node serves at a time.
    pub(crate) fn new(concurrency_max: usize) -> Self {
        let limit_max = (concurrency_max / 2).saturating_mul(WEIGHT_MIN_BYTES).max(LIMIT_MIN_BYTES);
        let limit = LIMIT_FIRST_BYTES.min(limit_max);
        Self {
            backend_bodies: Arc::new(Semaphore::new(BACKEND_BODIES_MAX_BYTES)),
            running: Arc::new(Semaphore::new(limit)),
            limit: Arc::new(Mutex::new(limit)),
            limit_max,
        }
    }

    /// Waits until there is memory for a backend's body of `bytes`.
    pub(crate) async fn reserve_body(&self, bytes: usize) -> Result<BodyReservation, Problem> {
        let began = Instant::now();
        let permit = acquire(&self.backend_bodies, bytes, WAIT_MAX).await?;
        Ok(BodyReservation { _bytes: permit, waited: began.elapsed() })
    }

    /// Waits until the node can begin a publish of `bytes`, which has already `waited` for memory.
    /// `latency` is the time that the distance between the nodes may add to a commit.
    pub(crate) async fn admit(
        &self,
        bytes: usize,
        waited: Duration,
        latency: Duration,
    ) -> Result<UploadPermit, Problem> {
        let weight = bytes.max(WEIGHT_MIN_BYTES);
        let permit = acquire(&self.running, weight, WAIT_MAX.saturating_sub(waited)).await?;
        Ok(UploadPermit {
            bytes: permit,
            limit: Arc::clone(&self.limit),
            limit_max: self.limit_max,
            began: Instant::now(),
            target: TARGET + latency,
        })
    }
}

async fn acquire(
    semaphore: &Arc<Semaphore>,
    bytes: usize,
    wait_max: Duration,
) -> Result<OwnedSemaphorePermit, Problem> {
    let bytes = u32::try_from(bytes).unwrap_or(u32::MAX);
    let acquired = timeout(wait_max, Arc::clone(semaphore).acquire_many_owned(bytes)).await;
    acquired.ok().and_then(Result::ok).ok_or_else(|| {
        let detail = "the node gets more publishes than it can store, and has not begun this one; \
                      send it again, and fewer at a time";
        Problem::new(Code::Overloaded, detail)
    })
}

impl Drop for UploadPermit {
    /// Changes the limit by half of this publish's bytes. So in the time that a publish takes, the
    /// limit at most halves, or grows by half.
    fn drop(&mut self) {
        let took = self.began.elapsed();
        let step = self.bytes.num_permits() / 2;
        let semaphore = Arc::clone(self.bytes.semaphore());
        let mut limit = self.limit.lock();

        // A limit that is not reached says nothing about how much more the node could do.
        let is_reached = semaphore.available_permits() < *limit / 4;
        if took > self.target {
            let step = step.min(*limit - LIMIT_MIN_BYTES);
            if let Some(removed) = self.bytes.split(step) {
                removed.forget();
                *limit -= step;
            }
        } else if took < self.target / 2 && is_reached {
            let step = step.min(self.limit_max - *limit);
            semaphore.add_permits(step);
            *limit += step;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use futures_util::future::join_all;
    use tokio::time::sleep;

    use super::*;

    /// The size of a publish with 100 X25519 and 100 ML-KEM prekeys.
    const BYTES: usize = 231_000;
    const SECONDS: u32 = 60;

    /// Lets `callers` publish to a node that can do `capacity` publishes a second, each of which is
    /// then committed in `commit`. Returns how many are stored in a second, and the longest time
    /// from the beginning of the work to the reply.
    async fn offer(callers: usize, capacity: u32, commit: Duration) -> (u32, Duration) {
        let uploads = Uploads::new(1024);
        let processor = tokio::sync::Mutex::new(());
        let stored = Cell::new(0);
        let longest = Cell::new(Duration::ZERO);

        let publish = async || -> Result<(), Problem> {
            let body = uploads.reserve_body(BYTES).await?;
            let permit = uploads.admit(BYTES, body.waited, commit).await?;
            drop(body);

            let working = processor.lock().await;
            sleep(Duration::from_secs(1) / capacity).await;
            drop(working);
            sleep(commit).await;

            stored.set(stored.get() + 1);
            longest.set(permit.began.elapsed().max(longest.get()));
            Ok(())
        };
        let caller = async |_| loop {
            if publish().await.is_err() {
                sleep(Duration::from_secs(1)).await;
            }
        };
        let time = Duration::from_secs(SECONDS.into());
        timeout(time, join_all((0..callers).map(caller))).await.unwrap_err();
        (stored.get() / SECONDS, longest.get())
    }

    #[tokio::test(start_paused = true)]
    async fn a_node_stores_what_it_can_and_in_time_however_many_publish() {
        for (capacity, commit_ms) in [(5, 0), (50, 5), (250, 300)] {
            let commit = Duration::from_millis(commit_ms);
            let (stored, longest) = offer(1000, capacity, commit).await;
            assert!(stored >= capacity * 9 / 10, "{stored} of {capacity} in a second");
            assert!(longest < Duration::from_secs(4), "{longest:?} at a capacity of {capacity}");
        }
    }
}
