//! Client and operator requests that one node forwards to another.
//!
//! The leader derives each command from the client's or operator's own request, with the same
//! checks as for its own requests. So a forwarding node cannot forge a device's write or an
//! operator's change of the members. A fetch is forwarded as a command instead, and the leader does not check
//! its token again: any user may fetch anybody's bundles, so a compromised node can use up keys this way, but it
//! cannot change them.

use std::collections::BTreeSet;

use bytes::Bytes;
use futures_util::future::{BoxFuture, FutureExt as _, ready};
use oncekey_state_machine::{ClusterVersion, command::Command};
use oncekey_types::{DeviceId, NodeId, OneTimePreKeyId, RegistrationId, TimestampMs};
use serde::{Deserialize, Serialize};

/// Derives commands from forwarded requests. The server implements it, because this crate does not know what a
/// request means: to Raft it is only bytes.
pub trait DeriveCommand: Send + Sync + 'static {
    /// Checks a client's `request` that the node `by` has forwarded, and returns its command.
    fn command(&self, request: Bytes, by: NodeId) -> BoxFuture<'_, Derived<Command>>;

    /// Checks an operator's `request` that the node `by` has forwarded, and returns the change that it asks for.
    fn membership_change(
        &self,
        request: Bytes,
        by: NodeId,
    ) -> BoxFuture<'_, Derived<MembershipChange>>;
}

/// The result of checking a forwarded request. The refusal is boxed to keep the futures of all requests small.
pub type Derived<T> = Result<T, Box<RequestRefusal>>;

/// Why a leader derives no command from a request. Nothing was proposed. It is sent back to the node that has
/// forwarded the request, which turns it into a response, so its fields are part of the peer protocol.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct RequestRefusal {
    /// One of the stable error codes of the server's interface, such as `invalid_key`.
    pub code: String,
    /// What is wrong, for the person who has sent the request.
    pub detail: String,
    /// The part of the request that is invalid.
    pub pointer: Option<String>,
    /// The limit which that part exceeds.
    pub limit: Option<u64>,
    /// The ids of one-time prekeys that are out of order.
    pub conflicts: Vec<OneTimePreKeyId>,
    /// The device that is not registered.
    pub device: Option<DeviceId>,
    /// The device's current registration, if the request is for another one.
    pub registration: Option<RegistrationId>,
    /// The seconds until the caller is under its rate limit again.
    pub retry_after_s: Option<u64>,
}

/// A change of the membership's state that an operator asks for.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum MembershipChange {
    /// Let joining or draining nodes hold replicas. If one node is refused, the whole change is.
    Activate { nodes: BTreeSet<NodeId> },
    /// Move everything away from nodes, then remove them. If one node is refused, the whole change is. Only a forced
    /// drain may leave fewer active nodes than a shard has replicas.
    Drain { nodes: BTreeSet<NodeId>, is_forced: bool },
    /// Pause or resume a node. A paused node leads a shard only if no other node can.
    Pause { node: NodeId, is_paused: bool },
    /// Let only these regions vote, and lead in this order. If the list is empty, any region may have voters.
    SetVotingRegions { regions: Vec<String> },
    /// Move everything from one node to another, which has asked to join; then remove the first.
    Replace { old: NodeId, new: NodeId },
    /// Record that a backup was completed at this time.
    RecordBackup { at: TimestampMs },
    /// Split until there are this many shards; without a number, as many as fit the nodes.
    Split { shards: Option<u16> },
    /// Raise the cluster version, if the programs of all members support it.
    Finalize { version: ClusterVersion },
}

/// Refuses all forwarded requests.
#[derive(Clone, Copy, Debug)]
pub struct RefuseAll;

impl DeriveCommand for RefuseAll {
    fn command(&self, _: Bytes, _: NodeId) -> BoxFuture<'_, Derived<Command>> {
        ready(Err(Box::default())).boxed()
    }

    fn membership_change(&self, _: Bytes, _: NodeId) -> BoxFuture<'_, Derived<MembershipChange>> {
        ready(Err(Box::default())).boxed()
    }
}
