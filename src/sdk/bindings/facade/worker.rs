//! Runs the calls of one messenger, away from the application's event loop.
//!
//! Each messenger has a worker: a thread with a tokio runtime of its own, to which the
//! application's calls are sent as jobs. A key store transaction runs to its end even if its call
//! is cancelled. Shutting down the runtime waits for such transactions, so nothing writes to the
//! folder after `close` has returned.
//!
//! WebAssembly has no threads, so there the worker is a task.

use futures_util::{StreamExt as _, future::LocalBoxFuture, stream::FuturesUnordered};
use oncekey_client as client;
use tokio::sync::{mpsc, oneshot, watch};

use crate::{OncekeyError, Tokens, tickets::Tickets, tokens};
#[cfg(not(target_family = "wasm"))]
use crate::{fork::has_inherited_messenger, threads::spawn};

/// What the jobs of a worker share.
pub(crate) struct State {
    pub(crate) messenger: client::Messenger,
    pub(crate) tickets: Tickets,
}

type Job = Box<dyn FnOnce(&State) -> LocalBoxFuture<'_, ()> + Send>;

/// The application's end of a worker. Dropping it stops the worker, too, but does not wait for
/// that.
pub(crate) struct Worker {
    jobs: mpsc::Sender<Job>,
    /// Sending on this channel stops the worker. The worker drops the last receiver once the folder
    /// is free, so `closed` waits for that.
    stop: watch::Sender<()>,
    tokens: Option<Tokens>,
}

impl Worker {
    /// Starts a worker, runs `open` on it, and returns once the messenger is open.
    pub(crate) async fn start(
        tokens: Option<Tokens>,
        open: impl AsyncFnOnce() -> Result<client::Messenger, OncekeyError> + Send + 'static,
    ) -> Result<Self, OncekeyError> {
        refuse_after_fork()?;

        let (jobs, queue) = mpsc::channel(1);
        let (stop, stopped) = watch::channel(());
        let (reply, opened) = oneshot::channel();
        let tickets = Tickets::new()?;

        spawn(stopped.clone(), async move || match open().await {
            Ok(messenger) => {
                let state = State { messenger, tickets };
                reply.send(Ok(())).ok();
                serve(&state, queue, stopped).await;
                Some(state)
            }
            Err(error) => {
                reply.send(Err(error)).ok();
                None
            }
        })
        .map_err(|error| OncekeyError::Store {
            detail: format!("the messenger's thread cannot start: {error}"),
        })?;

        if let Err(error) = opened.await.map_err(|_| OncekeyError::closed())? {
            // Wait for the thread to end. If the application forked before that, the child would
            // believe that it has inherited an open messenger.
            stop.closed().await;
            return Err(error);
        }
        Ok(Self { jobs, stop, tokens })
    }

    /// Runs `call` concurrently with the other calls. Dropping the future cancels it.
    pub(crate) async fn run<R: Send + 'static>(
        &self,
        call: impl AsyncFnOnce(&State) -> Result<R, OncekeyError> + Send + 'static,
    ) -> Result<R, OncekeyError> {
        refuse_after_fork()?;

        let (mut reply, result) = oneshot::channel();
        let (caller, requests) = mpsc::unbounded_channel();
        let job: Job = Box::new(move |state| {
            Box::pin(tokens::CALLER.scope(caller, async move {
                tokio::select! {
                    result = Box::pin(call(state)) => drop(reply.send(result)),
                    () = reply.closed() => {}
                }
            }))
        });
        self.jobs.send(job).await.map_err(|_| OncekeyError::closed())?;

        // Wait for the result, and meanwhile answer the job's requests for tokens.
        tokio::select! {
            biased;
            result = result => result.map_err(|_| OncekeyError::closed())?,
            // A job that is sent while the worker stops may stay in the queue for ever.
            () = self.jobs.closed() => Err(OncekeyError::closed()),
            never = tokens::serve_requests(self.tokens.as_ref(), requests) => match never {},
        }
    }

    /// Cancels the running calls, and waits until the folder is free.
    pub(crate) async fn stop(&self) {
        if has_inherited_messenger() {
            return;
        }
        self.stop.send_replace(());
        self.stop.closed().await;
    }
}

impl Drop for Worker {
    fn drop(&mut self) {
        if has_inherited_messenger() {
            // Leak a sender of each channel. Dropping the last sender would wake the receiver,
            // which takes locks that the parent's worker thread may have held at the time of the
            // fork.
            std::mem::forget(self.jobs.clone());
            std::mem::forget(self.stop.clone());
        }
    }
}

fn refuse_after_fork() -> Result<(), OncekeyError> {
    if has_inherited_messenger() {
        let detail = "this process was forked while a messenger was open, so it cannot use messengers; \
            open messengers only after the fork, or spawn the process instead";
        return Err(OncekeyError::Forked { detail: detail.to_owned() });
    }
    Ok(())
}

/// WebAssembly has no `fork`.
#[cfg(target_family = "wasm")]
fn has_inherited_messenger() -> bool {
    false
}

/// Runs the jobs from `queue` concurrently, until the worker is told to stop. Returning cancels the
/// jobs that are still running.
async fn serve(state: &State, mut queue: mpsc::Receiver<Job>, mut stopped: watch::Receiver<()>) {
    let mut running = FuturesUnordered::new();
    loop {
        tokio::select! {
            Some(job) = queue.recv() => running.push(job(state)),
            Some(()) = running.next() => {}
            _ = stopped.changed() => return,
        }
    }
}

/// Runs `work` as a task, and drops `alive` after the state that `work` returns.
#[cfg(target_family = "wasm")]
fn spawn(
    alive: watch::Receiver<()>,
    work: impl AsyncFnOnce() -> Option<State> + 'static,
) -> std::io::Result<()> {
    wasm_bindgen_futures::spawn_local(async move {
        drop(work().await);
        drop(alive);
    });
    Ok(())
}
