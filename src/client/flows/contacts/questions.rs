//! Changes of trust that the user must confirm, and the number that two users compare.

use oncekey_api::device;
use oncekey_types::{DeviceId, UserId};
use oncekey_x3dh::{
    Address, SafetyNumber,
    keys::{AccountKeyPair, IdentityPublic},
};

use crate::{
    flows::Client,
    keystore::KeyStoreError,
    protocol::{AccountChanged, Change, PinnedDeviceList, StartOver, TrustDecision, TrustEvent},
    transport::Transport,
};

/// Why there is no safety number. It is made of two account keys, so this device must know both.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum SafetyNumberError {
    /// This user has no account key, or its list was never read here:
    /// [refresh](Client::refresh_device_list) it.
    #[error("this user's account key is not known")]
    OwnAccount,
    /// The other user has no account key, or its list was never read here.
    #[error("the other user's account key is not known")]
    OtherAccount,
    /// The pins could not be read.
    #[error(transparent)]
    Store(#[from] KeyStoreError),
}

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
        let offered =
            self.pending_trust_changes()?.into_iter().find_map(|event| match event.change {
                Change::Account(changed) if changed.user == *with => Some(changed.offered),
                _ => None,
            });
        let (list, keys) = match offered {
            Some(offered) => (offered, self.store.keys_in_use(with)?),
            None => self.store.list_and_unlisted(with)?,
        };
        self.number_of(with, list.as_ref(), &keys)
    }

    /// What the [safety number](Self::safety_number) will be when `changed` is accepted, which ends the sessions with
    /// the old devices. Show it with the question. If the other user sees the same one, the offered key is theirs, and
    /// the old sessions must not go on.
    pub fn safety_number_if_accepted(
        &self,
        changed: &AccountChanged,
    ) -> Result<SafetyNumber, SafetyNumberError> {
        let (_, remaining) = self.store.list_and_unlisted(&changed.user)?;
        self.number_of(&changed.user, changed.offered.as_ref(), &remaining)
    }

    /// The number for the `other` user's list. It matches nobody's unless the list has all keys `in_use`.
    fn number_of(
        &self,
        with: &UserId,
        other: Option<&PinnedDeviceList>,
        in_use: &[(DeviceId, IdentityPublic)],
    ) -> Result<SafetyNumber, SafetyNumberError> {
        // An account key that is only offered for the own user does not count: a thief's would match at the contacts.
        let (list, own_unlisted) = self.store.list_and_unlisted(self.user())?;
        // Without the list, nothing shows which sessions with own devices are covered.
        let held = self.device.account().filter(|_| own_unlisted.is_empty());
        let own = list.as_ref().map(PinnedDeviceList::account).or(held.map(AccountKeyPair::public));
        let own = own.ok_or(SafetyNumberError::OwnAccount)?;
        let other = other.ok_or(SafetyNumberError::OtherAccount)?;
        // To spoil the number, this device's identity key goes into the hash after each name. The unlisted keys would
        // not do, because an attacker can give the same ones to both sides.
        let is_covered = own_unlisted.is_empty()
            && in_use
                .iter()
                .all(|(device, key)| other.list().lists(&Address::new(with, *device), key));
        let key = self.identity().to_tagged_bytes();
        let name = |user: &UserId| [user.as_bytes(), if is_covered { &[] } else { &key }].concat();
        Ok(SafetyNumber::new((own, &name(self.user())), (other.account(), &name(with))))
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
