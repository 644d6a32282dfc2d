//! Keeps work on large requests and replies away from the async threads.
//!
//! A busy node must not look like a dead one. The async threads also answer heartbeats, and cannot
//! preempt a task. A hundred large uploads that arrive together would occupy them for so long that
//! other nodes consider this one down. So large jobs queue for a blocking thread, and each queue
//! runs at most one job per core at a time. Small jobs run inline, because switching threads would
//! take longer than the job.
//!
//! An import always has more work than a node can do, so it would take every core and fill the Raft
//! log ahead of the fetches. Imports therefore use [`PacedWorkers`].

use std::{sync::Arc, time::Duration};

use oncekey_api::Problem;
use oncekey_raft::environment::Blocking;
use parking_lot::Mutex;
use tokio::{
    sync::{Semaphore, oneshot},
    time::{Instant, sleep},
};

use crate::http::reply::internal;

/// The longest pause of [`PacedWorkers`] after a job. If a job was slow because its device's
/// signatures are expensive to check, a longer pause would only delay the jobs behind it further.
const PAUSE_MAX: Duration = Duration::from_millis(50);

/// How long jobs are paced after one has seen a new fetch.
const IN_USE_FOR: Duration = Duration::from_secs(60);

/// A queue for one kind of work.
pub(crate) struct Workers {
    blocking: Blocking,
    permits: Arc<Semaphore>,
    inline_max_bytes: usize,
}

impl Workers {
    /// Creates a queue. Jobs whose input has at most `inline_max_bytes` bypass it, and run on the
    /// caller's thread.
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
        // Move the permit into the job, because the job keeps running if the client disconnects and
        // this future is dropped.
        let work = move || {
            let _permit = permit;
            work()
        };
        self.blocking.compute(work).await.ok()
    }
}

/// A queue for bulk work that must leave room for fetches. While there are any, it uses half of the
/// cores, and after each job a worker pauses for half as long as the job took, up to [`PAUSE_MAX`].
///
/// When other requests compete for the cores, jobs take longer and so do the pauses, so the queue
/// backs off by itself. A limit on concurrent requests would instead make the pace depend on the
/// latency between the nodes.
pub(crate) struct PacedWorkers {
    blocking: Blocking,
    /// One for each core, and at least two, which is what a paced job takes.
    permits: Arc<Semaphore>,
    /// The number of fetches at the last job, and when a job has last seen it grow.
    fetches: Mutex<(u64, Option<Instant>)>,
}

impl PacedWorkers {
    pub(crate) fn new(blocking: &Blocking) -> Self {
        let permits = Arc::new(Semaphore::new(blocking.parallelism().max(2)));
        Self { blocking: blocking.clone(), permits, fetches: Mutex::default() }
    }

    fn is_in_use(&self, fetches: u64) -> bool {
        let (known, grown) = &mut *self.fetches.lock();
        if fetches > *known {
            (*known, *grown) = (fetches, Some(Instant::now()));
        }
        grown.is_some_and(|at| at.elapsed() < IN_USE_FOR)
    }

    /// Waits for a free worker, and runs `work` on a blocking thread. `fetches` must grow with each
    /// fetch. The result is returned at once; the pause delays only the next job.
    pub(crate) async fn run<T, F>(&self, fetches: u64, work: F) -> Result<T, Problem>
    where
        T: Send + 'static,
        F: FnOnce() -> Result<T, Problem> + Send + 'static,
    {
        let is_paced = self.is_in_use(fetches);
        let permit = Arc::clone(&self.permits).acquire_many_owned(1 + u32::from(is_paced));
        let permit = permit.await.map_err(|_| internal())?;
        let blocking = self.blocking.clone();
        let (done, result) = oneshot::channel();

        // A task holds the permit, because the work goes on if the client hangs up.
        tokio::spawn(async move {
            let began = Instant::now();
            let _ = done.send(blocking.compute(work).await);
            if is_paced {
                sleep(PAUSE_MAX.min(began.elapsed() / 2)).await;
            }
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
    async fn paced_work_takes_a_third_of_the_cores_while_there_are_fetches() {
        let work_time = Duration::from_millis(10);
        let blocking = Blocking::Inline(Arc::new(move |_| sleep(work_time).boxed()));
        let workers = PacedWorkers::new(&blocking);
        let time_of_jobs = async |fetches| {
            let began = Instant::now();
            let jobs = (0..100 * blocking.parallelism()).map(|_| workers.run(fetches, || Ok(())));
            try_join_all(jobs).await.unwrap();
            began.elapsed()
        };

        assert_eq!(time_of_jobs(0).await, 100 * work_time);
        // Nobody waits for the last pause.
        assert_eq!(time_of_jobs(1).await, 300 * work_time - work_time / 2);
        sleep(IN_USE_FOR).await;
        assert_eq!(time_of_jobs(1).await, 100 * work_time);
    }
}
