//! Runs the calls of one messenger, away from the application's event loop.
//!
//! Each messenger has a thread with a runtime of its own. A transaction continues when its call is cancelled, and ending
//! the runtime waits for it, so nothing writes to the folder after `close`. WebAssembly has no threads; there the worker
//! is a task.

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

/// The application's end of a worker. Dropping it stops the worker, too, but does not wait for that.
pub(crate) struct Worker {
    jobs: mpsc::Sender<Job>,
    /// A change stops the worker, which drops its last receiver when the folder is free.
    stop: watch::Sender<()>,
    tokens: Option<Tokens>,
}

impl Worker {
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
            // Until its thread has ended, a `fork` would count the messenger as open.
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
            // The last sender of a channel wakes its receiver, which takes locks that the parent's thread may have held.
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

/// Starts `work`, and drops `alive` when nothing of it is left.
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
