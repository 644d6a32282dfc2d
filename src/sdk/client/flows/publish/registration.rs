//! Registers the device, and repairs what the servers have lost in a *rollback*, in which all nodes
//! were started on old copies of their disks.
//!
//! A restore from a backup announces itself with a new epoch. A rollback keeps the epoch, and
//! brings back one-time prekeys that were already handed out. No node can notice that, so the
//! devices have to. A device that does uploads its user's device list again, replaces all its
//! prekeys by registering again, and reports the rollback to the servers.
//!
//! Servers gain nothing by faking a rollback: they get only new public keys, and a list that they
//! have seen before. The device keeps its pinned keys, its secrets and its sessions, and adds no
//! device to its user's list.

use oncekey_api::{
    Code,
    device::{Pool, Registered, Status},
};
use oncekey_trust::protocol::PinnedDeviceList;
use oncekey_types::{Epoch, RegistrationId, limits};

use super::{
    WriteError, own_list, pools, report,
    status::{self, StatusReport},
    write::{Intent, Listing, Registration, Writer},
};
use crate::{
    flows::{
        Core, Directory, Flow,
        calls::{is_key_mismatch, is_refused_with, is_unregistered},
    },
    keystore::KeyStoreError,
    protocol::{DeviceState, issued_up_to},
};

/// Registers the device unless it is registered, and fills its pools.
pub(super) fn publish<'a>(
    writer: &'a Writer<'_>,
    one_time_prekeys: usize,
    listing: Listing,
) -> Flow<'a, Registered, WriteError> {
    Box::pin(async move {
        let target = one_time_prekeys.min(limits::POOL_MAX);
        let (mut registered, kem_count) =
            ensure(writer, target.min(limits::UPLOAD_MAX), listing).await?;

        pools::fill(writer, target, &mut registered.pool).await?;
        pools::fill_kem(writer, kem_count, target).await?;
        writer.core.drop_expired_secrets().await?;
        Ok(registered)
    })
}

/// Registers the device with `one_time_prekeys` keys, unless the servers already have it. Returns
/// the registration, and how many one-time KEM prekeys it has.
pub(super) async fn ensure(
    writer: &Writer<'_>,
    one_time_prekeys: usize,
    listing: Listing,
) -> Result<(Registered, u32), WriteError> {
    let core = writer.core;
    let before = core.state().await?;
    writer.resend_pending().await?;

    let known = core.state().await?.registration;
    match check_and_repair(writer, before.epoch).await {
        Ok(Some(shown)) => {
            let Status { registration, pool, .. } = shown.server;
            return Ok((Registered { registration, pool }, shown.kem_count()));
        }
        Ok(None) | Err(WriteError::Forgotten) => {}
        Err(error) => return Err(error),
    }

    // A registration must name the cluster's epoch, and a new device starts with the first one.
    // Adopt the current epoch now. Otherwise a cluster that was ever restored would refuse the
    // first attempt, and the device would generate and upload all its keys twice.
    if known.is_none()
        && let Some(epoch) = core.transport.epoch()
    {
        status::enter_epoch(core, epoch).await?;
    }

    let register = Registration { one_time_prekeys, known, follows: None, listing };
    let pool = writer.write_pool(Intent::Register(register)).await?;
    let registration = core.state().await?.registration.ok_or(KeyStoreError::Stale)?;
    Ok((Registered { registration, pool }, 0))
}

/// Whether the servers have a registration that belongs to this key store.
pub(super) async fn exists(core: &Core) -> Result<bool, WriteError> {
    if core.state().await?.registration.is_none() {
        return Ok(false);
    }

    let shown = match status::of_this_installation(core).await {
        Err(WriteError::Replaced) => return Ok(false),
        Err(WriteError::Call(error)) if is_unregistered(&error) || is_key_mismatch(&error) => {
            return Ok(false);
        }
        shown => shown?,
    };

    // If the servers have later writes, a copy of this key store is in use, for example on the
    // user's new phone. That copy must stay registered.
    let is_copy_in_use = shown.server.seq > core.run_on_store(|store| store.written()).await?;
    Ok(!is_copy_in_use)
}

/// Returns the device's status and its pool of KEM prekeys, or `None` if the device is not
/// registered. Registers the device again if the servers have lost it.
pub(super) async fn checked_status(
    writer: &Writer<'_>,
    before: &DeviceState,
) -> Result<Option<(Status, Option<Pool>)>, WriteError> {
    let core = writer.core;
    let mut shown = match check_and_repair(writer, before.epoch).await {
        Ok(None) => {
            let is_back = Box::pin(register_if_lost(writer)).await?;
            if !is_back {
                return Ok(None);
            }
            check_and_repair(writer, before.epoch).await?
        }
        Err(WriteError::Forgotten) => {
            publish(writer, core.pool_target(), Listing::AddToNewest).await?;
            status::if_registered(core, before.epoch).await?
        }
        registered => registered?,
    };

    // Compare again before concluding that secrets are missing. Another process may have erased
    // expired prekeys during the first comparison. A second one knows that they have expired, and
    // does not count them as missing.
    if shown.as_ref().is_some_and(|shown| shown.missing_secrets > 0) {
        shown = status::if_registered(core, before.epoch).await?;
    }
    let Some(shown) = shown else { return Ok(None) };

    // Every write, even that of another process, is stored in the key store before it is sent. So
    // if the servers know a later write, or a prekey whose secret we lack, this key store is an old
    // copy.
    let written = core.run_on_store(|store| store.written()).await?;
    let lacks_secrets = shown.missing_secrets > 0 && !shown.is_cluster_rolled_back;
    let is_old_copy = shown.server.seq > written || lacks_secrets;
    if is_old_copy {
        return Err(WriteError::KeyStoreRolledBack);
    }
    if shown.is_cluster_rolled_back {
        return Err(WriteError::Contradicted);
    }

    let issued = issued_up_to(&shown.server);
    core.run_on_store(move |store| store.note_issued(issued)).await?;
    if shown.server.account_key_reset.is_none() {
        Directory::new(core).report_pending_reset(None).await?;
    }
    Ok(Some((shown.server, shown.kem_pool)))
}

/// Like [`status::if_registered`], but first repairs a rollback if the status shows one.
async fn check_and_repair(
    writer: &Writer<'_>,
    known: Epoch,
) -> Result<Option<StatusReport>, WriteError> {
    let core = writer.core;
    let Some(shown) = status::if_registered(core, known).await? else { return Ok(None) };
    if shown.server.seq > core.run_on_store(|store| store.written()).await? {
        // This key store is an old copy. Repair nothing, because a new registration would hide that
        // from the caller.
        return Ok(Some(shown));
    }

    // Repair the device list before the prekeys. The servers' old list may contain removed devices,
    // to which senders can write until the newer list is back.
    let mut was_list_lost = false;
    if shown.has_older_list {
        was_list_lost = Box::pin(repair_device_list(core, &shown)).await?;
    }
    if !shown.is_cluster_rolled_back && !was_list_lost {
        return Ok(Some(shown));
    }

    report::rollback(core).await;
    Box::pin(replace(writer, shown.server.registration)).await?;
    status::if_registered(core, known).await
}

/// Registers in place of the device's `current` registration, which replaces its signed prekey and
/// empties its pools.
async fn replace(writer: &Writer<'_>, current: RegistrationId) -> Result<(), WriteError> {
    let known = writer.core.state().await?.registration;
    let register = Registration {
        one_time_prekeys: 0,
        known,
        follows: Some(current),
        listing: Listing::Unchanged,
    };
    writer.write(Intent::Register(register)).await.map(drop)
}

/// Checks for a rollback before a pending write is resent. Once the servers have accepted that
/// write, their sequence number is current again, and no longer shows that earlier writes were
/// lost.
pub(super) async fn note_rollback_before_write(core: &Core) -> Result<(), WriteError> {
    match status::compare(core).await {
        Ok(shown) if shown.is_cluster_rolled_back => mark_pool_as_issued(core, &shown).await,
        // An error can be ignored here, because the pending write will run into it, too.
        Ok(_) | Err(_) => Ok(()),
    }
}

/// Records all keys in the servers' pool as already handed out. A pool that offers such keys is a
/// sign of a rollback. So even if this process crashes now, the next maintenance detects the
/// rollback again, and replaces the keys.
async fn mark_pool_as_issued(core: &Core, shown: &StatusReport) -> Result<(), WriteError> {
    let Some(newest) = shown.server.pool.highest_accepted else { return Ok(()) };
    Ok(core.run_on_store(move |store| store.note_issued(newest)).await?)
}

/// Handles a device that the servers do not know. If they have lost it in a rollback, this
/// registers it again. If it was removed on purpose, according to either the device list or the
/// servers, it stays unregistered. Returns whether the device is registered afterwards.
async fn register_if_lost(writer: &Writer<'_>) -> Result<bool, WriteError> {
    let core = writer.core;
    let Some(registration) = core.state().await?.registration else { return Ok(false) };

    // Find the newest device list, which is the pinned list if the servers have lost it.
    let pinned = own_list::pinned(core).await?;
    let user = status::unchecked_own_user(core).await?;
    let shown = user.as_ref().map(|user| own_list::parse(core, user)).transpose()?.flatten();
    let newest = match (&shown, &pinned) {
        (Some(shown), Some(pinned)) if is_older(shown, pinned) => Some(pinned),
        _ => shown.as_ref().or(pinned.as_ref()),
    };

    let is_listed = |list: &PinnedDeviceList| list.list().lists(core.address(), core.identity());
    if let Some(newest) = newest.filter(|list| !is_listed(list)) {
        // The newest list lacks this device. If our pinned list still has it, store the removal.
        // Otherwise a later rollback could hide the newer list, and this device would register
        // again.
        if pinned.as_ref().is_some_and(|pinned| is_listed(pinned) && is_older(pinned, newest)) {
            core.run_on_store(move |store| store.note_removed(registration)).await?;
        }
        return Ok(false);
    }

    // If the servers have lost the whole user, include the pinned list. Nobody could write to a
    // user without a list.
    let list = pinned.filter(|_| user.is_none());
    let is_back = writer.register_unless_removed(list.as_ref()).await?;
    if is_back {
        report::rollback(core).await;
    }
    Ok(is_back)
}

/// Uploads the pinned list again if the servers have an older one, and unregisters the removed
/// devices that the rollback has brought back. Returns whether the servers have accepted the list.
async fn repair_device_list(core: &Core, status: &StatusReport) -> Result<bool, WriteError> {
    let Some(pinned) = own_list::pinned(core).await? else { return Ok(false) };
    let Some(user) = status::unchecked_own_user(core).await? else { return Ok(false) };
    let shown = own_list::parse(core, &user)?;
    if shown.as_ref().is_some_and(|shown| !is_older(shown, &pinned)) {
        return Ok(false);
    }

    let epoch = core.state().await?.epoch;
    let is_accepted = own_list::put_back(core, &pinned, epoch).await?;
    if !is_accepted {
        return Ok(false);
    }
    mark_pool_as_issued(core, status).await?;

    // Unregister the devices that are on the servers' old list, but not on the pinned list.
    for device in &user.devices {
        let is_on = |list: &PinnedDeviceList| list.has_on_wire(device.device, &device.identity_key);
        let was_removed = shown.as_ref().is_some_and(is_on) && !is_on(&pinned);
        if !was_removed || device.device == core.address().device() {
            continue;
        }
        match own_list::remove_registration(core, device.device, device.registration).await {
            // An even newer list has added that device again, or has removed our device.
            Err(error) if is_refused_with(&error, &[Code::RemovalNotAllowed]) => {}
            removed => removed?,
        }
    }
    Ok(true)
}

/// Whether `list` precedes `than`. Lists of different account keys have no order, because only the
/// user can say which key is right.
fn is_older(list: &PinnedDeviceList, than: &PinnedDeviceList) -> bool {
    list.account() == than.account() && list.seq() < than.seq()
}
