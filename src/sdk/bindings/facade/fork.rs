//! Detects that this process is the child of a `fork` whose parent had a messenger open.
//!
//! Such a child inherits the messenger's memory, but not its threads, so a call would wait forever.
//! The child cannot open a new messenger either: one of the parent's threads may have held a global
//! lock of SQLite at the time of the fork, and SQLite would mistake the parent's open files for the
//! child's own (sqlite.org/howtocorrupt.html, "Carrying an open database connection across a
//! fork").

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
