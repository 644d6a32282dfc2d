//! Traces of single requests through nodes and log entries.
//!
//! A traced request carries a [`TraceContext`]. Within a process, that is a task-local value (see
//! [`within`]). It travels to the leader in the frame of the forwarded command.
//!
//! These [`Span`]s go to the [`SpanSink`] when they end:
//!
//! - `forward`: the way to the leader and back.
//! - `commit`, on the leader. It consists of `queue` (waiting for the next entry), `replicate`
//!   (until a quorum has the entry) and `apply`.
//!
//! An entry that serves many requests appears in the trace of each. Followers record nothing about
//! entries.
//!
//! A span contains only numbers and static strings, never anything from a request.

use std::num::{NonZeroU64, NonZeroU128};

use serde::{Deserialize, Serialize};
use tokio::time::Instant;

/// Receives the spans of a node. Must not block.
pub trait SpanSink: Send + Sync {
    /// Takes a span that has ended, or drops it when there are too many.
    fn record(&self, span: Span);
}

/// A trace and a span in it, as in W3C Trace Context.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct TraceContext {
    /// The trace; never zero.
    pub trace: u128,
    /// The parent of the next spans; never zero.
    pub span: u64,
}

impl TraceContext {
    /// Starts a new trace, with random ids.
    pub fn new() -> Self {
        Self { trace: rand::random::<NonZeroU128>().get(), span: new_span() }
    }

    /// A new span of the same trace.
    pub fn child(self) -> Self {
        Self { span: new_span(), ..self }
    }
}

impl Default for TraceContext {
    fn default() -> Self {
        Self::new()
    }
}

/// A finished piece of work.
#[derive(Clone, Debug)]
pub struct Span {
    /// What was done.
    pub name: &'static str,
    /// Its trace and id.
    pub context: TraceContext,
    /// Its parent, if known.
    pub parent: Option<u64>,
    pub kind: SpanKind,
    pub began: Instant,
    pub ended: Instant,
    pub attributes: Vec<(&'static str, Attribute)>,
}

/// Which side of a call a span is.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SpanKind {
    /// A client waited for this node.
    Server,
    /// This node waited for another.
    Client,
    /// The work stayed within this node.
    Internal,
}

/// The value of a span's attribute. No variant can carry a string from a request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Attribute {
    Word(&'static str),
    Number(u64),
}

tokio::task_local! {
    static CURRENT: TraceContext;
}

/// Runs `work` as part of `context`.
pub async fn within<T>(context: TraceContext, work: impl Future<Output = T>) -> T {
    CURRENT.scope(context, work).await
}

/// The context that [`within`] has set for the current task, if its request is traced.
#[must_use]
pub fn current() -> Option<TraceContext> {
    CURRENT.try_with(|context| *context).ok()
}

fn new_span() -> u64 {
    rand::random::<NonZeroU64>().get()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_task_is_part_of_a_trace_only_within_it() {
        assert_eq!(current(), None);
        let context = TraceContext::new();
        assert_eq!(within(context, async { current() }).await, Some(context));
        assert_eq!(current(), None);
        assert_eq!(context.child().trace, context.trace);
        assert_ne!(context.child().span, context.span);
    }
}
