//! Parses the servers' response about a user. If any part of it is invalid, the whole response is
//! refused.

use oncekey_api::user::User;
use oncekey_tlog::{Agreement, Proof, ProofError, TlogPolicy};
use oncekey_types::{DeviceId, Epoch, Seq, TimestampMs, UserId, key::IdentityKey};

use crate::{
    log::{self, Unconfirmed},
    lookup::Lookup,
    protocol::{DeviceListRefused, PinnedDeviceList},
};

/// The servers' response to a lookup.
#[derive(Clone)]
pub struct ServersClaim {
    pub lookup: Lookup,
    /// When the lookup began.
    pub began: TimestampMs,
    /// The epoch that the cluster reports.
    pub epoch: Option<Epoch>,
    /// The parsed response, or why it is malformed.
    pub shown: Result<ShownUser, DeviceListRefused>,
}

/// A well-formed response about a user. It may still be a lie.
#[derive(Clone)]
pub struct ShownUser {
    /// The registered devices.
    pub(crate) devices: Vec<(DeviceId, IdentityKey)>,
    pub(crate) list: Option<PinnedDeviceList>,
    /// A valid proof from the transparency log, or why there is none.
    pub(crate) proof: Result<Proof, Unconfirmed>,
    /// Whether the node answered with a quorum. If not, the response may be stale.
    pub(crate) has_quorum: bool,
}

impl ShownUser {
    pub(crate) fn seq(&self) -> Option<Seq> {
        self.list.as_ref().map(PinnedDeviceList::seq)
    }

    /// Validates the servers' `reply` to a lookup of `user`, without comparing it with any pinned
    /// keys. The proof from the transparency log is verified only if there is a `policy`.
    ///
    /// # Errors
    ///
    /// [`DeviceListRefused`] if the reply is about another user, its devices are not sorted, its
    /// device list is invalid, or its proof is wrong in a way that no outage explains.
    pub fn parse(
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
                // Honest servers can cause these two errors. Too few witnesses may be up to cosign
                // the log. Or the cluster was restored and has begun a new log, which the client
                // accepts only if it has the operator's key. So the response is not refused, and
                // its list only counts as unconfirmed.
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

    /// The registered devices that are also on the signed list, with the same identity key.
    pub(crate) fn registered(&self) -> Vec<DeviceId> {
        let Some(list) = &self.list else { return Vec::new() };
        let listed = self.devices.iter().filter(|(device, key)| list.has_on_wire(*device, key));
        listed.map(|(device, _)| *device).collect()
    }

    /// How the shown list compares with the one in the transparency log, or `None` without a valid
    /// proof.
    pub(crate) fn agreement(&self) -> Option<Agreement> {
        Some(log::agreement(self.proof.as_ref().ok()?.list(), self.list.as_ref()))
    }
}

/// The error for a `shown` list that is older than the `required` sequence number.
pub fn behind(shown: Option<&PinnedDeviceList>, required: Seq) -> DeviceListRefused {
    DeviceListRefused::Behind {
        shown: shown.map_or(Seq(0), PinnedDeviceList::seq),
        bundles: required,
    }
}
