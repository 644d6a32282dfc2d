//! The result of the health check for load balancers, which `readiness` computes.

use oncekey_api::Problem;

/// What a node tells load balancers. Anyone can ask, so the problems give no details.
#[derive(Clone)]
pub(crate) enum NodeCondition {
    Ready,
    /// The node is not ready, but clients would probably do no better at another one.
    NotReady,
    /// The node serves only requests that allow stale replies, and other nodes may serve
    /// everything.
    Degraded(Problem),
    /// The node should get no clients at all.
    Unavailable(Problem),
}

impl NodeCondition {
    pub(crate) fn is_degraded(&self) -> bool {
        matches!(self, Self::Degraded(_))
    }
}
