//! Decides which devices an operator may import.
//!
//! A dry run tries each device on its own against the shard. What devices of one user would refuse
//! each other is found by a [`DryRunAccount`], which needs only their [`Footprint`]s.

use oncekey_types::{
    AnyDeviceId, TimestampMs,
    limits::{DEVICES_PER_USER_MAX, KEY_PACKAGES_PER_FETCH_MAX_BYTES},
};
use serde::{Deserialize, Serialize};

use super::{CommandError, Machine, used_keys::tag};
use crate::{
    codec::{DecodeError, value},
    command::{PublishKeys, PublishMode},
    digest::{self, PreKeyTag},
    outcome::{PublishPart, Refusal},
    record::account::{Account, Authentication, DeviceEntry},
    state::StateRead,
};

impl<S: StateRead> Machine<'_, S> {
    /// Refuses to import a device that the cluster has or has had. The checks compare ids and not
    /// keys, because a later export from the old system may have other keys for the same device.
    pub(super) fn check_import(
        &mut self,
        import: &PublishKeys,
        account: &Account,
    ) -> Result<(), CommandError> {
        if account.has(import.device) {
            return Err(Refusal::ImportOfExistingDevice.into());
        }
        if self.erased(&import.user)?.is_some() {
            return Err(Refusal::ImportOfErasedUser.into());
        }

        let former = self.former_devices(&import.user)?;
        let removed = self.tombstones(&import.user)?.of_device(import.device);
        if former.may_have(import.device) || removed > TimestampMs(0) {
            return Err(Refusal::ImportOfFormerDevice.into());
        }

        if import.signed.is_some() && !self.is_first_version() {
            self.check_import_of_signer(import, account)?;
        }
        Ok(())
    }

    /// An operator must not add a device to an account whose devices sign, or change its device
    /// list. So such an account can only be imported as a whole, before any of its devices writes.
    fn check_import_of_signer(
        &mut self,
        import: &PublishKeys,
        account: &Account,
    ) -> Result<(), CommandError> {
        if account.authentication != Some(Authentication::Signatures) {
            return Ok(());
        }

        let devices = self.oldest_first(&import.user, account)?;
        let has_written = devices.iter().any(|(_, record)| record.times.latest > TimestampMs(0));
        let list = self.stored_list(&import.user, account)?;
        if devices.is_empty() || has_written || list.as_ref() != import.device_list() {
            return Err(Refusal::AccountSigns.into());
        }
        Ok(())
    }
}

/// What an imported device takes in its user's account.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Footprint {
    device: AnyDeviceId,
    mode: PublishMode,
    signs: bool,
    list: Option<[u8; 32]>,
    /// The most bytes of KeyPackages that a fetch takes from the device.
    key_package_bytes: u64,
    one_time: Vec<PreKeyTag>,
    reusable: Vec<(PublishPart, PreKeyTag)>,
    /// The devices that the user has in the cluster.
    registered: Vec<RegisteredDevice>,
}

/// A device that takes room in its user's account.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct RegisteredDevice {
    device: AnyDeviceId,
    key_package_bytes: u64,
}

impl RegisteredDevice {
    pub(crate) fn of(entry: &DeviceEntry) -> Self {
        Self { device: entry.device, key_package_bytes: entry.key_package_bytes() }
    }
}

impl Footprint {
    /// The footprint of `import`, whose user has these devices `registered`.
    pub fn of(import: &PublishKeys, registered: Vec<RegisteredDevice>) -> Self {
        let signed = import.signed_prekey.iter().flat_map(digest::signed_prekey);
        let mut reusable = Vec::from_iter(signed.map(|tag| (PublishPart::SignedPreKey, tag)));
        let mut one_time = Vec::new();
        let mut suites = 0;
        let mut largest = 0;
        for (pool, upload) in import.pools.iter().enumerate() {
            one_time.reserve_exact(upload.one_time_prekeys.len());
            one_time.extend(upload.one_time_prekeys.iter().map(|key| tag(upload.kind, key)));
            if let Some(last_resort) = &upload.last_resort {
                let tag = tag(upload.kind, &last_resort.prekey);
                reusable.push((PublishPart::LastResort { pool }, tag));
            }

            let length = upload.prekeys().map(|key| key.key.0.len() as u64).max();
            if let Some(length) = length.filter(|_| upload.kind.is_key_package()) {
                suites += 1;
                largest = largest.max(length);
            }
        }

        Self {
            device: import.device,
            mode: import.mode,
            signs: import.signed.is_some(),
            list: import.device_list().map(|list| list.hash),
            key_package_bytes: suites * largest,
            one_time,
            reusable,
            registered,
        }
    }

    pub fn to_bytes(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        value::encode(self, &mut bytes);
        bytes
    }

    /// # Errors
    ///
    /// If another release has made the `bytes`.
    pub fn from_bytes(bytes: &[u8]) -> Result<Self, DecodeError> {
        value::decode(bytes)
    }

    fn has_reusable(&self, tag: PreKeyTag) -> bool {
        self.reusable.iter().any(|(_, other)| *other == tag)
    }
}

/// The devices of one user that a dry run has accepted so far. Each takes about 300 bytes, and
/// six for each of its one-time prekeys.
#[derive(Default, Debug)]
pub struct DryRunAccount(Vec<Footprint>);

impl DryRunAccount {
    /// Adds a device that the shard would import on its own. Returns whether it repeats an earlier
    /// one.
    ///
    /// # Errors
    ///
    /// The refusal that the device would get after the earlier ones.
    pub fn add(&mut self, new: Footprint) -> Result<bool, Refusal> {
        let Self(earlier) = self;
        match earlier.first() {
            Some(first) if !first.signs && new.signs => return Err(Refusal::AccountUsesTokens),
            Some(first) if first.signs && !new.signs => return Err(Refusal::AccountSigns),
            Some(_) | None => {}
        }

        if let Some(same) = earlier.iter().find(|other| other.device == new.device) {
            return if same.mode == new.mode {
                Ok(true)
            } else {
                Err(Refusal::ImportOfExistingDevice)
            };
        }
        if earlier.first().is_some_and(|first| first.list != new.list) {
            return Err(Refusal::AccountSigns);
        }

        self.check_room(&new)?;
        self.check_roles(&new)?;

        // There is one of these for each user of a file, so it keeps no spare memory.
        self.0.reserve_exact(1);
        self.0.push(Footprint { registered: Vec::new(), ..new });
        Ok(false)
    }

    fn check_room(&self, new: &Footprint) -> Result<(), Refusal> {
        let is_registered =
            |one: &Footprint| new.registered.iter().any(|other| other.device == one.device);
        let added = || self.0.iter().chain([new]).filter(|one| !is_registered(one));

        // The shard has found room for one device, if necessary by evicting another.
        if added().count() > 1 && new.registered.len() + added().count() > DEVICES_PER_USER_MAX {
            let limit = u32::try_from(DEVICES_PER_USER_MAX).unwrap_or(u32::MAX);
            return Err(Refusal::TooManyDevices { limit });
        }

        let registered = new.registered.iter().map(|one| one.key_package_bytes);
        let bytes = added().map(|one| one.key_package_bytes).chain(registered).sum();
        let limit = KEY_PACKAGES_PER_FETCH_MAX_BYTES as u64;
        if bytes > limit { Err(Refusal::KeyPackagesTooLarge { bytes, limit }) } else { Ok(()) }
    }

    /// Refuses a reusable key that was a one-time prekey when it first came.
    fn check_roles(&self, new: &Footprint) -> Result<(), Refusal> {
        for &(part, tag) in &new.reusable {
            let has_key =
                |other: &&Footprint| other.has_reusable(tag) || other.one_time.contains(&tag);
            if self.0.iter().find(has_key).is_some_and(|first| !first.has_reusable(tag)) {
                return Err(Refusal::OneTimePreKeyReused { part });
            }
        }
        Ok(())
    }
}
