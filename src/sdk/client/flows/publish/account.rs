//! Changes the account of this device's user: its devices, its account key and its access key.
//!
//! A device is *listed* if it is on the device list that the account key has signed, which makes
//! peers trust it. It is *registered* if the servers have its keys. Revoking a device undoes both.
//!
//! The operator can make a reset of the account key wait for a while, during which any other device
//! of the user can *object* by removing the registration of the device that asked for it.

use std::{collections::BTreeMap, sync::Arc};

use oncekey_api::{Code, path};
use oncekey_http::{CallError, Method};
use oncekey_trust::protocol::{DeviceListRefused, ListChange, PinnedDeviceList};
use oncekey_types::{AccessKey, DeviceId, HashedAccessKey, TimestampMs, limits};
use oncekey_x3dh::keys::AccountKeyPair;

use super::{
    Publisher, WriteError,
    own_list::{self, is_out_of_date},
    registration, reset, status,
    write::Listing,
};
use crate::{
    flows::{
        Directory, ListError,
        calls::{is_refused_with, json},
        os_random,
    },
    keystore::KeyStoreError,
    protocol::PairingCode,
};

impl Publisher {
    /// Gives the first device of a user an account key, unless it has one.
    pub(crate) async fn create_account_key(&self) -> Result<(), KeyStoreError> {
        let device = Arc::clone(&self.core.device);
        self.core
            .run_on_store(move |store| {
                device.set_account(store.add_account(AccountKeyPair::generate(&mut os_random()))?);
                Ok(())
            })
            .await
    }

    pub(crate) async fn reset_account_key(
        &self,
        one_time_prekeys: usize,
    ) -> Result<Option<TimestampMs>, WriteError> {
        let writer = self.writer().await?;
        let old_list = reset::remove_old_devices(&self.core).await?;
        registration::publish(&writer, one_time_prekeys, Listing::Unchanged).await?;
        reset::advance(&self.core, old_list).await
    }

    pub(crate) async fn add_paired(
        &self,
        code: &PairingCode,
    ) -> Result<PinnedDeviceList, WriteError> {
        if code.data().owner().user() != self.core.user().as_bytes() {
            return Err(WriteError::UserMismatch);
        }

        let device = code.data().listed(self.core.now().to_seconds());
        self.change_devices(&ListChange::Add(Box::new(device))).await
    }

    /// Revokes `device`: takes it off the signed list, and then removes its registration from the
    /// servers. Returns the resulting list, if the user has one.
    pub(crate) async fn remove_device(
        &self,
        device: DeviceId,
    ) -> Result<Option<PinnedDeviceList>, WriteError> {
        let core = &self.core;
        let change = ListChange::Remove(device);

        // This device removes itself.
        if device == core.address().device() {
            let list = self.change_devices(&change).await?;
            // If another installation has taken over our device id, the registration is not ours to
            // remove. Only another listed device can remove it.
            if let Ok(true) = status::is_replaced(core).await {
                return Err(WriteError::Replaced);
            }
            self.remove().await?;
            return Ok(Some(list));
        }

        // If the device is about to reset the account key, cancel that first. Objecting needs no
        // account key.
        let has_objected = self.object_to(device).await?;
        if has_objected && core.device.account().is_none() {
            return Ok(own_list::pinned(core).await?);
        }

        // Take the device off the list. Without the account key that fails, but the servers may
        // still let us remove the registration below.
        let changed = self.change_devices(&change).await;
        let list = own_list::pinned(core).await?;
        let is_listed = list.as_ref().is_some_and(|list| !change.is_done(list));
        match changed {
            Ok(_) | Err(WriteError::NoAccountKey) if has_objected => return Ok(list),
            // The objection has removed the registration, and the device is not listed, so nothing
            // is left to do.
            Err(_) if has_objected && !is_listed => return Ok(list),
            Ok(_) | Err(WriteError::NoAccountKey) => {}
            Err(error) => return Err(error),
        }

        match self.remove_unlisted(device, list.as_ref()).await {
            Err(WriteError::Call(error))
                if is_listed && is_refused_with(&error, &[Code::RemovalNotAllowed]) => {}
            removed => removed?,
        }

        // If the device is still listed, peers trust it even though its registration may be gone.
        // So report that it is not revoked.
        if is_listed {
            return Err(WriteError::NoAccountKey);
        }
        Ok(list)
    }

    /// Objects to a reset of the account key by removing the registration of `device`. Returns true
    /// if that device was about to reset the key and is now removed.
    ///
    /// This device signs both requests. So the objection works without a token, and even while a
    /// thief uses up the rate limit of the user's tokens.
    async fn object_to(&self, device: DeviceId) -> Result<bool, KeyStoreError> {
        let counted = status::count(&self.core).await.ok();
        let pending = counted.and_then(|(counts, _)| counts.account_key_reset);
        if pending.is_none_or(|reset| reset.device != device) {
            return Ok(false);
        }

        let is_removed = own_list::remove_registration(&self.core, device).await.is_ok();
        if is_removed {
            Directory::new(&self.core).report_pending_reset(None).await?;
        }
        Ok(is_removed)
    }

    /// Removes the registration of another `device` from the servers, unless the registered
    /// identity key is the one on `list`.
    ///
    /// The listed installation may register at any moment, but the servers let no device remove a
    /// listed one.
    pub(crate) async fn remove_unlisted(
        &self,
        device: DeviceId,
        list: Option<&PinnedDeviceList>,
    ) -> Result<(), WriteError> {
        // Whichever installation has an id that is not on the list is unlisted.
        if list.is_some_and(|list| ListChange::Remove(device).is_done(list)) {
            return Ok(own_list::remove_registration(&self.core, device).await?);
        }

        let Some(user) = status::unchecked_own_user(&self.core).await? else { return Ok(()) };
        let Some(shown) = user.devices.iter().find(|shown| shown.device == device) else {
            return Ok(());
        };

        let is_listed = list.is_some_and(|list| list.has_on_wire(device, &shown.identity_key));
        if !is_listed {
            own_list::remove_registration(&self.core, device).await?;
        }
        Ok(())
    }

    /// Signs and uploads the next device list, unless the newest list already has the change. If
    /// another device uploads a list first, it tries again on top of that list.
    pub(crate) async fn change_devices(
        &self,
        change: &ListChange,
    ) -> Result<PinnedDeviceList, WriteError> {
        let core = &self.core;

        // Hold the write lock, so that no reset runs concurrently. Otherwise a list of the old
        // account key could be pinned after the reset.
        let _writer = self.writer().await?;

        for _ in 0..limits::WRITE_ATTEMPTS_MAX {
            let current = match own_list::newest(core).await? {
                Some(current) if change.is_done(&current) => {
                    own_list::ensure_on_servers(core, &current).await?;
                    return Ok(current);
                }
                current => current,
            };
            if core.device.account().is_none() {
                return Err(WriteError::NoAccountKey);
            }

            let next =
                match core.device.next_device_list(current.as_ref(), change, core.servers_time()) {
                    // The user has accepted an account key that this device does not have.
                    Err(DeviceListRefused::AccountChanged) => return Err(WriteError::NoAccountKey),
                    next => next.map_err(ListError::from)?,
                };
            // There is no next list only if a device is to be removed and the user has no list.
            let next = next.ok_or(ListError::from(DeviceListRefused::Disappeared))?;

            let epoch = core.transport.epoch().unwrap_or_default();
            match own_list::put(core, &next, epoch).await {
                Ok(None) => return Ok(next),
                // The servers have another account key, and treat the list as a reset.
                Ok(Some(_)) => return Err(WriteError::NoAccountKey),
                Err(ListError::Call(error)) if is_out_of_date(&error) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Err(WriteError::OutOfDate { attempts: limits::WRITE_ATTEMPTS_MAX })
    }

    /// Whether this device's user has a device with this id, either listed or registered.
    pub(crate) async fn has_device(&self, device: DeviceId) -> Result<bool, ListError> {
        let lists = |list: PinnedDeviceList| !ListChange::Remove(device).is_done(&list);
        if own_list::pinned(&self.core).await?.is_some_and(lists) {
            return Ok(true);
        }

        let user = status::get_own_user(&self.core).await?;
        let is_listed = own_list::parse(&self.core, &user)?.is_some_and(lists);
        Ok(is_listed || user.devices.iter().any(|shown| shown.device == device))
    }

    /// When each of this user's devices last uploaded keys, according to the servers.
    pub(crate) async fn last_active(&self) -> Result<BTreeMap<DeviceId, TimestampMs>, CallError> {
        let devices = status::get_own_user(&self.core).await?.devices;
        Ok(devices
            .iter()
            .map(|shown| (shown.device, TimestampMs(shown.last_active.0.saturating_mul(1000))))
            .collect())
    }

    /// Returns the hash and the time of the access key that the servers have. Fails if another
    /// installation is registered under this device id.
    pub(crate) async fn access_key_on_servers(
        &self,
    ) -> Result<Option<HashedAccessKey>, WriteError> {
        let counts = match status::count(&self.core).await {
            Ok((counts, _)) => counts,
            Err(error) => return Err(status::explain_error(&self.core, error).await),
        };
        status::check_not_replaced(&self.core, &counts)?;
        Ok(counts.access_key)
    }

    /// Makes `key` the user's access key, in place of the one that the servers have `shown`. They
    /// get only its hash. Returns the time of the write.
    ///
    /// The servers refuse it with `stale_write` if another device has set a later key meanwhile.
    pub(crate) async fn put_access_key(
        &self,
        key: &AccessKey,
        shown: Option<HashedAccessKey>,
    ) -> Result<TimestampMs, WriteError> {
        let core = &self.core;
        let after_shown = shown.map_or(TimestampMs(0), |shown| shown.time.next());
        let time = core.state().await?.next_time(core.servers_time()).max(after_shown);

        let put = |time| {
            let body = json(&HashedAccessKey { time, hash: key.hash_for(core.user()) });
            let path = path::access_key(core.user(), core.address().device());
            core.signed_call(Method::Put, path, body)
        };
        match own_list::call_with_time(core, time, &[Code::ClockSkew], put).await {
            Ok(time) => Ok(time),
            Err(error) => Err(status::explain_error(core, error.into()).await),
        }
    }
}
