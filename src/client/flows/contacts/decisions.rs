//! What an application of the bare handshake reads from the trust records, and what it decides.

use oncekey_api::device;
use oncekey_types::UserId;

use super::safety_number::{Comparison, SafetyNumberError, SafetyNumbers};
use crate::{
    flows::Client,
    keystore::KeyStoreError,
    protocol::{AccountKeyReset, PendingTrustChange, TrustDecision},
    trust::{Decision, EventFilter, Evidence, Verification},
};

impl Client {
    /// The changes of trust that wait for a decision, in the order in which they were noticed. Ask
    /// for them after each [`fetch`](Self::fetch), [`receive`](Self::receive) and
    /// [`refresh_device_list`](Self::refresh_device_list).
    pub fn pending_trust_changes(&self) -> Result<Vec<PendingTrustChange>, KeyStoreError> {
        self.store.trust_events(EventFilter::Open)
    }

    /// Stores the user's decision. Fails with [`Stale`](KeyStoreError::Stale) if the change is already resolved or
    /// has been superseded; in that case, read the [pending changes](Self::pending_trust_changes) again.
    pub fn resolve(
        &self,
        pending: &PendingTrustChange,
        decision: TrustDecision,
    ) -> Result<(), KeyStoreError> {
        let user = pending.change.user_id().ok_or(KeyStoreError::Stale)?;
        self.decide(&user, Decision::Resolve(&pending.change, decision))
    }

    /// Why this device trusts the account key of `user`; none if it knows no such key.
    pub fn verification(&self, user: &UserId) -> Result<Option<Verification>, KeyStoreError> {
        Ok(self.store.trust(user)?.verification())
    }

    /// The numbers that the users of this device and of another compare. Takes a few milliseconds.
    ///
    /// A number covers the devices on the two users' lists. While this device has a session with any other device under
    /// either name, it matches nobody's, and a [`TrustChange::Unlisted`](crate::handshake::trust::TrustChange::Unlisted) is pending.
    ///
    /// The bare handshake has no proof of a pairing, so a device without the account key knows its own user's key only from
    /// the servers. Compare numbers on the device that has the key.
    pub fn safety_number(&self, with: &UserId) -> Result<SafetyNumbers, SafetyNumberError> {
        Ok(Comparison::read(&self.store, &self.device, with)?.numbers())
    }

    /// Marks the account key whose [safety number](Self::safety_number) has these `digits` as verified, whatever was
    /// decided about it before. Returns false if neither number matches.
    pub fn mark_verified(&self, user: &UserId, digits: &str) -> Result<bool, SafetyNumberError> {
        let comparison = Comparison::read(&self.store, &self.device, user)?;
        let Some(account) = comparison.account_of(digits) else { return Ok(false) };
        self.decide(user, Decision::Verify(&account))?;
        Ok(true)
    }

    /// Informs the user that another device is about to reset the account key, or withdraws that warning.
    pub(crate) async fn report_pending_reset(
        &self,
        shown: Option<device::AccountKeyReset>,
    ) -> Result<(), KeyStoreError> {
        let other = shown.filter(|reset| reset.device != self.address().device());
        let reset = other.map(|reset| AccountKeyReset {
            user: self.user().clone(),
            device: reset.device,
            at: reset.at,
        });
        self.apply(self.user(), reset, |reset| Evidence::PendingReset(reset.as_ref()))
            .await
            .map(drop)
    }

    fn decide(&self, user: &UserId, decision: Decision<'_>) -> Result<(), KeyStoreError> {
        let outcome =
            self.store.apply(&self.device, user, Evidence::Decision(decision), self.now())?;
        outcome.verdict.map(drop).map_err(|_| KeyStoreError::Stale)
    }
}
