//! The signed device list of a user: which one to trust, and how to make the next.
//!
//! A pinned list is replaced only by a list that the same account key has signed, with a higher
//! sequence number. A direct successor must also contain the hash of the pinned list. If this
//! device has missed lists in between, it cannot check the hash chain, and relies on the signature
//! alone.
//!
//! A list also names the devices that have *departed*. So a reader who has never seen a device can
//! still tell its last messages from an impostor's.

use oncekey_tlog::{Listed, ProofError};
use oncekey_types::{
    DeviceId, Seq, UnixSeconds, UserId,
    key::{DeviceList as WireList, IdentityKey},
};
use oncekey_x3dh::{
    Address,
    device_list::{
        DepartedDevice, DeviceList, DeviceListError, FIRST_PREV_HASH, ListedDevice,
        SuccessionError, VerifiedDeviceList,
    },
    keys::{AccountKeyPair, AccountPublic, IdentityPublic, KeyError, Signature},
};

use super::wire;

/// For how many seconds new lists go on naming a device that has left: the lifetime of a message.
const DEPARTED_FOR_S: u64 = 30 * 24 * 60 * 60;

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
    departed: Vec<DepartedDevice>,
}

impl PinnedDeviceList {
    fn new(account: AccountPublic, list: VerifiedDeviceList, signature: Signature) -> Self {
        Self { account, departed: list.list().departed(), list, signature }
    }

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
        Ok(Self::new(account, list, signature))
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

    /// The devices that the list names as departed.
    #[doc(hidden)]
    pub fn departed(&self) -> &[DepartedDevice] {
        &self.departed
    }

    pub(crate) fn has_departed(&self, device: DeviceId, identity: &IdentityPublic) -> bool {
        self.departed.iter().any(|departed| departed.is(device, identity))
    }

    /// Whether the list has this device, and does not name it as departed.
    #[doc(hidden)]
    pub fn has_current(&self, device: DeviceId, identity: &IdentityPublic) -> bool {
        self.has(device, identity) && !self.has_departed(device, identity)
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

    /// The account keys that resets have replaced.
    pub(crate) fn former_accounts(&self) -> &[[u8; 32]] {
        self.list.list().former_accounts()
    }

    /// Whether this list can belong to the account that had this `key`, these `devices` and this
    /// `old` list. A reset names the old key, and the next owner of a name does not.
    pub(crate) fn may_continue(
        &self,
        key: Option<AccountPublic>,
        devices: &[(DeviceId, IdentityPublic)],
        old: Option<&Self>,
    ) -> bool {
        if key.is_some_and(|key| {
            key == self.account || self.former_accounts().contains(key.as_bytes())
        }) || devices.iter().any(|(id, key)| self.has(*id, key) || self.has_departed(*id, key))
        {
            return true;
        }

        // A list of version 0.1.0 names nobody, so only its place in the chain can tell.
        let follows = |old: &Self| {
            matches!(
                self.list.check_successor_of(&old.list),
                Ok(()) | Err(SuccessionError::Gap { .. })
            )
        };
        let may_follow = old.map_or(!devices.is_empty(), follows);
        !self.list.list().has_history() && self.seq() > Seq(1) && may_follow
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
    /// Names the device as departed, but keeps it listed, so that its decisions stay in effect.
    LogOut(Box<ListedDevice>),
    /// Replaces the account key by one that this device holds, and lists only this device.
    AccountKeyReset(Box<ListedDevice>),
}

impl ListChange {
    /// Whether `current` already reflects this change.
    #[doc(hidden)]
    pub fn is_done(&self, current: &PinnedDeviceList) -> bool {
        match self {
            Self::Add(wanted) | Self::AccountKeyReset(wanted) => {
                let is_same = |listed: &ListedDevice| {
                    listed.device == wanted.device && listed.authentication == wanted.authentication
                };
                current.has_current(wanted.device, &wanted.identity)
                    && current.devices().iter().any(is_same)
            }
            Self::Remove(device) => current.devices().iter().all(|listed| listed.device != *device),
            Self::LogOut(left) => !current.has_current(left.device, &left.identity),
        }
    }

    fn apply(&self, devices: &mut Vec<ListedDevice>, departed: &mut Vec<DepartedDevice>) {
        match self {
            Self::Add(wanted) | Self::AccountKeyReset(wanted) => {
                devices.retain(|listed| listed.device != wanted.device);
                devices.push(**wanted);
                departed.retain(|earlier| !earlier.is(wanted.device, &wanted.identity));
            }
            Self::Remove(device) => devices.retain(|listed| listed.device != *device),
            Self::LogOut(_) => {}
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
        now: UnixSeconds,
    ) -> Result<Option<Self>, DeviceListRefused> {
        let is_other_account = current.is_some_and(|current| current.account != *account.public());
        let is_done = match (current, change) {
            (_, ListChange::AccountKeyReset(_)) if is_other_account => false,
            _ if is_other_account => return Err(DeviceListRefused::AccountChanged),
            (Some(current), _) => change.is_done(current),
            (None, _) => matches!(change, ListChange::Remove(_) | ListChange::LogOut(_)),
        };
        if is_done {
            return Ok(None);
        }

        // A reset of the account key continues the hash chain too, but keeps none of the devices.
        let previous = current.map(|current| current.list.list());
        let seq = previous.map_or(Seq(1), |list| Seq(list.seq().0.saturating_add(1)));
        let prev_hash = previous.map_or(FIRST_PREV_HASH, |list| list.hash());
        let listed = previous.map_or(&[][..], |list| list.devices());
        let mut devices = if is_other_account { Vec::new() } else { listed.to_vec() };
        let mut departed = current.map_or(Vec::new(), |current| current.departed.clone());
        change.apply(&mut devices, &mut departed);

        let stays = |device, identity: &IdentityPublic| {
            devices.iter().any(|listed| listed.device == device && listed.identity == *identity)
        };
        for old @ &ListedDevice { device, identity, .. } in listed {
            let leaves = !stays(device, &identity) || *change == ListChange::LogOut((*old).into());
            if leaves && !departed.iter().any(|earlier| earlier.is(device, &identity)) {
                departed.push(DepartedDevice { device, identity, left_at: now });
            }
        }

        departed.retain_mut(|left| {
            // A reset copies what the thief of the old key may have written.
            left.left_at = left.left_at.min(now);
            now.0 - left.left_at.0 < DEPARTED_FOR_S || stays(left.device, &left.identity)
        });

        // A full list drops its oldest entries, except those that are still listed.
        departed.sort_by_key(|left| stays(left.device, &left.identity));

        let mut former_accounts = previous.map_or(Vec::new(), |old| old.former_accounts().to_vec());
        let replaced = current.filter(|_| is_other_account);
        former_accounts.extend(replaced.map(|old| *old.account.as_bytes()));

        let mut list = DeviceList::new(signer, seq, prev_hash, devices)?;
        if previous.is_some() {
            list = list.with_history(&departed, &former_accounts);
        }
        let signature = list.sign(account);
        let list = list.verify(account.public(), &signature).map_err(DeviceListError::from)?;
        Ok(Some(Self::new(*account.public(), list, signature)))
    }
}
