//! The methods of [`Client`] that read device lists, trust events and safety numbers, and that
//! record the user's decisions about changed keys.

use oncekey_trust::{
    Decision, EventFilter, Evidence, TrustEvent, Verification,
    protocol::{PinnedDeviceList, TrustDecision},
};
use oncekey_types::UserId;

use super::Client;
use crate::{
    flows::{Comparison, ListError, SafetyNumberError, SafetyNumbers, trust_events},
    keystore::KeyStoreError,
};

impl Client {
    /// Reads the signed device list of `user`, and pins it if it is a valid successor of the pinned
    /// list. Sessions with devices that are not on the new list end, and sessions with listed
    /// devices become confirmed. Call this regularly for each peer and for this device's own user,
    /// and whenever a [session](Self::session) is unverified.
    ///
    /// # Errors
    ///
    /// * [`ListError::Call`] if no node answers, or the servers do not know the user.
    /// * [`ListError::Refused`] if the list is invalid or contradicts the pinned list.
    /// * [`ListError::Unconfirmed`] if the transparency log contradicts the keys, or a required
    ///   proof is missing.
    pub async fn refresh_device_list(
        &self,
        user: &UserId,
    ) -> Result<Option<PinnedDeviceList>, ListError> {
        self.directory().make_known(user).await?;
        Ok(self.directory().refresh(user).await?.list().cloned())
    }

    /// The open trust events, in the order in which they were noticed. Ask for them after each
    /// [`fetch`](Self::fetch), [`receive`](Self::receive) and
    /// [`refresh_device_list`](Self::refresh_device_list).
    ///
    /// # Errors
    ///
    /// Fails only if the key store cannot be read.
    pub fn trust_events(&self) -> Result<Vec<TrustEvent>, KeyStoreError> {
        trust_events(&self.core.store, &self.core.device, EventFilter::Open)
    }

    /// Closes an event. The `decision` is ignored unless the event [needs
    /// one](TrustEvent::needs_decision). [`mark_verified`](Self::mark_verified) can revise the
    /// decision later.
    ///
    /// # Errors
    ///
    /// [`KeyStoreError::Stale`] if the event is already closed or has been superseded. Read the
    /// [events](Self::trust_events) again.
    pub fn resolve(
        &self,
        event: &TrustEvent,
        decision: TrustDecision,
    ) -> Result<(), KeyStoreError> {
        self.decide(&event.user, Decision::Resolve(event, decision))
    }

    /// How well the account key of `user` is verified, or `None` if no such key is known.
    ///
    /// # Errors
    ///
    /// Fails only if the key store cannot be read.
    pub fn verification(&self, user: &UserId) -> Result<Option<Verification>, KeyStoreError> {
        Ok(self.core.store.trust(user)?.verification())
    }

    /// Computes the safety numbers that this user and the user `with` compare. Takes a few
    /// milliseconds.
    ///
    /// Compare numbers on the device that holds the private account key. Unlike a `Messenger`, any
    /// other device knows its own user's key only from the servers. They could show the same forged
    /// key to both users, and the numbers would still match.
    ///
    /// # Errors
    ///
    /// [`SafetyNumberError::OwnAccountUnknown`] or [`SafetyNumberError::PeerAccountUnknown`] if an
    /// account key is not known. [Refresh](Self::refresh_device_list) that user's list.
    pub fn safety_number(&self, with: &UserId) -> Result<SafetyNumbers, SafetyNumberError> {
        Ok(Comparison::read(&self.core.store, &self.core.device, with)?.numbers())
    }

    /// Marks the account key whose [safety number](Self::safety_number) has these `digits` as
    /// verified, whatever was decided about it before. Returns false if the digits match neither
    /// the key in use nor a new key that awaits a decision.
    ///
    /// # Errors
    ///
    /// The same as for [`safety_number`](Self::safety_number).
    pub fn mark_verified(&self, user: &UserId, digits: &str) -> Result<bool, SafetyNumberError> {
        let comparison = Comparison::read(&self.core.store, &self.core.device, user)?;
        let Some(account) = comparison.account_of(digits) else { return Ok(false) };
        self.decide(user, Decision::Verify(&account))?;
        Ok(true)
    }

    fn decide(&self, user: &UserId, decision: Decision<'_>) -> Result<(), KeyStoreError> {
        let evidence = Evidence::Decision(decision);
        let outcome = self.core.store.apply(&self.core.device, user, evidence, self.core.now())?;
        outcome.verdict.map_err(|_| KeyStoreError::Stale)
    }
}
