//! Changes of trust that the user must confirm, and the number that two users compare.

use oncekey_api::device;
use oncekey_types::UserId;
use oncekey_x3dh::SafetyNumber;

use super::safety_number::{self, SafetyNumberError};
use crate::{
    flows::Client,
    keystore::KeyStoreError,
    protocol::{AccountChanged, Change, StartOver, TrustDecision, TrustEvent},
    transport::Transport,
};

impl<T: Transport> Client<T> {
    /// The changes of trust that wait for an answer, in the order in which they were noticed. Ask
    /// for them after each [`fetch`](Self::fetch), [`receive`](Self::receive) and
    /// [`refresh_device_list`](Self::refresh_device_list).
    pub fn pending_trust_changes(&self) -> Result<Vec<TrustEvent>, KeyStoreError> {
        let events = self.store.trust_events(None)?.into_iter();
        Ok(events.filter(|(_, answer)| answer.is_none()).map(|(event, _)| event).collect())
    }

    /// Stores the user's answer. [`Stale`](KeyStoreError::Stale) when the change was answered already or
    /// is another one by now: read the [pending changes](Self::pending_trust_changes) again.
    pub fn answer(&self, event: &TrustEvent, answer: TrustDecision) -> Result<(), KeyStoreError> {
        self.store.answer(event, answer, self.now())
    }

    /// The number that the users of this device and of another compare: 60 digits to read out, and
    /// the content of a QR code. Takes a few milliseconds.
    ///
    /// The number covers the devices on the two users' lists. While this device has a session with any other device
    /// under either name, it matches nobody's, and a [`Change::Unlisted`] is pending. The answer ends the session.
    ///
    /// While a [`Change::Account`] about the other user is pending, the number covers the offered account key and its
    /// list, never the pinned ones: a match with those would be no reason to accept. So the sessions with the old
    /// devices spoil it; to decide, compare [`safety_number_if_accepted`](Self::safety_number_if_accepted).
    pub fn safety_number(&self, with: &UserId) -> Result<SafetyNumber, SafetyNumberError> {
        safety_number::now(&self.store, &self.device, with)
    }

    /// What the [safety number](Self::safety_number) will be when `changed` is accepted, which ends the sessions with
    /// the old devices. Show it with the question. If the other user sees the same one, the offered key is theirs, and
    /// the old sessions must not go on.
    pub fn safety_number_if_accepted(
        &self,
        changed: &AccountChanged,
    ) -> Result<SafetyNumber, SafetyNumberError> {
        safety_number::if_accepted(&self.store, &self.device, changed)
    }

    /// Informs the user that another device is about to replace the account key, or that none is any more.
    pub(crate) async fn notice_start_over(
        &self,
        shown: Option<device::StartOver>,
    ) -> Result<(), KeyStoreError> {
        let user = self.user().clone();
        let other = shown.filter(|it| it.device != self.address().device());
        let other = other.map(|it| StartOver { user: user.clone(), device: it.device, at: it.at });
        let now = self.now();
        self.run_on_store(move |store| store.notice_start_over(&user, other, now)).await
    }

    pub(crate) async fn notice(&self, change: Change) -> Result<(), KeyStoreError> {
        let now = self.now();
        self.run_on_store(move |store| store.notice(&change, now)).await
    }
}
