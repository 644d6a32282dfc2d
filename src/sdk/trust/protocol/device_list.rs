//! The signed device list of a user: which one to trust, and how to make the next.
//!
//! A pinned list is replaced only by a list that the same account key has signed, with a higher
//! sequence number. A direct successor must also contain the hash of the pinned list. If this
//! device has missed lists in between, it cannot check the hash chain, and relies on the signature
//! alone.

use oncekey_tlog::{Listed, ProofError};
use oncekey_types::{
    DeviceId, Seq, UserId,
    key::{DeviceList as WireList, IdentityKey},
};
use oncekey_x3dh::{
    Address,
    device_list::{
        DeviceList, DeviceListError, FIRST_PREV_HASH, ListedDevice, SuccessionError,
        VerifiedDeviceList,
    },
    keys::{AccountKeyPair, AccountPublic, IdentityPublic, KeyError, Signature},
};

use super::wire;

/// Why this device does not accept what servers show about a user's devices.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum DeviceListRefused {
    /// The bytes of the account key are not a valid Ed25519 key.
    #[error("the account key of the device list is invalid")]
    AccountKey(#[source] KeyError),
    /// The signature does not have 64 bytes.
    #[error("the signature on the device list has the wrong length")]
    SignatureLength,
    /// The list is malformed, or the account key has not signed it.
    #[error(transparent)]
    List(#[from] DeviceListError),
    /// The signed bytes name a different user than the one that was looked up.
    #[error("the device list belongs to another user")]
    UserMismatch,
    /// Another account key has signed the list. A trust event asks the user to decide.
    #[error("the account key is not the pinned one")]
    AccountChanged,
    /// The list is older than the pinned one, or does not continue it.
    #[error(transparent)]
    Succession(SuccessionError),
    /// A list of the user is pinned, and the servers show none.
    #[error("the device list has disappeared")]
    Disappeared,
    /// A server shows an older list than the one that its bundles refer to, or than the pinned one.
    #[error("the device list has the sequence number {shown}, but the bundles need {bundles}")]
    Behind {
        /// The sequence number of the list that the server shows; 0 if it shows none.
        shown: Seq,
        /// The sequence number that the bundles name, or that of the pinned list.
        bundles: Seq,
    },
    /// The proof that came with the list is about another list. A trust event has that proof.
    #[error("the transparency log has a different device list for the user than the servers show")]
    ContradictsLog,
    /// The proof from the transparency log is invalid in a way that honest servers cannot cause.
    #[error(
        "the proof from the transparency log is malformed, or the policy is for other servers: {0}"
    )]
    Proof(ProofError),
    /// The reply does not fit the request.
    #[error("the response is about another user, or its devices are not sorted")]
    ResponseMismatch,
}

/// A device list with the account key that signed it, as it is pinned.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PinnedDeviceList {
    account: AccountPublic,
    list: VerifiedDeviceList,
    signature: Signature,
}

impl PinnedDeviceList {
    /// Parses a list from a server, and verifies its signature under the account key that comes
    /// with it. Whether that key is trusted is not checked here.
    ///
    /// # Errors
    ///
    /// [`DeviceListRefused`] if the key, the list or the signature is invalid, or the list is not
    /// `user`'s.
    #[doc(hidden)]
    pub fn from_wire(wire: &WireList, user: &UserId) -> Result<Self, DeviceListRefused> {
        let account = AccountPublic::from_bytes(&wire.account_key.0)
            .map_err(DeviceListRefused::AccountKey)?;
        let signature =
            wire::signature(&wire.signature).ok_or(DeviceListRefused::SignatureLength)?;

        let list = DeviceList::from_bytes(&wire.list.0)?
            .verify(&account, &signature)
            .map_err(DeviceListError::from)?;
        if list.list().user() != user.as_bytes() {
            return Err(DeviceListRefused::UserMismatch);
        }
        Ok(Self { account, list, signature })
    }

    /// The list as it is sent.
    #[doc(hidden)]
    pub fn to_wire(&self) -> WireList {
        WireList {
            account_key: (*self.account.as_bytes()).into(),
            list: self.list.list().to_bytes().into(),
            signature: (*self.signature.as_bytes()).into(),
        }
    }

    /// The account key that has signed the list.
    pub fn account(&self) -> &AccountPublic {
        &self.account
    }

    /// The devices with their keys.
    pub fn list(&self) -> &VerifiedDeviceList {
        &self.list
    }

    /// The position of the list among those of its user, from 1.
    pub fn seq(&self) -> Seq {
        self.list.list().seq()
    }

    #[doc(hidden)]
    pub fn devices(&self) -> &[ListedDevice] {
        self.list.list().devices()
    }

    #[doc(hidden)]
    pub fn has(&self, device: DeviceId, identity: &IdentityPublic) -> bool {
        self.devices().iter().any(|listed| listed.device == device && listed.identity == *identity)
    }

    /// Like [`has`](Self::has), for a key that is not parsed.
    #[doc(hidden)]
    pub fn has_on_wire(&self, device: DeviceId, key: &IdentityKey) -> bool {
        self.devices()
            .iter()
            .any(|listed| listed.device == device && wire::identity(&listed.identity) == *key)
    }

    /// The list as the transparency log has it.
    pub(crate) fn as_logged(&self) -> Listed {
        Listed {
            account_key: (*self.account.as_bytes()).into(),
            seq: self.seq(),
            hash: self.list.list().hash().0.into(),
        }
    }

    /// Checks that this list may take the place of `pinned`.
    pub(crate) fn check_follows(&self, pinned: &Self) -> Result<(), DeviceListRefused> {
        if self.account != pinned.account {
            return Err(DeviceListRefused::AccountChanged);
        }
        match self.list.check_successor_of(&pinned.list) {
            // A gap means that we have missed lists, and cannot check the hash chain. The account
            // key's signature is enough then.
            Ok(()) | Err(SuccessionError::Gap { .. }) => Ok(()),
            Err(error) => Err(DeviceListRefused::Succession(error)),
        }
    }
}

/// A change to one device in a user's device list.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ListChange {
    /// Adds the device with these keys, replacing any others under its device id.
    Add(Box<ListedDevice>),
    /// Removes the device.
    Remove(DeviceId),
    /// Replaces the account key by one that this device holds, and lists only this device.
    AccountKeyReset(Box<ListedDevice>),
}

impl ListChange {
    /// Whether `current` already reflects this change.
    #[doc(hidden)]
    pub fn is_done(&self, current: &PinnedDeviceList) -> bool {
        self.is_done_in(current.list.list().devices())
    }

    fn is_done_in(&self, devices: &[ListedDevice]) -> bool {
        match self {
            Self::Add(wanted) | Self::AccountKeyReset(wanted) => devices.iter().any(|listed| {
                listed.device == wanted.device
                    && listed.identity == wanted.identity
                    && listed.authentication == wanted.authentication
            }),
            Self::Remove(device) => devices.iter().all(|listed| listed.device != *device),
        }
    }

    fn apply(&self, devices: &mut Vec<ListedDevice>) {
        match self {
            Self::Add(wanted) | Self::AccountKeyReset(wanted) => {
                devices.retain(|listed| listed.device != wanted.device);
                devices.push(**wanted);
            }
            Self::Remove(device) => devices.retain(|listed| listed.device != *device),
        }
    }
}

impl PinnedDeviceList {
    /// Applies `change` to the list `current`, and signs the result as the next list. Returns
    /// `None` if there is nothing to change.
    ///
    /// # Errors
    ///
    /// [`DeviceListRefused::AccountChanged`] if another account key has signed `current` and the
    /// change is no reset, and [`DeviceListRefused::List`] if there would be too many devices.
    #[doc(hidden)]
    pub fn sign_next(
        signer: &Address,
        account: &AccountKeyPair,
        current: Option<&Self>,
        change: &ListChange,
    ) -> Result<Option<Self>, DeviceListRefused> {
        let is_other_account = current.is_some_and(|current| current.account != *account.public());
        if is_other_account && !matches!(change, ListChange::AccountKeyReset(_)) {
            return Err(DeviceListRefused::AccountChanged);
        }

        // A reset of the account key continues the hash chain too, but keeps none of the devices.
        let previous = current.map(|current| current.list.list());
        let seq = previous.map_or(Seq(1), |list| Seq(list.seq().0.saturating_add(1)));
        let prev_hash = previous.map_or(FIRST_PREV_HASH, |list| list.hash());
        let listed = previous.map_or(&[][..], |list| list.devices());

        let mut devices = if is_other_account { Vec::new() } else { listed.to_vec() };
        if change.is_done_in(&devices) {
            return Ok(None);
        }
        change.apply(&mut devices);

        let list = DeviceList::new(signer, seq, prev_hash, devices)?;
        let signature = list.sign(account);
        let list = list.verify(account.public(), &signature).map_err(DeviceListError::from)?;
        Ok(Some(Self { account: *account.public(), list, signature }))
    }
}
