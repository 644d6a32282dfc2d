//! Keeps work on large requests and replies away from the async threads.
//!
//! Those threads also answer heartbeats, and run each task until it waits. A hundred large uploads that arrive
//! together would occupy them for so long that other nodes count this one as lost. So work on many bytes queues for
//! a blocking thread, of which at most one for each core runs. Work on few bytes stays where it is, because
//! changing threads would take longer than the work.

use std::sync::Arc;

use oncekey_api::Problem;
use oncekey_raft::environment::Blocking;
use tokio::sync::Semaphore;

use crate::http::reply::internal;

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

    /// Runs `work`, which processes so many `bytes`.
    pub(crate) async fn run<T, F>(&self, bytes: usize, work: F) -> Result<T, Problem>
    where
        T: Send + 'static,
        F: FnOnce() -> Result<T, Problem> + Send + 'static,
    {
        if bytes <= self.inline_max_bytes {
            return work();
        }
        // Boxed to keep the futures of small requests small.
        Box::pin(self.queue(work)).await.unwrap_or_else(|| Err(internal()))
    }

    /// Waits for a permit, and runs `work` on a blocking thread. Returns none if it panics.
    async fn queue<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Option<T> {
        let permit = Arc::clone(&self.permits).acquire_owned().await.ok()?;
        // The work goes on if the client hangs up, so the work holds the permit, and not the request.
        let work = move || {
            let _permit = permit;
            work()
        };
        self.blocking.compute(work).await.ok()
    }
}

#[cfg(test)]
mod tests {
    use std::thread;

    use super::*;

    #[tokio::test]
    async fn only_work_on_few_bytes_stays_on_the_async_thread() {
        let workers = Workers::new(&Blocking::Threads, 100);
        let thread = async |bytes| workers.run(bytes, || Ok(thread::current().id())).await.unwrap();
        assert_eq!(thread(100).await, thread::current().id());
        assert_ne!(thread(101).await, thread::current().id());
    }
}
