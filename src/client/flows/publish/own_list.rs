//! Reads and uploads the own user's signed device list.
//!
//! A device with the account key accepts no list of another key for its own user until the user resolves the change,
//! and always continues from the pinned list. A cluster that was restored from a backup may show an older list; the
//! user's devices give it their newest one back.

use bytes::Bytes;
use oncekey_api::{
    Code, path,
    user::{DeviceListPut, User},
};
use oncekey_http::{CallError, Method};
use oncekey_trust::protocol::{DeviceListRefused, PinnedDeviceList};
use oncekey_types::{DeviceId, Epoch, RegistrationId, Seq, TimestampMs};

use super::{WriteError, status};
use crate::{
    flows::{
        Core, Directory, ListError,
        calls::{is_refused_with, is_unregistered, json},
    },
    keystore::KeyStoreError,
};

pub(super) async fn pinned(core: &Core) -> Result<Option<PinnedDeviceList>, KeyStoreError> {
    Ok(Directory::new(core).trust(core.user()).await?.list().cloned())
}

pub(super) async fn pinned_seq(core: &Core) -> Result<Option<Seq>, ListError> {
    Ok(pinned(core).await?.as_ref().map(PinnedDeviceList::seq))
}

/// Pins a list that the servers have accepted from this device.
pub(super) async fn pin(
    core: &Core,
    list: PinnedDeviceList,
    epoch: Epoch,
) -> Result<(), KeyStoreError> {
    let user = core.user().clone();
    let now = core.now();
    core.run_on_store(move |store| store.pin_own_device_list(&user, &list, epoch, now)).await
}

/// The own user's newest list, which the next one must follow.
pub(crate) async fn newest(core: &Core) -> Result<Option<PinnedDeviceList>, ListError> {
    let user = core.user();
    match Directory::new(core).refresh(user).await {
        // The servers know no user before its first device registers, or after its last one is removed.
        Err(ListError::Call(error)) if is_unregistered(&error) => Ok(pinned(core).await?),
        // A cluster that was restored has lost the pinned one.
        Err(ListError::Refused(DeviceListRefused::Behind { .. }))
            if Directory::new(core).trust(user).await?.is_from_before(core.transport.epoch()) =>
        {
            Ok(pinned(core).await?)
        }
        refreshed => Ok(refreshed?.list().cloned()),
    }
}

/// The own user's list on the servers, whichever account key has signed it.
pub(super) async fn unchecked(core: &Core) -> Result<Option<PinnedDeviceList>, WriteError> {
    let Some(user) = status::unchecked_own_user(core).await? else { return Ok(None) };
    Ok(parse(core, &user)?)
}

pub(super) fn parse(core: &Core, user: &User) -> Result<Option<PinnedDeviceList>, ListError> {
    let Some(list) = &user.device_list else { return Ok(None) };
    Ok(Some(PinnedDeviceList::from_wire(list, core.user())?))
}

/// Uploads the own user's pinned list again if the cluster was restored from a backup that is older than it.
pub(super) async fn restore(core: &Core, epoch: Epoch) -> Result<(), ListError> {
    let user = core.user();
    let record = Directory::new(core).trust(user).await?;
    let Some(pinned) = record.list() else { return Ok(()) };
    if !record.is_from_before(Some(epoch)) {
        return Ok(());
    }
    match Directory::new(core).refresh(user).await {
        Err(ListError::Refused(DeviceListRefused::Behind { .. })) => {}
        // A refused list has already raised a trust event.
        Ok(_) | Err(ListError::Refused(_)) => return Ok(()),
        Err(error) => return Err(error),
    }
    put_back(core, pinned, epoch).await.map(drop)
}

/// Uploads the pinned list if the last lookup has shown none, and returns whether the servers have
/// accepted it. They drop a list when an operator removes the user's last device.
pub(crate) async fn put_back_if_dropped(core: &Core) -> Result<bool, ListError> {
    let record = Directory::new(core).trust(core.user()).await?;
    let is_dropped = record.has_no_devices() && record.failure().is_none();
    match record.list() {
        Some(list) if is_dropped && !record.is_undecided() => {
            put_back(core, list, core.transport.epoch().unwrap_or_default()).await
        }
        _ => Ok(false),
    }
}

/// Gives the servers a list that they have lost, and returns whether they have accepted it.
pub(super) async fn put_back(
    core: &Core,
    list: &PinnedDeviceList,
    epoch: Epoch,
) -> Result<bool, ListError> {
    match put(core, list, epoch).await {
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

/// Uploads the pinned list again if a restore of the cluster may have lost it.
pub(super) async fn ensure_on_servers(
    core: &Core,
    pinned: &PinnedDeviceList,
) -> Result<(), WriteError> {
    let epoch = core.transport.epoch();
    if !Directory::new(core).trust(core.user()).await?.is_from_before(epoch) {
        return Ok(());
    }
    match put(core, pinned, epoch.unwrap_or_default()).await? {
        None => Ok(()),
        Some(_) => Err(WriteError::Contradicted),
    }
}

/// Sends the own list to the servers and pins it, unless it must wait until the returned time.
pub(super) async fn put(
    core: &Core,
    list: &PinnedDeviceList,
    epoch: Epoch,
) -> Result<Option<TimestampMs>, ListError> {
    let valid_from = send(core, list).await?;
    if valid_from.is_none() {
        pin(core, list.clone(), epoch).await?;
    }
    Ok(valid_from)
}

/// Sends the own list to the servers. Returns the time until which it must wait, if it has another account key.
pub(super) async fn send(
    core: &Core,
    list: &PinnedDeviceList,
) -> Result<Option<TimestampMs>, CallError> {
    // The user's first list needs the signature of a device.
    let call = core.signed_call(Method::Put, path::device_list(core.user()), json(&list.to_wire()));
    Ok(core.transport.call::<DeviceListPut>(&call).await?.reply.valid_from)
}

/// Removes another device of the user from the servers.
pub(super) async fn remove_registration(
    core: &Core,
    device: DeviceId,
    registration: RegistrationId,
) -> Result<(), CallError> {
    let path = path::remove_other_device(core.user(), device, registration);
    let call = core.signed_call(Method::Delete, path, Bytes::new());
    match core.transport.call::<()>(&call).await {
        Err(error) if !is_unregistered(&error) => Err(error),
        Ok(_) | Err(_) => Ok(()),
    }
}

pub(super) fn is_out_of_date(error: &CallError) -> bool {
    is_refused_with(error, &[Code::DeviceListOutOfOrder, Code::DeviceListBrokenChain])
}
