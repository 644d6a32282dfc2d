//! Local faults, which stop the node.

use std::sync::{Arc, OnceLock};

use tokio::sync::Notify;

/// A reason why the node must stop, such as a failed disk, a damaged record, or its removal from
/// the cluster.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{message}")]
pub struct Fault {
    message: Arc<str>,
    /// Whether a restart may clear the fault.
    pub is_transient: bool,
}

impl Fault {
    pub(crate) fn new(message: impl Into<String>) -> Self {
        let message = message.into();
        Self { is_transient: is_disk_full(&message), message: message.into() }
    }

    /// A fault that a restart may clear.
    pub(crate) fn transient(message: impl Into<String>) -> Self {
        Self { is_transient: true, ..Self::new(message) }
    }
}

/// Whether `message` reports a full disk. A cleanup may free space at any moment, so the node
/// should be restarted. We match words, because openraft and the engines pass on only the text of
/// an error.
pub(crate) fn is_disk_full(message: &str) -> bool {
    let message = message.to_lowercase();
    message.contains("no space left") || message.contains("quota exceeded")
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
    /// Stops the node. Only the first fault is kept and logged.
    pub(crate) fn raise(&self, fault: &Fault) {
        if self.inner.fault.set(fault.clone()).is_ok() {
            tracing::error!(%fault, "this node stops");
        }
        self.inner.raised.notify_waiters();
    }

    /// Raises `error` as a fault and returns it as the type that openraft expects.
    pub(crate) fn raise_io(&self, error: &dyn std::error::Error) -> std::io::Error {
        let message = chain(error);
        self.raise(&Fault::new(message.clone()));
        std::io::Error::other(message)
    }

    pub(crate) fn current(&self) -> Option<Fault> {
        self.inner.fault.get().cloned()
    }

    /// Waits until a fault is raised, and returns it.
    pub(crate) async fn wait(&self) -> Fault {
        loop {
            // Subscribe before checking, so that a fault in between is not missed.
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
