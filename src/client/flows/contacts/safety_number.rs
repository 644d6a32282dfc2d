//! The number that two users compare. [`Client::safety_number`](crate::handshake::Client::safety_number) says what it covers.

use oncekey_types::{DeviceId, UserId};
use oncekey_x3dh::{
    Address, SafetyNumber,
    keys::{AccountKeyPair, IdentityPublic},
};

use crate::{
    keystore::{KeyStoreError, SqliteKeyStore},
    protocol::{AccountChanged, Change, Device, PinnedDeviceList},
};

/// Why there is no safety number. It is made of two account keys, so this device must know both.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum SafetyNumberError {
    /// This user has no account key, or its list was never read here:
    /// [refresh](crate::handshake::Client::refresh_device_list) it.
    #[error("this user's account key is not known")]
    OwnAccount,
    /// The other user has no account key, or its list was never read here.
    #[error("the other user's account key is not known")]
    OtherAccount,
    /// The pins could not be read.
    #[error(transparent)]
    Store(#[from] KeyStoreError),
}

pub(crate) fn now(
    store: &SqliteKeyStore,
    me: &Device,
    with: &UserId,
) -> Result<SafetyNumber, SafetyNumberError> {
    let events = store.trust_events(Some(with.as_bytes()))?;
    let offered = events.into_iter().find_map(|(event, answer)| match (event.change, answer) {
        (Change::Account(changed), None) => Some(changed.offered),
        _ => None,
    });
    let (list, keys) = match offered {
        Some(offered) => (offered, store.keys_in_use(with)?),
        None => store.list_and_unlisted(with)?,
    };
    number_of(store, me, with, list.as_ref(), &keys)
}

pub(crate) fn if_accepted(
    store: &SqliteKeyStore,
    me: &Device,
    changed: &AccountChanged,
) -> Result<SafetyNumber, SafetyNumberError> {
    let (_, remaining) = store.list_and_unlisted(&changed.user)?;
    number_of(store, me, &changed.user, changed.offered.as_ref(), &remaining)
}

/// The number for the `other` user's list. It matches nobody's unless the list has all keys `in_use`.
fn number_of(
    store: &SqliteKeyStore,
    me: &Device,
    with: &UserId,
    other: Option<&PinnedDeviceList>,
    in_use: &[(DeviceId, IdentityPublic)],
) -> Result<SafetyNumber, SafetyNumberError> {
    // An account key that is only offered for the own user does not count: a thief's would match at the contacts.
    let (list, own_unlisted) = store.list_and_unlisted(me.user())?;
    // Without the list, nothing shows which sessions with own devices are covered.
    let held = me.account().filter(|_| own_unlisted.is_empty());
    let own = list
        .as_ref()
        .map(PinnedDeviceList::account)
        .or(held.as_deref().map(AccountKeyPair::public));
    let own = own.ok_or(SafetyNumberError::OwnAccount)?;
    let other = other.ok_or(SafetyNumberError::OtherAccount)?;
    // To spoil the number, this device's identity key goes into the hash after each name. The unlisted keys would
    // not do, because an attacker can give the same ones to both sides.
    let is_covered = own_unlisted.is_empty()
        && in_use.iter().all(|(device, key)| other.list().lists(&Address::new(with, *device), key));
    let key = me.identity().public().to_tagged_bytes();
    let name = |user: &UserId| [user.as_bytes(), if is_covered { &[] } else { &key }].concat();
    Ok(SafetyNumber::new((own, &name(me.user())), (other.account(), &name(with))))
}
