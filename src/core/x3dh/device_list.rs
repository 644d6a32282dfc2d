//! The signed list of a user's devices.
//!
//! ```text
//! bytes = lp(user) ‖ u64 seq ‖ prev_hash[32] ‖ u16 count
//!       ‖ count × (u32 device ‖ u8 kind ‖ lp(IK) ‖ lp(AK) ‖ u64 added_at)
//!       ‖ [u16 count ‖ count × (u32 device ‖ u8 kind ‖ IK[32] ‖ u64 left_at)
//!          ‖ u8 count ‖ count × UK[32] ‖ appended]
//! hash  = SHA-256(lp("Oncekey v1 devices") ‖ bytes)
//! ```
//!
//! `lp(x)` is `x` with a 16-bit length prefix, and all integers are big-endian. The part in
//! brackets names the devices that have *departed* and the account keys that resets have replaced,
//! and version 0.1.0 leaves it out. A later version may put fields into `appended`, which this one
//! verifies, hashes and otherwise ignores. It does not copy them into a list that it signs, because
//! it cannot vouch for them.
//!
//! The user's account key (UK) signs `lp("Oncekey v1 devices") ‖ bytes`. IK and AK are a device's
//! identity key and authentication key. The lists of a user form a hash chain: `prev_hash` is the
//! hash of the previous list, or zeros in the first list, whose `seq` is 1.
//!
//! The caller must store the account key and the last list, and check a new one with
//! [`VerifiedDeviceList::check_successor_of`]. Then a server can neither add a device silently nor
//! roll the list back.

use alloc::vec::Vec;

use oncekey_types::{DeviceId, Seq, UnixSeconds, limits};
use sha2::{Digest, Sha256};

use crate::{
    address::{Address, UserTooLong},
    encode::{Reader, Truncated, Writer},
    keys::{
        AccountKeyPair, AccountPublic, AuthenticationPublic, IdentityKind, IdentityPublic,
        KeyError, Signature, SignatureInvalid,
    },
};

const LABEL_DEVICES: &str = "Oncekey v1 devices";

/// The most devices that a list names as departed. A reset of the account key adds all devices of
/// the previous list to those that have departed before.
pub const DEPARTED_MAX: usize = 2 * limits::DEVICES_PER_USER_MAX;
const DEPARTED_BYTES: usize = 4 + 33 + 8;

/// The most account keys that a list names as replaced.
pub const FORMER_ACCOUNTS_MAX: usize = 16;

/// The zeros that a user's first list has in place of the hash of a previous one.
pub const FIRST_PREV_HASH: DeviceListHash = DeviceListHash([0; 32]);

/// The SHA-256 of the signed bytes of a list. The next list contains it as `prev_hash`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct DeviceListHash(pub [u8; 32]);

/// One entry of a device list: the keys that the user vouches for under one device id.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ListedDevice {
    /// The device id, which is unique within the list.
    pub device: DeviceId,
    /// Its identity key (IK).
    pub identity: IdentityPublic,
    /// Its authentication key (AK).
    pub authentication: AuthenticationPublic,
    /// When the user added it.
    pub added_at: UnixSeconds,
}

/// A device that its user no longer has. One that has logged out is also still among the list's
/// [devices](DeviceList::devices), until the user removes it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct DepartedDevice {
    /// Its device id, which another installation may have by now.
    pub device: DeviceId,
    /// Its identity key (IK).
    pub identity: IdentityPublic,
    /// When a list first named it as departed.
    pub left_at: UnixSeconds,
}

impl DepartedDevice {
    /// Whether this is the installation with that id and identity key.
    pub fn is(&self, device: DeviceId, identity: &IdentityPublic) -> bool {
        self.device == device && self.identity == *identity
    }
}

/// Why bytes, or a set of devices, are not a valid device list.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum DeviceListError {
    /// The bytes end inside a field.
    #[error("the device list is truncated")]
    Truncated,
    /// The list is over [`DEVICE_LIST_MAX_BYTES`](limits::DEVICE_LIST_MAX_BYTES).
    #[error("the device list has {bytes} bytes, over the limit")]
    TooLong {
        /// The length of the encoded list.
        bytes: usize,
    },
    /// The list has more devices than [`DEVICES_PER_USER_MAX`](limits::DEVICES_PER_USER_MAX).
    #[error("the device list has {devices} devices, over the limit")]
    TooManyDevices {
        /// How many devices it has.
        devices: usize,
    },
    /// The device ids do not increase, or one occurs twice.
    #[error("the devices are not in ascending order")]
    Order,
    /// `seq` is 0, or does not match `prev_hash`, which must be zeros if and only if `seq` is 1.
    #[error("the sequence number does not match the previous hash")]
    Start,
    /// The user's name is over its limit.
    #[error(transparent)]
    User(#[from] UserTooLong),
    /// An identity key or an authentication key is invalid.
    #[error(transparent)]
    Key(#[from] KeyError),
    /// The account key has not signed the list.
    #[error(transparent)]
    Signature(#[from] SignatureInvalid),
}

impl From<Truncated> for DeviceListError {
    fn from(_: Truncated) -> Self {
        Self::Truncated
    }
}

/// Why a device list is not a successor of the pinned one.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum SuccessionError {
    /// The two lists name different users.
    #[error("the device list belongs to another user")]
    User,
    /// The list is older than the pinned one, so it may have a device that was removed since.
    #[error("the device list was rolled back from {pinned} to {offered}")]
    Rollback {
        /// The sequence number of the pinned list.
        pinned: Seq,
        /// The lower sequence number of this list.
        offered: Seq,
    },
    /// The list has the same sequence number as the pinned one but different content, or it has the
    /// next sequence number but its `prev_hash` is not the hash of the pinned list.
    #[error("the device list forks at {offered}")]
    Fork {
        /// The sequence number of this list.
        offered: Seq,
    },
    /// Lists between the pinned one and this one are missing. A server refuses this. A device that
    /// was offline may accept it, because the account key has signed it, and must show the change
    /// to the user.
    #[error("the device list skips from {pinned} to {offered}")]
    Gap {
        /// The sequence number of the pinned list.
        pinned: Seq,
        /// The sequence number of this list, higher by two or more.
        offered: Seq,
    },
}

/// A device list whose signature is not verified.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DeviceList {
    // Only the user's name matters here; the device id is always 0.
    user: Address,
    seq: Seq,
    prev_hash: DeviceListHash,
    devices: Vec<ListedDevice>,
    /// All bytes after the devices, which the signature and the hash cover. They stay unparsed,
    /// because servers of every release must accept the same lists.
    appended: Vec<u8>,
}

impl DeviceList {
    /// Creates a list of `devices`, which may be in any order. The device id in `user` is ignored.
    ///
    /// # Errors
    ///
    /// [`DeviceListError`] if there are too many or duplicate devices, or `seq` does not match
    /// `prev_hash`.
    pub fn new(
        user: &Address,
        seq: Seq,
        prev_hash: DeviceListHash,
        mut devices: Vec<ListedDevice>,
    ) -> Result<Self, DeviceListError> {
        devices.sort_by_key(|listed| listed.device);
        let user = Address::from_bytes(user.user(), DeviceId(0))?;
        Self { user, seq, prev_hash, devices, appended: Vec::new() }.checked()
    }

    /// Names the last [`DEPARTED_MAX`] of the `departed` devices, and the last
    /// [`FORMER_ACCOUNTS_MAX`] of the account keys that resets have replaced.
    #[must_use]
    pub fn with_history(self, departed: &[DepartedDevice], former_accounts: &[[u8; 32]]) -> Self {
        let departed = &departed[departed.len().saturating_sub(DEPARTED_MAX)..];
        let mut writer = Writer::default().u16(u16::try_from(departed.len()).unwrap_or(u16::MAX));
        for DepartedDevice { device, identity, left_at } in departed {
            writer = writer.u32(device.0).raw(&identity.to_tagged_bytes()).u64(left_at.0);
        }

        let keys = &former_accounts[former_accounts.len().saturating_sub(FORMER_ACCOUNTS_MAX)..];
        let writer = writer.u8(u8::try_from(keys.len()).unwrap_or(u8::MAX));
        Self { appended: writer.raw(keys.as_flattened()).finish(), ..self }
    }

    /// Parses a list and validates its keys.
    ///
    /// # Errors
    ///
    /// [`DeviceListError`] unless [`to_bytes`](Self::to_bytes) of the result is the same input.
    pub fn from_bytes(bytes: &[u8]) -> Result<Self, DeviceListError> {
        if bytes.len() > limits::DEVICE_LIST_MAX_BYTES {
            return Err(DeviceListError::TooLong { bytes: bytes.len() });
        }

        let mut reader = Reader::new(bytes);
        let user = Address::from_bytes(reader.lp()?, DeviceId(0))?;
        let seq = Seq(reader.u64()?);
        let prev_hash = DeviceListHash(reader.array()?);
        let count = usize::from(reader.u16()?);
        if count > limits::DEVICES_PER_USER_MAX {
            return Err(DeviceListError::TooManyDevices { devices: count });
        }

        let mut devices = Vec::with_capacity(count);
        for _ in 0..count {
            let device = DeviceId(reader.u32()?);
            let kind = IdentityKind::from_tag(reader.u8()?)?;
            let identity = IdentityPublic::from_parts(kind, reader.lp()?)?;
            let authentication = AuthenticationPublic::from_bytes(reader.lp()?)?;
            let added_at = UnixSeconds(reader.u64()?);
            devices.push(ListedDevice { device, identity, authentication, added_at });
        }

        let appended = bytes[bytes.len() - reader.remaining()..].to_vec();
        Self { user, seq, prev_hash, devices, appended }.checked()
    }

    /// Encodes the list as the [module](self) describes, without label and signature.
    pub fn to_bytes(&self) -> Vec<u8> {
        self.write(Writer::default())
    }

    /// The hash of the list: `prev_hash` of the next one.
    pub fn hash(&self) -> DeviceListHash {
        DeviceListHash(Sha256::digest(self.signed_bytes()).into())
    }

    /// The name of the user whose devices these are.
    pub fn user(&self) -> &[u8] {
        self.user.user()
    }

    /// The list's position in the user's chain of lists, starting at 1.
    pub fn seq(&self) -> Seq {
        self.seq
    }

    /// The [hash](Self::hash) of the list before this one, or [`FIRST_PREV_HASH`].
    pub fn prev_hash(&self) -> DeviceListHash {
        self.prev_hash
    }

    /// The devices, in ascending order.
    pub fn devices(&self) -> &[ListedDevice] {
        &self.devices
    }

    /// Whether the list says which devices and account keys are gone, even if there are none.
    pub fn has_history(&self) -> bool {
        !self.appended.is_empty()
    }

    /// The devices that the list names as departed. There are none if that part is missing or
    /// malformed. Each call validates their keys.
    pub fn departed(&self) -> Vec<DepartedDevice> {
        let mut reader = Reader::new(&self.appended);
        let count = usize::from(reader.u16().unwrap_or(0));
        let next = |_| {
            let device = DeviceId(reader.u32().ok()?);
            let identity = IdentityPublic::from_tagged_bytes(reader.take(33).ok()?).ok()?;
            Some(DepartedDevice { device, identity, left_at: UnixSeconds(reader.u64().ok()?) })
        };
        (0..count.min(DEPARTED_MAX)).map(next).collect::<Option<_>>().unwrap_or_default()
    }

    /// The bytes of the account keys that resets have replaced, the oldest first. There are none if
    /// that part is missing or malformed.
    pub fn former_accounts(&self) -> &[[u8; 32]] {
        let mut reader = Reader::new(&self.appended);
        let mut read = || {
            let departed = usize::from(reader.u16()?);
            reader.take(departed * DEPARTED_BYTES)?;
            let count = usize::from(reader.u8()?);
            reader.take(count * 32)
        };
        read().map_or(&[], |keys| keys.as_chunks().0)
    }

    /// Signs the label and the bytes of the list with the user's account key.
    pub fn sign(&self, account: &AccountKeyPair) -> Signature {
        account.sign(&self.signed_bytes())
    }

    /// Verifies that `account` signed the list.
    ///
    /// # Errors
    ///
    /// [`SignatureInvalid`] if `signature` is not that key's signature over this list.
    pub fn verify(
        self,
        account: &AccountPublic,
        signature: &Signature,
    ) -> Result<VerifiedDeviceList, SignatureInvalid> {
        account.verify(&self.signed_bytes(), signature)?;
        Ok(VerifiedDeviceList(self))
    }

    /// Checks the rules that hold for every list, whether it was built or parsed.
    fn checked(self) -> Result<Self, DeviceListError> {
        if self.devices.len() > limits::DEVICES_PER_USER_MAX {
            return Err(DeviceListError::TooManyDevices { devices: self.devices.len() });
        }
        if !self.devices.windows(2).all(|pair| pair[0].device < pair[1].device) {
            return Err(DeviceListError::Order);
        }

        let is_first = self.prev_hash == FIRST_PREV_HASH;
        if self.seq == Seq(0) || is_first != (self.seq == Seq(1)) {
            return Err(DeviceListError::Start);
        }
        Ok(self)
    }

    fn signed_bytes(&self) -> Vec<u8> {
        self.write(Writer::default().lp(LABEL_DEVICES.as_bytes()))
    }

    fn write(&self, writer: Writer) -> Vec<u8> {
        // A list has at most DEVICES_PER_USER_MAX devices, so the count fits into 16 bits.
        let count = u16::try_from(self.devices.len()).unwrap_or(u16::MAX);
        let mut writer = writer.lp(self.user()).u64(self.seq.0).raw(&self.prev_hash.0).u16(count);

        for listed in &self.devices {
            writer = writer
                .u32(listed.device.0)
                .u8(listed.identity.kind().tag())
                .lp(listed.identity.as_bytes())
                .lp(listed.authentication.as_bytes())
                .u64(listed.added_at.0);
        }
        writer.raw(&self.appended).finish()
    }
}

/// A device list with a valid signature of the account key.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct VerifiedDeviceList(DeviceList);

impl VerifiedDeviceList {
    /// The content that the account key has signed.
    pub fn list(&self) -> &DeviceList {
        &self.0
    }

    /// Whether the list has the device `owner` with this identity key.
    pub fn lists(&self, owner: &Address, identity: &IdentityPublic) -> bool {
        let is_match =
            |listed: &ListedDevice| listed.device == owner.device() && listed.identity == *identity;
        self.0.user() == owner.user() && self.0.devices.iter().any(is_match)
    }

    /// Checks that this list is the pinned one or its direct successor.
    ///
    /// # Errors
    ///
    /// [`SuccessionError`] if this list belongs to another user, is older than the pinned list,
    /// forks from it, or skips lists. Always show the error to the user.
    pub fn check_successor_of(&self, pinned: &Self) -> Result<(), SuccessionError> {
        let old = &pinned.0;
        let new = &self.0;
        if old.user() != new.user() {
            return Err(SuccessionError::User);
        }

        let offered = new.seq;
        if offered < old.seq {
            return Err(SuccessionError::Rollback { pinned: old.seq, offered });
        }
        if offered == old.seq {
            return if old == new { Ok(()) } else { Err(SuccessionError::Fork { offered }) };
        }

        // The list is newer. Its hash link can be checked only if it directly follows the pinned
        // list.
        if offered.0 - old.seq.0 > 1 {
            return Err(SuccessionError::Gap { pinned: old.seq, offered });
        }
        if new.prev_hash == old.hash() { Ok(()) } else { Err(SuccessionError::Fork { offered }) }
    }
}
