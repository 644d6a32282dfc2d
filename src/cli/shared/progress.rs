//! Progress of long work, on standard error: one line that changes on a terminal, elsewhere a line every
//! ten seconds.

use std::{
    future::Future,
    io::{self, IsTerminal as _, Write as _},
    sync::{Arc, Mutex, PoisonError},
    time::{Duration, Instant},
};

use crate::output;

const LINE_INTERVAL: Duration = Duration::from_secs(10);

/// Clones share the progress.
#[derive(Clone)]
pub struct Progress {
    what: &'static str,
    length: usize,
    state: Arc<Mutex<State>>,
}

struct State {
    done: usize,
    last_line: Instant,
}

impl Progress {
    /// `length` is zero if it is unknown.
    pub fn new(what: &'static str, length: usize) -> Self {
        let state = State { done: 0, last_line: Instant::now() };
        Self { what, length, state: Arc::new(Mutex::new(state)) }
    }

    pub fn advance(&self, by: usize) {
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        state.done += by;
        let text = match self.length {
            0 => format!("{}: {}", self.what, state.done),
            length => format!("{}: {} of {length}", self.what, state.done),
        };
        let is_shown = show(&text);
        if !is_shown && state.last_line.elapsed() >= LINE_INTERVAL {
            state.last_line = Instant::now();
            output::warn(text);
        }
    }

    pub fn finish(&self) {
        show("");
    }
}

/// Shows the status line `what` on a terminal while `work` runs.
pub async fn busy<T>(what: &'static str, work: impl Future<Output = T>) -> T {
    show(&format!("{what} …"));
    let done = work.await;
    show("");
    done
}

/// Replaces the status line with `text` if standard error is a terminal, and returns whether it is.
fn show(text: &str) -> bool {
    let is_terminal = io::stderr().is_terminal();
    if is_terminal {
        let _ = write!(io::stderr(), "\r\x1b[K{text}");
    }
    is_terminal
}
