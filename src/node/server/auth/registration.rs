//! Reads the keys with which a device is registered.
//!
//! A replica nearby answers without a round trip, but may still have a device that was removed or
//! replaced. So its answer is never the last word. A command names the keys that were checked, and
//! the state machine refuses others; a read compares the installation with that of its own answer.

use std::time::Duration;

use oncekey_api::Problem;
use oncekey_raft::Node;
use oncekey_state_machine::{
    command::Signer,
    outcome::DeviceView,
    query::{Query, QueryResult},
};
use oncekey_types::{AnyDeviceId, InstallationId, UserId, key};
use oncekey_x3dh::keys::{AuthenticationPublic, KeyError};
use tokio::time::Instant;

use crate::http::reply::{internal, unanswered};

/// Time for a replica on another node to answer, besides a round trip.
const NEARBY_TIMEOUT: Duration = Duration::from_millis(500);

/// When a read that needs no quorum stops waiting for a replica on another node.
pub(crate) fn nearby_deadline(node: &Node) -> Instant {
    Instant::now() + NEARBY_TIMEOUT + node.round_trip()
}

/// A device's registration, as it was read from the user's shard for one request.
#[derive(Clone)]
pub(crate) struct StoredRegistration {
    pub(crate) installation: InstallationId,
    pub(crate) identity: key::IdentityKey,
    /// None if only tokens authenticate the device.
    pub(super) authentication: Option<AuthenticationPublic>,
}

impl StoredRegistration {
    /// Reads a device's registration linearizably.
    pub(crate) async fn read(
        node: &Node,
        user: &UserId,
        device: AnyDeviceId,
        deadline: Instant,
    ) -> Result<Option<Self>, Problem> {
        let read = node.query(&Self::query(user, device), deadline).await;
        Self::in_answer(&read.map_err(|error| unanswered(&error))?.answer)
    }

    /// Reads the nearest replica. Returns `None` if none answers in time, or if the device
    /// is not in it.
    pub(crate) async fn read_nearest(
        node: &Node,
        user: &UserId,
        device: AnyDeviceId,
    ) -> Option<Self> {
        let deadline = nearby_deadline(node);
        // A fault can be ignored here: it stops the node, and the linearizable read that follows
        // reports it.
        let read = node.query_any_replica(&Self::query(user, device), deadline).await.ok()??;
        Self::in_answer(&read.answer).ok()?
    }

    pub(super) fn query(user: &UserId, device: AnyDeviceId) -> Query {
        Query::Peek { user: user.clone(), devices: Some(vec![device]) }
    }

    pub(super) fn in_answer(answer: &QueryResult) -> Result<Option<Self>, Problem> {
        let QueryResult::Peek(peeked) = answer else { return Err(internal()) };
        let stored = peeked.as_ref().and_then(|peeked| peeked.devices.first());
        // Fails only when the state is damaged: keys are checked before they are stored.
        stored.map(|stored| Self::of(stored).map_err(|_| internal())).transpose()
    }

    fn of(stored: &DeviceView) -> Result<Self, KeyError> {
        Ok(Self {
            installation: stored.installation,
            identity: stored.info.identity_key.clone(),
            authentication: match &stored.authentication_key.0[..] {
                [] => None,
                key => Some(AuthenticationPublic::from_stored_bytes(key)?),
            },
        })
    }

    /// Whether the device has no authentication key, so that a token is enough.
    pub(crate) fn uses_tokens(&self) -> bool {
        self.authentication.is_none()
    }

    /// Returns the device and its authentication key, for the credentials of a command. The caller
    /// must have verified the signature.
    pub(super) fn signer(&self, device: AnyDeviceId) -> Option<Signer> {
        self.authentication.map(|key| Signer { device, key: (*key.as_bytes()).into() })
    }
}
