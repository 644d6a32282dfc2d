//! Notices that this process is the child of a `fork`, and that its parent had a messenger open.
//!
//! Such a child has the memory of the messenger's threads, but not the threads. A call would wait for them for ever. A new
//! messenger is refused, too: the threads may have held one of SQLite's global locks, and SQLite would take the parent's
//! open files for its own (sqlite.org/howtocorrupt.html, "Carrying an open database connection across a fork").

use std::{
    process,
    sync::atomic::{AtomicU32, AtomicUsize, Ordering},
};

// These are atomics, because a child could inherit a mutex in its locked state.
static OPEN_MESSENGERS: AtomicUsize = AtomicUsize::new(0);
static OPENING_PROCESS: AtomicU32 = AtomicU32::new(0);

/// Counts as an open messenger until it is dropped.
pub(crate) struct OpenMessenger(());

impl OpenMessenger {
    pub(crate) fn new() -> Self {
        OPENING_PROCESS.store(process::id(), Ordering::SeqCst);
        OPEN_MESSENGERS.fetch_add(1, Ordering::SeqCst);
        Self(())
    }
}

impl Drop for OpenMessenger {
    fn drop(&mut self) {
        OPEN_MESSENGERS.fetch_sub(1, Ordering::SeqCst);
    }
}

pub(crate) fn has_inherited_messenger() -> bool {
    OPEN_MESSENGERS.load(Ordering::SeqCst) > 0
        && OPENING_PROCESS.load(Ordering::SeqCst) != process::id()
}
