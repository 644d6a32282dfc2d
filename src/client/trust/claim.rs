//! Parses the servers' response about a user. If any part of it is invalid, the whole response is
//! refused.

use oncekey_api::{bundle::Fetched, user::User};
use oncekey_tlog::{Agreement, Proof, ProofError, TlogPolicy};
use oncekey_types::{DeviceId, Epoch, TimestampMs, UserId, key::IdentityKey};
use oncekey_x3dh::keys::AccountPublic;

use super::{
    log::{self, Unconfirmed},
    lookup::Lookup,
};
use crate::protocol::{DeviceListRefused, PinnedDeviceList};

/// The servers' response to a lookup.
#[derive(Clone)]
pub(crate) struct ServersClaim {
    pub(crate) lookup: Lookup,
    /// When the lookup began.
    pub(crate) began: TimestampMs,
    /// The epoch that the cluster reports.
    pub(crate) epoch: Option<Epoch>,
    pub(crate) shown: Result<ShownUser, DeviceListRefused>,
}

/// A well-formed response about a user. It may still be a lie.
#[derive(Clone)]
pub(crate) struct ShownUser {
    /// The registered devices.
    pub(super) devices: Vec<(DeviceId, IdentityKey)>,
    pub(super) list: Option<PinnedDeviceList>,
    /// A valid proof, or why there is none.
    pub(super) proof: Result<Proof, Unconfirmed>,
    /// The node has a quorum.
    pub(super) has_quorum: bool,
}

impl ServersClaim {
    /// Whether the response is well-formed, and comes from a node that has a quorum.
    pub(super) fn has_quorum(&self) -> bool {
        self.shown.as_ref().is_ok_and(|shown| shown.has_quorum)
    }
}

impl ShownUser {
    /// The account key that has signed the list, if there is one. Nothing confirms that it is the user's.
    pub(super) fn account(&self) -> Option<AccountPublic> {
        self.list.as_ref().map(|list| *list.account())
    }

    pub(crate) fn parse(
        reply: User,
        user: &UserId,
        policy: Option<&TlogPolicy>,
        now: TimestampMs,
    ) -> Result<Self, DeviceListRefused> {
        // The pattern has no `..`, so that a new field does not compile until it is checked here.
        let User { user: named, devices, device_list, as_of, tlog } = reply;
        if named != *user {
            return Err(DeviceListRefused::ResponseMismatch);
        }
        if !devices.is_sorted_by(|one, two| one.device < two.device) {
            return Err(DeviceListRefused::ResponseMismatch);
        }
        let list = device_list.map(|list| PinnedDeviceList::from_wire(&list, user)).transpose()?;
        let proof = match policy.zip(tlog) {
            None => Err(Unconfirmed::NoProof),
            Some((policy, proof)) => match proof.verify(user, policy, now.to_seconds()) {
                Ok(_) => Ok(proof),
                // Honest servers send these when their witnesses are down, and after a restore that the client cannot
                // follow because it lacks the operator's key.
                Err(error @ (ProofError::NoQuorum(_) | ProofError::LogMismatch { .. })) => {
                    tracing::warn!(%error, "the transparency log cannot be checked");
                    Err(Unconfirmed::InvalidProof(error))
                }
                Err(error @ (ProofError::Note(_) | ProofError::Invalid(_))) => {
                    return Err(DeviceListRefused::Proof(error));
                }
            },
        };
        let devices = devices.into_iter().map(|shown| (shown.device, shown.identity_key)).collect();
        Ok(Self { devices, list, proof, has_quorum: as_of.is_none() })
    }

    /// Whether this claim is at least as new as the bundles in `reply`, and has all their identity keys.
    pub(crate) fn covers(&self, reply: &Fetched) -> bool {
        let has = |device: DeviceId, key: &IdentityKey| match &self.list {
            Some(list) => list.has_on_wire(device, key),
            None => self.devices.iter().any(|(id, shown)| (*id, shown) == (device, key)),
        };
        self.list.as_ref().map(PinnedDeviceList::seq) >= reply.device_list_seq
            && reply.bundles.iter().all(|bundle| has(bundle.device, &bundle.identity_key))
    }

    /// The listed devices that are registered.
    pub(super) fn registered(&self) -> Vec<DeviceId> {
        let Some(list) = &self.list else { return Vec::new() };
        let listed = self.devices.iter().filter(|(device, key)| list.has_on_wire(*device, key));
        listed.map(|(device, _)| *device).collect()
    }

    /// How the list compares with the one in the log; none without a valid proof.
    pub(super) fn agreement(&self) -> Option<Agreement> {
        Some(log::agreement(self.proof.as_ref().ok()?.list(), self.list.as_ref()))
    }
}
