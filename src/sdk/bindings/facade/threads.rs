//! The threads of the workers.

use std::{
    io, process,
    thread::{self, JoinHandle},
};

use parking_lot::Mutex;
use tokio::sync::{oneshot, watch};

use crate::fork::{OpenMessenger, has_inherited_messenger};

/// Without optimisation, the futures of the client need a large stack. Unused pages cost no memory.
const STACK_BYTES: usize = 8 * 1024 * 1024;

static THREADS: Mutex<Vec<Thread>> = Mutex::new(Vec::new());

struct Thread {
    /// The process that started the thread. The child of a `fork` inherits `THREADS` but not the
    /// threads, so it must not join them.
    process: u32,
    stop: oneshot::Sender<()>,
    handle: JoinHandle<()>,
}

/// Runs `work` on a new thread with a runtime of its own. `alive` is dropped last, after the
/// runtime and the state that `work` returns, which tells the application's side that the folder is
/// free.
pub(crate) fn spawn<S>(
    alive: watch::Receiver<()>,
    work: impl AsyncFnOnce() -> Option<S> + Send + 'static,
) -> io::Result<()> {
    let open = OpenMessenger::new();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let (stop, stopped) = oneshot::channel();

    let builder = thread::Builder::new().name("oncekey".to_owned()).stack_size(STACK_BYTES);
    let handle = builder.spawn(move || {
        let state = runtime.block_on(async {
            tokio::select! {
                state = work() => state,
                _ = stopped => None,
            }
        });

        // The order matters. Dropping the runtime waits for running transactions, and the state
        // holds the folder's lock, which must not be released before they have ended.
        drop(runtime);
        drop(state);
        drop(open);
        drop(alive);
    })?;

    let mut threads = THREADS.lock();
    threads.retain(|thread| thread.process != process::id() || !thread.handle.is_finished());
    threads.push(Thread { process: process::id(), stop, handle });
    Ok(())
}

/// Closes all messengers, and blocks until their threads have ended. The package for Python calls
/// this at exit, because the process would abort if a messenger's thread called into an interpreter
/// that is shutting down.
#[cfg_attr(feature = "uniffi", uniffi::export)]
pub fn close_all() {
    if has_inherited_messenger() {
        return;
    }

    let threads =
        Vec::from_iter(THREADS.lock().extract_if(.., |thread| thread.process == process::id()));
    for Thread { stop, handle, .. } in threads {
        drop(stop);
        handle.join().ok();
    }
}
