//! The number that two users compare.

use oncekey_types::UserId;
use oncekey_x3dh::{SafetyNumber, keys::AccountPublic};

use crate::{
    keystore::{KeyStoreError, SqliteKeyStore},
    protocol::{Device, PinnedDeviceList},
    trust::{DeviceKey, TrustRecord},
};

/// What two users compare in person or on the phone. If both see the same number, there is no man in the middle.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SafetyNumbers {
    /// The number for the account key that is in use.
    pub current: SafetyNumber,
    /// The number for another account key, while the servers show one. If the other user sees this one, that key is theirs.
    pub offered: Option<SafetyNumber>,
}

/// Why there is no safety number. It is made of two account keys, so this device must know both.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum SafetyNumberError {
    /// This user has no account key, or its list was never read here:
    /// [refresh](crate::handshake::Client::refresh_device_list) it.
    #[error("this user's account key is not known")]
    OwnAccountUnknown,
    /// The other user has no account key, or its list was never read here.
    #[error("the other user's account key is not known")]
    PeerAccountUnknown,
    /// The pins could not be read.
    #[error(transparent)]
    Store(#[from] KeyStoreError),
}

/// The safety numbers with one user, and the account keys that they stand for.
pub(crate) struct Comparison {
    current: Candidate,
    offered: Option<Candidate>,
}

/// An account key of the other user, and the safety number that it leads to.
#[derive(Clone, Copy)]
struct Candidate {
    number: SafetyNumber,
    account: AccountPublic,
}

impl Comparison {
    pub(crate) fn read(
        store: &SqliteKeyStore,
        me: &Device,
        with: &UserId,
    ) -> Result<Self, SafetyNumberError> {
        let own = store.trust(me.user())?;
        let own_unlisted = unlisted_sessions(store, &own)?;
        // Without the list, nothing shows which sessions with this user's devices are covered.
        let held =
            me.account().filter(|_| own_unlisted.is_empty()).map(|account| *account.public());
        let own_account = own.account().or(held).ok_or(SafetyNumberError::OwnAccountUnknown)?;
        let other = store.trust(with)?;
        let unlisted = unlisted_sessions(store, &other)?;

        // If there is a session with an unlisted device, the two users' numbers must not match. So this device's
        // identity key is then appended to each name in the hash. Appending the unlisted keys would not work, because
        // an attacker can show the same ones to both sides.
        let spoiler = me.identity().public().to_tagged_bytes();
        let candidate = |account: AccountPublic, list: Option<&PinnedDeviceList>| {
            let is_covered = own_unlisted.is_empty() && unlisted.iter().all(|key| is_on(list, key));
            let name =
                |user: &UserId| [user.as_bytes(), if is_covered { &[] } else { &spoiler }].concat();
            let number =
                SafetyNumber::new((&own_account, &name(me.user())), (&account, &name(with)));
            Candidate { number, account }
        };
        Ok(Self {
            current: candidate(
                other.account().ok_or(SafetyNumberError::PeerAccountUnknown)?,
                other.list(),
            ),
            offered: other.offered_list().map(|list| candidate(*list.account(), Some(list))),
        })
    }

    pub(crate) fn numbers(&self) -> SafetyNumbers {
        SafetyNumbers {
            current: self.current.number,
            offered: self.offered.map(|offered| offered.number),
        }
    }

    pub(crate) fn number_of(&self, account: &AccountPublic) -> Option<SafetyNumber> {
        self.candidates()
            .find(|candidate| candidate.account == *account)
            .map(|candidate| candidate.number)
    }

    /// The account key whose number has these digits. White space is ignored.
    pub(crate) fn account_of(&self, digits: &str) -> Option<AccountPublic> {
        let compact = |text: &str| String::from_iter(text.split_whitespace());
        self.candidates()
            .find(|candidate| compact(&candidate.number.to_string()) == compact(digits))
            .map(|candidate| candidate.account)
    }

    fn candidates(&self) -> impl Iterator<Item = Candidate> {
        std::iter::once(self.current).chain(self.offered)
    }
}

fn unlisted_sessions(
    store: &SqliteKeyStore,
    record: &TrustRecord,
) -> Result<Vec<DeviceKey>, KeyStoreError> {
    let mut keys = store.session_keys(record.user())?;
    keys.retain(|key| !is_on(record.list(), key));
    Ok(keys)
}

fn is_on(list: Option<&PinnedDeviceList>, (device, identity): &DeviceKey) -> bool {
    list.is_some_and(|list| list.has(*device, identity))
}
