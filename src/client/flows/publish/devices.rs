//! Changes the own user's signed device list.
//!
//! A device with the account key accepts no list of another key for its own user until the user resolves the change,
//! and always continues from the pinned list. A cluster that was restored from a backup may show an older list; the
//! user's devices give it their newest one back.

use bytes::Bytes;
use oncekey_api::{Code, path, user::DeviceListPut};
use oncekey_types::{DeviceId, Epoch, RegistrationId, TimestampMs, limits};
use oncekey_x3dh::device_list::ListedDevice;

use super::WriteError;
use crate::{
    flows::{
        Client, ListError,
        calls::{is_refused_with, is_unregistered, json},
        client::os_random,
    },
    protocol::{
        DeviceListRefused, ListChange, Method, PairingCode, PairingSecret, PinnedDeviceList,
    },
    transport::CallError,
};

impl Client {
    /// The code that this device shows to another of the user's devices that has the account key; see
    /// [`PairingCode`].
    pub fn pairing_code(&self) -> PairingCode {
        // The secret is not stored, because only a messenger can receive the pairing proof that it would verify.
        PairingCode::new(&self.device, PairingSecret::generate(&mut os_random()), &mut os_random())
    }

    /// Adds the device that showed `code` to the user's signed list, replacing any device with the same id.
    /// Needs the account key. The call is idempotent.
    pub async fn add_paired(&self, code: &PairingCode) -> Result<PinnedDeviceList, WriteError> {
        if code.data().owner().user() != self.user().as_bytes() {
            return Err(WriteError::UserMismatch);
        }
        self.add_device(code.data().listed(self.now().to_seconds())).await
    }

    /// Adds a device to the user's signed list, replacing any device with the same id.
    /// Needs the account key. The call is idempotent.
    #[doc(hidden)]
    pub async fn add_device(&self, device: ListedDevice) -> Result<PinnedDeviceList, WriteError> {
        self.change_devices(&ListChange::Add(Box::new(device))).await
    }

    /// Revokes a device, such as a lost one: removes it from the user's signed list and then from the servers. Returns
    /// the list, if the user has one. The call is idempotent.
    ///
    /// Without the account key, the list stays as it is, and the servers decide: a listed device can remove
    /// one whose keys are not on the list, and one that is about to [reset the account key](Self::reset_account_key). If the user
    /// has no list, the oldest device can remove the others. Fails with [`WriteError::NoAccountKey`] if the
    /// device id stays on the list, even if the registration is removed and its reset is cancelled.
    ///
    /// Peers end their sessions with it, and start no new ones, when they next see the list. Anyone with
    /// the device keeps its messages and sessions. If it has the account key, it can add itself again; then
    /// only a new account key helps, and every peer is asked about it.
    pub async fn remove_device(
        &self,
        device: DeviceId,
    ) -> Result<Option<PinnedDeviceList>, WriteError> {
        let change = ListChange::Remove(device);
        if device == self.address().device() {
            let list = self.change_devices(&change).await?;
            // Another installation may have the device id. Only another listed device can remove that one.
            if let Err(replaced @ WriteError::Replaced) = self.own_registration().await {
                return Err(replaced);
            }
            self.remove().await?;
            return Ok(Some(list));
        }
        let has_objected = self.object_to(device).await;
        if has_objected {
            self.report_pending_reset(None).await?;
        }
        if !has_objected || self.device.account().is_some() {
            match self.change_devices(&change).await {
                Ok(list) => {
                    self.remove_unlisted(device, Some(&list)).await?;
                    return Ok(Some(list));
                }
                Err(WriteError::NoAccountKey) => {}
                Err(error) => return Err(error),
            }
        }
        let list = self.pinned_list(self.user()).await?;
        let is_listed = list.as_ref().is_some_and(|list| !change.is_done(list));
        if !has_objected {
            // If the device id is listed, remove the registration only if its keys differ from the listed ones. A
            // device with the listed keys must stay registered, even on servers that have no authentication and would
            // allow its removal.
            let removed = if is_listed {
                let user = self.read_own_user().await?;
                self.remove_unlisted(device, user.list()).await
            } else {
                self.remove_unlisted(device, None).await
            };
            match removed {
                Err(WriteError::Call(error))
                    if is_listed && is_refused_with(&error, &[Code::RemovalNotAllowed]) => {}
                removed => removed?,
            }
        }
        // Peers trust a listed device, whatever the servers have done with its registration.
        if is_listed {
            return Err(WriteError::NoAccountKey);
        }
        Ok(list)
    }

    /// Removes `device` if it is about to reset the account key, and returns whether that has succeeded. This device signs
    /// both requests, so it works without a token, and when a thief uses up the rate limit of the user's tokens.
    async fn object_to(&self, device: DeviceId) -> bool {
        match self.read_status().await.map(|status| status.account_key_reset) {
            Ok(Some(reset)) if reset.device == device => {
                self.remove_registration(device, reset.registration).await.is_ok()
            }
            Ok(_) | Err(_) => false,
        }
    }

    /// Whether the own user has a device with this id, on its list or on the servers.
    pub(crate) async fn has_device(&self, device: DeviceId) -> Result<bool, ListError> {
        Ok(self.read_own_user().await?.has(device))
    }

    /// Removes the registration of another `device` from the servers, unless it has the key that is on the `list`.
    ///
    /// A listed device may register at any moment. So the key and the registration are taken from the same answer.
    pub(crate) async fn remove_unlisted(
        &self,
        device: DeviceId,
        list: Option<&PinnedDeviceList>,
    ) -> Result<(), WriteError> {
        let Some(user) = self.unchecked_own_user().await? else { return Ok(()) };
        let Some(shown) = user.devices.iter().find(|shown| shown.device == device) else {
            return Ok(());
        };

        let is_listed = list.is_some_and(|list| list.has_on_wire(device, &shown.identity_key));
        if !is_listed {
            self.remove_registration(device, shown.registration).await?;
        }
        Ok(())
    }

    pub(super) async fn remove_registration(
        &self,
        device: DeviceId,
        registration: RegistrationId,
    ) -> Result<(), CallError> {
        let path = path::remove_other_device(self.user(), device, registration);
        let call = self.signed_call(Method::Delete, path, Bytes::new());
        match self.transport.call::<()>(&call).await {
            Err(error) if !is_unregistered(&error) => Err(error),
            Ok(_) | Err(_) => Ok(()),
        }
    }

    /// The own user's newest list, which the next one must follow.
    pub(crate) async fn own_device_list(&self) -> Result<Option<PinnedDeviceList>, ListError> {
        let user = self.user();
        match self.refresh_device_list(user).await {
            // The servers know no user before its first device registers, or after its last one is removed.
            Err(ListError::Call(error)) if is_unregistered(&error) => {
                Ok(self.pinned_list(user).await?)
            }
            // A cluster that was restored has lost the pinned one.
            Err(ListError::Refused(DeviceListRefused::Behind { .. }))
                if self.trust(user).await?.is_from_before(self.transport.epoch()) =>
            {
                Ok(self.pinned_list(user).await?)
            }
            result => result,
        }
    }

    /// Uploads the own user's pinned list again if the cluster was restored from a backup that is older than it.
    pub(super) async fn restore_device_list(&self, epoch: Epoch) -> Result<(), ListError> {
        let user = self.user();
        let Some(pinned) = self.pinned_list(user).await? else { return Ok(()) };
        if !self.trust(user).await?.is_from_before(Some(epoch)) {
            return Ok(());
        }
        match self.refresh_device_list(user).await {
            Err(ListError::Refused(DeviceListRefused::Behind { .. })) => {}
            // A refused list has already raised a trust event.
            Ok(_) | Err(ListError::Refused(_)) => return Ok(()),
            Err(error) => return Err(error),
        }
        self.put_back_device_list(&pinned, epoch).await.map(drop)
    }

    /// Gives the servers a list that they have lost, and returns whether they have accepted it.
    pub(super) async fn put_back_device_list(
        &self,
        list: &PinnedDeviceList,
        epoch: Epoch,
    ) -> Result<bool, ListError> {
        match self.put_device_list(list, epoch).await {
            // Another device has put the list already, or must do so: if the cluster has no list of the user, it takes
            // one only from the device that registered first.
            Err(ListError::Call(error))
                if is_out_of_date(&error) || is_refused_with(&error, &[Code::SignatureMissing]) =>
            {
                Ok(false)
            }
            // The servers are from before a reset of the account key, which the user must repeat.
            Err(ListError::Call(error)) if is_refused_with(&error, &[Code::AccountKeyMismatch]) => {
                Ok(false)
            }
            result => result.map(|valid_from| valid_from.is_none()),
        }
    }

    /// Sends the own list to the servers. Returns the time until which it must wait, if it has another account key.
    pub(super) async fn send_device_list(
        &self,
        list: &PinnedDeviceList,
    ) -> Result<Option<TimestampMs>, CallError> {
        // The user's first list needs the signature of a device.
        let call =
            self.signed_call(Method::Put, path::device_list(self.user()), json(&list.to_wire()));
        Ok(self.transport.call::<DeviceListPut>(&call).await?.reply.valid_from)
    }

    /// Sends the own list to the servers and pins it, unless it must wait until the returned time.
    async fn put_device_list(
        &self,
        list: &PinnedDeviceList,
        epoch: Epoch,
    ) -> Result<Option<TimestampMs>, ListError> {
        let valid_from = self.send_device_list(list).await?;
        if valid_from.is_none() {
            let user = self.user().clone();
            let list = list.clone();
            let now = self.now();
            self.run_on_store(move |store| store.pin_own_device_list(&user, &list, epoch, now))
                .await?;
        }
        Ok(valid_from)
    }

    /// Uploads the pinned list again if a restore of the cluster may have lost it.
    async fn ensure_on_servers(&self, pinned: &PinnedDeviceList) -> Result<(), WriteError> {
        let epoch = self.transport.epoch();
        if !self.trust(self.user()).await?.is_from_before(epoch) {
            return Ok(());
        }
        match self.put_device_list(pinned, epoch.unwrap_or_default()).await? {
            None => Ok(()),
            Some(_) => Err(WriteError::Contradicted),
        }
    }

    async fn change_devices(&self, change: &ListChange) -> Result<PinnedDeviceList, WriteError> {
        // A list of the old account key must not be pinned after a reset.
        let _writing = self.lock_writes().await?;
        for _ in 0..limits::RESYNCS_MAX {
            let current = match self.own_device_list().await? {
                Some(current) if change.is_done(&current) => {
                    self.ensure_on_servers(&current).await?;
                    return Ok(current);
                }
                current => current,
            };
            if self.device.account().is_none() {
                return Err(WriteError::NoAccountKey);
            }
            let next = match self.device.next_device_list(current.as_ref(), change) {
                // The user has accepted an account key that this device does not have.
                Err(DeviceListRefused::AccountChanged) => return Err(WriteError::NoAccountKey),
                next => next.map_err(ListError::from)?,
            };
            // There is no next list only if a device is to be removed and the user has no list.
            let next = next.ok_or(ListError::from(DeviceListRefused::Disappeared))?;
            let epoch = self.transport.epoch().unwrap_or_default();
            match self.put_device_list(&next, epoch).await {
                Ok(None) => return Ok(next),
                // The servers have another account key, and treat the list as a reset.
                Ok(Some(_)) => return Err(WriteError::NoAccountKey),
                Err(ListError::Call(error)) if is_out_of_date(&error) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Err(WriteError::OutOfDate { attempts: limits::RESYNCS_MAX })
    }
}

fn is_out_of_date(error: &CallError) -> bool {
    is_refused_with(error, &[Code::DeviceListOutOfOrder, Code::DeviceListBrokenChain])
}
