//! Work that blocks a thread.

use std::{
    io,
    sync::{Arc, mpsc},
    thread,
};

use futures_util::future::BoxFuture;
use tokio::{
    sync::oneshot,
    task::{JoinError, JoinHandle, spawn_blocking},
};

/// Runs work that waits for a disk or needs a lot of CPU time.
///
/// Such work must stay off the threads of the async runtime. There it would delay the replies to
/// pings, and a busy node would look like a lost one.
#[derive(Clone)]
pub enum Blocking {
    /// On separate threads. The log and each state machine have a thread of their own, and all
    /// other work uses tokio's blocking pool.
    Threads,
    /// On the calling thread, after a pause. For simulations: the pause is the time that the work
    /// takes, and every run does everything in the same order.
    Inline(Pause),
}

/// Simulates the time that one piece of work takes on a resource. The future does not complete
/// while the simulated disk hangs.
pub type Pause = Arc<dyn Fn(Resource) -> BoxFuture<'static, ()> + Send + Sync>;

/// What blocking work waits for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Resource {
    /// The disk of the write-ahead log.
    Log,
    /// The disk of the state engine and of all other files.
    State,
    Processor,
}

impl Blocking {
    /// How many pieces of work are worth running at the same time.
    pub fn parallelism(&self) -> usize {
        match self {
            Self::Threads => std::thread::available_parallelism().map_or(1, usize::from),
            // A simulated machine has many cores, so that many large commands reach one entry.
            Self::Inline(_) => 64,
        }
    }

    /// Runs `work`, which uses the disk, and waits for its result.
    ///
    /// # Errors
    ///
    /// When `work` panicked.
    pub async fn run<T, F>(&self, work: F) -> Result<T, JoinError>
    where
        T: Send + 'static,
        F: FnOnce() -> T + Send + 'static,
    {
        self.run_on(Resource::State, Box::new(work)).await
    }

    /// Like [`run`](Self::run), but for `work` that uses only the CPU, and so goes on while a disk
    /// hangs.
    ///
    /// # Errors
    ///
    /// When `work` panicked.
    pub async fn compute<T, F>(&self, work: F) -> Result<T, JoinError>
    where
        T: Send + 'static,
        F: FnOnce() -> T + Send + 'static,
    {
        self.run_on(Resource::Processor, Box::new(work)).await
    }

    /// `work` is boxed, because tokio generates a lot of code for each type of closure.
    async fn run_on<T: Send + 'static>(
        &self,
        resource: Resource,
        work: Box<dyn FnOnce() -> T + Send>,
    ) -> Result<T, JoinError> {
        match self {
            Self::Threads => spawn_blocking(work).await,
            Self::Inline(pause) => {
                pause(resource).await;
                Ok(work())
            }
        }
    }

    /// Runs `work`, which uses the disk, in the background.
    pub fn spawn<F>(&self, work: F) -> JoinHandle<()>
    where
        F: FnOnce() + Send + 'static,
    {
        let work: Box<dyn FnOnce() + Send> = Box::new(work);
        match self {
            Self::Threads => spawn_blocking(work),
            Self::Inline(pause) => {
                let pause = pause(Resource::State);
                tokio::spawn(async move {
                    pause.await;
                    work();
                })
            }
        }
    }
}

/// Like [`Blocking`], but always on the same thread, whose CPU and allocator caches stay warm;
/// tokio may use a different one each time.
///
/// On drop, the thread finishes its jobs and exits. It is not joined, so the end of the process can
/// cut a job short.
pub(crate) enum DedicatedThread {
    Thread(mpsc::Sender<Box<dyn FnOnce() + Send>>),
    Inline(Blocking),
}

impl DedicatedThread {
    /// Fails when the system cannot start a thread.
    pub(crate) fn start(blocking: &Blocking, name: String) -> io::Result<Self> {
        if let Blocking::Inline(_) = blocking {
            return Ok(Self::Inline(blocking.clone()));
        }

        let (queue, jobs) = mpsc::channel::<Box<dyn FnOnce() + Send>>();
        thread::Builder::new().name(name).spawn(move || jobs.into_iter().for_each(|job| job()))?;
        Ok(Self::Thread(queue))
    }

    /// Runs `work` and waits for its result. Fails when this or earlier work panicked.
    pub(crate) async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> io::Result<T> {
        match self {
            Self::Thread(queue) => {
                let (sender, result) = oneshot::channel();
                // If the thread has ended, this drops `sender`.
                drop(queue.send(Box::new(move || drop(sender.send(work())))));
                result.await.map_err(|_| io::Error::other("the dedicated thread panicked"))
            }
            Self::Inline(blocking) => blocking.run(work).await.map_err(io::Error::other),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn work_stays_on_one_thread_and_a_panic_is_reported() {
        let dedicated = DedicatedThread::start(&Blocking::Threads, "test".to_owned()).unwrap();
        let id = || thread::current().id();
        assert_eq!(dedicated.run(id).await.unwrap(), dedicated.run(id).await.unwrap());
        assert_ne!(dedicated.run(id).await.unwrap(), id());
        dedicated.run::<()>(|| panic!("on purpose")).await.unwrap_err();
        dedicated.run(id).await.unwrap_err();
    }
}
