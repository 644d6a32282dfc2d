//! Computes the safety numbers with which two users verify each other's account keys.

use oncekey_types::UserId;
use oncekey_x3dh::{SafetyNumber, keys::AccountPublic};

use crate::{
    keystore::{KeyStoreError, SqliteKeyStore},
    protocol::Device,
};

/// What two users compare in person or on the phone. If both see the same number, there is no man
/// in the middle.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SafetyNumbers {
    /// The number for the account key that is in use.
    pub current: SafetyNumber,
    /// The number for a new account key that the servers have shown, and that is not accepted yet.
    /// If the other user sees this number, the new key is really theirs.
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
    /// The pinned keys could not be read from the key store.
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
        let held = me.account().map(|account| *account.public());
        let own = store.trust(me.user())?.account().or(held);
        let own = own.ok_or(SafetyNumberError::OwnAccountUnknown)?;
        let other = store.trust(with)?;
        let current = other.account().ok_or(SafetyNumberError::PeerAccountUnknown)?;

        let candidate = |account| Candidate {
            number: SafetyNumber::new((&own, me.user().as_bytes()), (&account, with.as_bytes())),
            account,
        };
        Ok(Self { current: candidate(current), offered: other.offered_account().map(candidate) })
    }

    pub(crate) fn numbers(&self) -> SafetyNumbers {
        SafetyNumbers {
            current: self.current.number,
            offered: self.offered.map(|offered| offered.number),
        }
    }

    /// The account key whose number has these digits. White space is ignored.
    pub(crate) fn account_of(&self, digits: &str) -> Option<AccountPublic> {
        let compact = |text: &str| String::from_iter(text.split_whitespace());
        std::iter::once(self.current)
            .chain(self.offered)
            .find(|candidate| compact(&candidate.number.to_string()) == compact(digits))
            .map(|candidate| candidate.account)
    }
}
