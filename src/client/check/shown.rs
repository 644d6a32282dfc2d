//! Parses what one node shows of a user. A part that is there must be valid, or the whole answer is refused.

use oncekey_api::{bundle::Fetched, user::User};
use oncekey_tlog::{Agreement, Proof, ProofError, TlogPolicy};
use oncekey_types::{DeviceId, TimestampMs, UserId, key::IdentityKey};

use super::{Unconfirmed, log};
use crate::protocol::{DeviceListRefused, PinnedDeviceList, wire};

/// A well-formed answer about a user. It may still be a lie.
#[derive(Clone)]
pub(crate) struct NodeClaim {
    /// The registered devices.
    pub(super) devices: Vec<(DeviceId, IdentityKey)>,
    pub(super) list: Option<PinnedDeviceList>,
    /// A valid proof, or why there is none.
    pub(super) proof: Result<Proof, Unconfirmed>,
    /// The proof is valid and [fresh](TlogPolicy::is_fresh).
    pub(super) is_fresh: bool,
    /// The node has a quorum.
    pub(super) is_current: bool,
}

impl NodeClaim {
    /// The account key that has signed the list, if there is one. Nothing confirms that it is the user's.
    pub(crate) fn account(&self) -> Option<[u8; 32]> {
        self.list.as_ref().map(|list| *list.account().as_bytes())
    }

    pub(crate) fn parse(
        reply: User,
        user: &UserId,
        policy: Option<&TlogPolicy>,
        now: TimestampMs,
    ) -> Result<Self, DeviceListRefused> {
        // Without `..`, so that a new field does not compile until it is checked here.
        let User { user: named, devices, device_list, as_of, tlog } = reply;
        if named != *user || !devices.is_sorted_by(|one, two| one.device < two.device) {
            return Err(DeviceListRefused::OtherAnswer);
        }
        let list = device_list.map(|list| PinnedDeviceList::from_wire(&list, user)).transpose()?;
        let proof = match policy.zip(tlog) {
            None => Err(Unconfirmed::NoProof),
            Some((policy, proof)) => match proof.verify(user, policy, now.to_seconds()) {
                Ok(_) => Ok(proof),
                // Honest servers send these when their witnesses are down, and after a restore that the client cannot
                // follow because it lacks the operator's key.
                Err(error @ (ProofError::NoQuorum(_) | ProofError::OtherLog { .. })) => {
                    tracing::warn!(%error, "the transparency log cannot be checked");
                    Err(Unconfirmed::InvalidProof(error))
                }
                Err(error @ (ProofError::Note(_) | ProofError::Wrong(_))) => {
                    return Err(DeviceListRefused::Proof(error));
                }
            },
        };
        let devices = devices.into_iter().map(|it| (it.device, it.identity_key)).collect();
        let is_fresh = (policy.zip(proof.as_ref().ok()))
            .is_some_and(|(policy, proof)| proof.is_fresh(policy, now.to_seconds()));
        Ok(Self { devices, list, proof, is_fresh, is_current: as_of.is_none() })
    }

    /// Whether the user is no older than the bundles of `reply` say, and has all their keys.
    pub(crate) fn covers(&self, reply: &Fetched) -> bool {
        let has = |device: DeviceId, key: &IdentityKey| match &self.list {
            Some(list) => list
                .devices()
                .iter()
                .any(|it| it.device == device && wire::identity(&it.identity) == *key),
            None => self.devices.iter().any(|(number, shown)| (*number, shown) == (device, key)),
        };
        self.list.as_ref().map(PinnedDeviceList::seq) >= reply.device_list_seq
            && reply.bundles.iter().all(|bundle| has(bundle.device, &bundle.identity_key))
    }

    /// Whether two nodes say the same. Their checkpoints may differ.
    pub(crate) fn is_same(&self, other: &Self) -> bool {
        (&self.devices, &self.list, self.is_current, self.agreement())
            == (&other.devices, &other.list, other.is_current, other.agreement())
    }

    /// How the list compares with the one in the log; none without a valid proof.
    pub(super) fn agreement(&self) -> Option<Agreement> {
        Some(log::agreement(self.proof.as_ref().ok()?.list(), self.list.as_ref()))
    }
}
