//! Reads and uploads the signed device list of this device's own user.
//!
//! The *pinned* list is the newest one that this device has accepted. A device that has the account
//! key always builds the next list on the pinned list, and refuses lists that another key has
//! signed.
//!
//! A cluster that was restored from a backup has a new *epoch*, and may show an older list. The
//! user's devices then upload their pinned list again.

use bytes::Bytes;
use oncekey_api::{
    Code, path,
    user::{DeviceListPut, User},
};
use oncekey_http::{Call, CallError, Credentials, Method};
use oncekey_trust::protocol::{DeviceListRefused, PinnedDeviceList};
use oncekey_types::{DeviceId, Epoch, Seq, TimestampMs};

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

/// Looks this user up, and returns the newest device list, on which the next list must build.
pub(crate) async fn newest(core: &Core) -> Result<Option<PinnedDeviceList>, ListError> {
    let user = core.user();
    match Directory::new(core).refresh(user).await {
        // The servers know no user before its first device registers, or after its last one is
        // removed.
        Err(ListError::Call(error)) if is_unregistered(&error) => Ok(pinned(core).await?),
        // The cluster was restored from a backup and has lost the pinned list, which is still the
        // newest.
        Err(ListError::Refused(DeviceListRefused::Behind { .. }))
            if Directory::new(core).trust(user).await?.predates_restore(core.transport.epoch()) =>
        {
            Ok(pinned(core).await?)
        }
        refreshed => Ok(refreshed?.list().cloned()),
    }
}

/// Returns this user's list as the servers show it, whichever account key has signed it. It is
/// neither compared with the pinned list nor pinned.
pub(super) async fn unchecked(core: &Core) -> Result<Option<PinnedDeviceList>, WriteError> {
    let Some(user) = status::unchecked_own_user(core).await? else { return Ok(None) };
    Ok(parse(core, &user)?)
}

pub(super) fn parse(core: &Core, user: &User) -> Result<Option<PinnedDeviceList>, ListError> {
    let Some(list) = &user.device_list else { return Ok(None) };
    Ok(Some(PinnedDeviceList::from_wire(list, core.user())?))
}

/// Uploads the pinned list again if the cluster was restored from a backup that predates that list.
pub(super) async fn restore(core: &Core, epoch: Epoch) -> Result<(), ListError> {
    let user = core.user();
    let record = Directory::new(core).trust(user).await?;
    let Some(pinned) = record.list() else { return Ok(()) };
    if !record.predates_restore(Some(epoch)) {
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

/// Uploads the pinned list if the last lookup has shown no list, and returns whether the servers
/// have accepted it. The servers delete a user's list when an operator removes that user's last
/// device.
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
        // Leave the upload to another device. Either that device has already uploaded the list, or
        // only it is allowed to: if the cluster has no list for a user, it accepts one only from
        // the device that registered first.
        Err(ListError::Call(error))
            if is_out_of_date(&error)
                || is_refused_with(&error, &[Code::RequestSignatureMissing]) =>
        {
            Ok(false)
        }
        // The servers' state predates a reset of the account key. The user must repeat that reset.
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
    if !Directory::new(core).trust(core.user()).await?.predates_restore(epoch) {
        return Ok(());
    }

    match put(core, pinned, epoch.unwrap_or_default()).await? {
        None => Ok(()),
        Some(_) => Err(WriteError::Contradicted),
    }
}

/// Uploads a list, pins it, and returns `None`.
///
/// If the servers have a different account key, they may treat the list as a reset of that key,
/// which takes effect only after a waiting period. The list is then not pinned, and the end of that
/// period is returned.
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

/// Uploads a list without pinning it. If the list resets the account key and other devices may
/// still object, returns the time from which the servers will accept it.
pub(super) async fn send(
    core: &Core,
    list: &PinnedDeviceList,
) -> Result<Option<TimestampMs>, CallError> {
    // Sign the request, because a token alone is not enough to upload a user's first list.
    let call = core.signed_call(Method::Put, path::device_list(core.user()), json(&list.to_wire()));
    Ok(core.transport.call::<DeviceListPut>(&call).await?.reply.valid_from)
}

/// Removes another device of the user from the servers.
pub(super) async fn remove_registration(core: &Core, device: DeviceId) -> Result<(), CallError> {
    let remove = |time| {
        let path = path::remove_device(core.user(), device, time);
        core.signed_call(Method::Delete, path, Bytes::new())
    };

    // The removal is stale if the device has registered a moment ago, or with a clock that is ahead
    // of ours.
    let corrected = [Code::ClockSkew, Code::StaleWrite];
    match call_with_time(core, core.servers_time(), &corrected, remove).await {
        Err(error) if !is_unregistered(&error) => Err(error),
        Ok(_) | Err(_) => Ok(()),
    }
}

/// Removes a device before a reset of the account key. This device has no right to do so yet, so
/// the request has only the token.
pub(super) async fn remove_with_token(core: &Core, device: DeviceId) -> Result<(), CallError> {
    let remove = |time| {
        let path = path::remove_device(core.user(), device, time);
        Call::new(Method::Delete, path, Bytes::new(), Credentials::Token)
    };
    let corrected = [Code::ClockSkew, Code::StaleWrite];
    call_with_time(core, core.servers_time(), &corrected, remove).await.map(drop)
}

/// Sends the `call` for a write at this `time`. If the servers refuse it with one of the codes in
/// `corrected`, sends it once more with the time that they name, unless an attempt may have been
/// applied. Returns the time of the write.
pub(super) async fn call_with_time(
    core: &Core,
    time: TimestampMs,
    corrected: &[Code],
    call: impl Fn(TimestampMs) -> Call,
) -> Result<TimestampMs, CallError> {
    let Err(error) = core.transport.call::<()>(&call(time)).await else { return Ok(time) };

    let problem = error.refusal().filter(|problem| corrected.contains(&problem.code));
    let problem = problem.filter(|_| !error.attempts().may_be_applied());
    let Some(time) = problem.and_then(|problem| problem.extensions.time) else { return Err(error) };
    core.transport.call::<()>(&call(time)).await?;
    Ok(time)
}

pub(super) fn is_out_of_date(error: &CallError) -> bool {
    is_refused_with(error, &[Code::DeviceListOutOfOrder, Code::DeviceListBrokenChain])
}
