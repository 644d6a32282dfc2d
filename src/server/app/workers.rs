//! Keeps work on large requests and replies away from the async threads.
//!
//! Those threads also answer heartbeats, and run each task until it waits. A hundred large uploads that arrive
//! together would occupy them for so long that other nodes consider this one down. So large jobs queue for a blocking
//! thread, and at most one per core runs at a time. Small jobs run inline, because switching threads would take longer
//! than the job.
//!
//! An import always has more work than a node can do, so it would take every core and fill the Raft log ahead of the
//! fetches. Imports therefore use [`PacedWorkers`].

use std::{sync::Arc, time::Duration};

use oncekey_api::Problem;
use oncekey_raft::environment::Blocking;
use tokio::{
    sync::{Semaphore, oneshot},
    time::{Instant, sleep},
};

use crate::http::reply::internal;

/// A longer pause would only add to the wait of the requests behind a device with slow signatures.
const PAUSE_MAX: Duration = Duration::from_millis(50);

/// A queue for one kind of work.
pub(crate) struct Workers {
    blocking: Blocking,
    permits: Arc<Semaphore>,
    inline_max_bytes: usize,
}

impl Workers {
    /// Work on at most `inline_max_bytes` runs on the caller's thread.
    pub(crate) fn new(blocking: &Blocking, inline_max_bytes: usize) -> Self {
        let permits = Arc::new(Semaphore::new(blocking.parallelism()));
        Self { blocking: blocking.clone(), permits, inline_max_bytes }
    }

    /// Runs `work`, whose input has the size `bytes`.
    pub(crate) async fn run<T, F>(&self, bytes: usize, work: F) -> Result<T, Problem>
    where
        T: Send + 'static,
        F: FnOnce() -> Result<T, Problem> + Send + 'static,
    {
        if bytes <= self.inline_max_bytes {
            return work();
        }
        // Boxed to keep the futures of small requests small.
        Box::pin(self.queue(Box::new(work))).await.unwrap_or_else(|| Err(internal()))
    }

    /// Waits for a permit, and runs `work` on a blocking thread. Returns none if it panics.
    async fn queue<T: Send + 'static>(&self, work: Box<dyn FnOnce() -> T + Send>) -> Option<T> {
        let permit = Arc::clone(&self.permits).acquire_owned().await.ok()?;
        // The work goes on if the client hangs up, so the work holds the permit, and not the request.
        let work = move || {
            let _permit = permit;
            work()
        };
        self.blocking.compute(work).await.ok()
    }
}

/// A queue for work that no user waits for. It uses half of the cores, and each pauses for half as long as it has
/// worked, up to [`PAUSE_MAX`].
///
/// Work takes longer while others compete for the cores, and then so does the pause. The pace does not depend on the
/// distance between the nodes, as a limit on concurrent requests would.
pub(crate) struct PacedWorkers {
    blocking: Blocking,
    permits: Arc<Semaphore>,
}

impl PacedWorkers {
    pub(crate) fn new(blocking: &Blocking) -> Self {
        let permits = Arc::new(Semaphore::new(blocking.parallelism().div_ceil(2)));
        Self { blocking: blocking.clone(), permits }
    }

    /// Runs `work` on a blocking thread when it is its turn. The pause delays only the work behind it.
    pub(crate) async fn run<T, F>(&self, work: F) -> Result<T, Problem>
    where
        T: Send + 'static,
        F: FnOnce() -> Result<T, Problem> + Send + 'static,
    {
        let permit = Arc::clone(&self.permits).acquire_owned().await.map_err(|_| internal())?;
        let blocking = self.blocking.clone();
        let (done, result) = oneshot::channel();
        // A task holds the permit, because the work goes on if the client hangs up.
        tokio::spawn(async move {
            let began = Instant::now();
            let _ = done.send(blocking.compute(work).await);
            sleep(PAUSE_MAX.min(began.elapsed() / 2)).await;
            drop(permit);
        });
        result.await.map_err(|_| internal())?.map_err(|_| internal())?
    }
}

#[cfg(test)]
mod tests {
    use std::thread;

    use futures_util::future::{FutureExt as _, try_join_all};

    use super::*;

    #[tokio::test]
    async fn only_work_on_few_bytes_stays_on_the_async_thread() {
        let workers = Workers::new(&Blocking::Threads, 100);
        let thread = async |bytes| workers.run(bytes, || Ok(thread::current().id())).await.unwrap();
        assert_eq!(thread(100).await, thread::current().id());
        assert_ne!(thread(101).await, thread::current().id());
    }

    #[tokio::test(start_paused = true)]
    async fn paced_work_takes_a_third_of_the_cores() {
        let work_time = Duration::from_millis(10);
        let blocking = Blocking::Inline(Arc::new(move |_| sleep(work_time).boxed()));
        let workers = PacedWorkers::new(&blocking);
        let began = Instant::now();
        let jobs = (0..100 * blocking.parallelism()).map(|_| workers.run(|| Ok(())));
        try_join_all(jobs).await.unwrap();
        // Nobody waits for the last pause.
        assert_eq!(began.elapsed(), 300 * work_time - work_time / 2);
    }
}
