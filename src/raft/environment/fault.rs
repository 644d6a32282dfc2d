//! Local faults, which end the node.

use std::sync::{Arc, OnceLock};

use tokio::sync::Notify;

/// A disk that failed, a damaged record, a node that was removed from its cluster. The node must stop.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{what}")]
pub struct Fault {
    what: Arc<str>,
    /// Whether the node can go on when it is started again.
    pub is_transient: bool,
}

impl Fault {
    pub(crate) fn new(what: impl Into<String>) -> Self {
        Self { what: what.into().into(), is_transient: false }
    }
}

/// Keeps the first fault of a node.
#[derive(Clone, Default)]
pub(crate) struct FaultSink {
    inner: Arc<FaultState>,
}

#[derive(Default)]
struct FaultState {
    fault: OnceLock<Fault>,
    raised: Notify,
}

impl FaultSink {
    /// Logs `fault` and ends the node, if it is the first.
    pub(crate) fn raise(&self, fault: &Fault) {
        if self.inner.fault.set(fault.clone()).is_ok() {
            tracing::error!(%fault, "this node stops");
        }
        self.inner.raised.notify_waiters();
    }

    /// Raises `error` as a fault and returns it as the type that openraft expects.
    pub(crate) fn raise_io(&self, error: &dyn std::error::Error) -> std::io::Error {
        let what = chain(error);
        self.raise(&Fault::new(what.clone()));
        std::io::Error::other(what)
    }

    pub(crate) fn current(&self) -> Option<Fault> {
        self.inner.fault.get().cloned()
    }

    pub(crate) async fn wait(&self) -> Fault {
        loop {
            let raised = self.inner.raised.notified();
            if let Some(fault) = self.current() {
                return fault;
            }
            raised.await;
        }
    }
}

pub(crate) type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// The messages of `error` and its causes in one line.
pub(crate) fn chain(error: &dyn std::error::Error) -> String {
    let mut line = error.to_string();
    let mut cause = error.source();
    while let Some(error) = cause {
        line.push_str(": ");
        line.push_str(&error.to_string());
        cause = error.source();
    }
    line
}
