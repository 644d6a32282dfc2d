//! Client and operator requests that one node forwards to another.
//!
//! The leader derives each command from the client's or operator's own request, with the same
//! checks as for its own requests. So a forwarding node cannot forge a device's write or an
//! operator's change of the members. Fetches are forwarded without the request, because they need no
//! permission of the user.

use bytes::Bytes;
use futures_util::future::{BoxFuture, FutureExt as _, ready};
use oncekey_state_machine::command::Command;
use oncekey_types::{NodeId, TimestampMs};

/// Derives commands from forwarded requests.
pub trait Requests: Send + Sync + 'static {
    /// The command for a client's `request` that the node `by` forwarded; or the error response,
    /// when a check fails.
    fn command(&self, request: Bytes, by: NodeId) -> BoxFuture<'_, Result<Command, Bytes>>;

    /// The same for an operator's `request`.
    fn membership_change(
        &self,
        request: Bytes,
        by: NodeId,
    ) -> BoxFuture<'_, Result<MembershipChange, Bytes>>;
}

/// A change of the membership's state that an operator asks for.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum MembershipChange {
    /// Let a node hold replicas that has asked to join, or that is draining.
    Activate { node: NodeId },
    /// Move everything away from a node, then remove it.
    Drain { node: NodeId },
    /// Let a node lead no shard while another can, or no longer.
    Pause { node: NodeId, is_paused: bool },
    /// Let only these regions vote, and lead in this order. With none, all regions vote alike.
    SetVotingRegions { regions: Vec<String> },
    /// Move everything from one node to another, which has asked to join; then remove the first.
    Replace { old: NodeId, new: NodeId },
    /// Record that a backup was completed at this time.
    RecordBackup { at: TimestampMs },
}

/// Refuses all forwarded requests.
#[derive(Clone, Copy, Debug)]
pub struct NoRequests;

impl Requests for NoRequests {
    fn command(&self, _: Bytes, _: NodeId) -> BoxFuture<'_, Result<Command, Bytes>> {
        ready(Err(Bytes::new())).boxed()
    }

    fn membership_change(
        &self,
        _: Bytes,
        _: NodeId,
    ) -> BoxFuture<'_, Result<MembershipChange, Bytes>> {
        ready(Err(Bytes::new())).boxed()
    }
}
