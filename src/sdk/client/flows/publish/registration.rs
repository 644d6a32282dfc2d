//! Registers the device, and repairs what the servers have lost in a *rollback*, in which all nodes
//! were started on old copies of their disks.
//!
//! A restore from a backup announces itself with a new epoch. A rollback keeps the epoch, and
//! brings back one-time prekeys that were already handed out. No node can notice that, so the
//! devices have to. A device that does uploads its user's device list again, replaces all its
//! prekeys, and reports the rollback to the servers.
//!
//! Servers gain nothing by faking a rollback: they get only new public keys, and a list that they
//! have seen before. The device keeps its pinned keys, its secrets and its sessions, and adds no
//! device to its user's list.

use oncekey_api::Code;
use oncekey_trust::protocol::PinnedDeviceList;
use oncekey_types::{Epoch, PreKeyKind, limits};

use super::{
    WriteError, own_list,
    pools::{self, Pools},
    report,
    status::{self, StatusReport},
    write::{Intent, Listing, Registration, Writer},
};
use crate::flows::{
    Core, Directory, Flow,
    calls::{is_key_mismatch, is_refused_with, is_unregistered},
};

/// Registers the device unless it is registered, and fills its pools.
pub(super) fn publish<'a>(
    writer: &'a Writer<'_>,
    one_time_prekeys: usize,
    listing: Listing,
) -> Flow<'a, Pools, WriteError> {
    Box::pin(async move {
        let target = one_time_prekeys.min(limits::POOL_MAX);
        let pools = ensure(writer, target.min(limits::UPLOAD_MAX), listing).await?;

        let pools = pools::fill(writer, pools, target).await?;
        writer.core.drop_expired_secrets().await?;
        Ok(pools)
    })
}

/// Registers the device with `one_time_prekeys` keys, unless the servers already have it. Returns
/// its pools.
pub(super) async fn ensure(
    writer: &Writer<'_>,
    one_time_prekeys: usize,
    listing: Listing,
) -> Result<Pools, WriteError> {
    let core = writer.core;
    let before = core.state().await?;
    writer.resend_pending().await?;

    let known = core.state().await?.registered;
    match check_and_repair(writer, before.epoch).await {
        Ok(Some(shown)) => return Ok(Pools::among(&shown.server.pools)),
        Ok(None) | Err(WriteError::Forgotten) => {}
        Err(error) => return Err(error),
    }

    // If this key store was restored, the servers may have the keys of another copy. Only a later
    // write replaces them all.
    let mut time = None;
    let is_restored = known.is_none() && before.highest_signed_prekey.0 > 0;
    if is_restored && let Ok((counts, _)) = status::count(core).await {
        time = Some(core.servers_time().max(counts.last_write.next()));
    }

    // A registration must name the cluster's epoch, and a new device starts with the first one.
    // Adopt the current epoch now. Otherwise a cluster that was ever restored would refuse the
    // first attempt, and the device would generate and upload all its keys twice.
    if known.is_none()
        && let Some(epoch) = core.transport.epoch()
    {
        status::enter_epoch(core, epoch).await?;
    }

    let register = Registration { one_time_prekeys, known, unless_removed: false, listing };
    match writer.write_at(Intent::Register(register), time).await {
        Ok(pools) => Ok(Pools::among(&pools)),
        Err(error) => Err(status::explain_error(core, error).await),
    }
}

/// Whether the servers have a registration that belongs to this key store.
pub(super) async fn exists(core: &Core) -> Result<bool, WriteError> {
    if core.state().await?.registered.is_none() {
        return Ok(false);
    }

    match status::of_this_installation(core).await {
        Ok(_) => Ok(true),
        // If the servers have later writes, a copy of this key store is in use, for example on the
        // user's new phone. That copy must stay registered.
        Err(WriteError::Replaced | WriteError::KeyStoreRolledBack) => Ok(false),
        Err(WriteError::Call(error)) if is_unregistered(&error) || is_key_mismatch(&error) => {
            Ok(false)
        }
        Err(error) => Err(error),
    }
}

/// Returns the device's status, or `None` if the device is not registered. Repairs what the servers
/// have lost, and registers the device again if necessary. `known` is the epoch that the device
/// knew before.
pub(super) async fn repaired_status(
    writer: &Writer<'_>,
    known: Epoch,
) -> Result<Option<StatusReport>, WriteError> {
    let core = writer.core;
    match check_and_repair(writer, known).await {
        Ok(None) => {
            let is_back = Box::pin(register_if_lost(writer)).await?;
            if is_back { check_and_repair(writer, known).await } else { Ok(None) }
        }
        Err(WriteError::Forgotten) => {
            publish(writer, core.pool_target(), Listing::AddToNewest).await?;
            status::if_registered(core, known).await
        }
        registered => registered,
    }
}

/// Fails unless the device can act on the status that the servers have `shown`, and stores what it
/// says.
pub(super) async fn accept(
    core: &Core,
    mut shown: StatusReport,
) -> Result<StatusReport, WriteError> {
    // Compare again before concluding that secrets are missing. Another process may have erased
    // expired prekeys during the first comparison. A second one knows that they have expired, and
    // does not count them as missing.
    if shown.missing_secrets > 0 {
        shown = status::of_this_installation(core).await?;
    }

    if shown.is_cluster_rolled_back {
        return Err(WriteError::Contradicted);
    }
    if shown.missing_secrets > 0 {
        return Err(WriteError::KeyStoreRolledBack);
    }

    let issued = shown.issued;
    core.run_on_store(move |store| store.note_issued(issued)).await?;
    if shown.server.account_key_reset.is_none() {
        Directory::new(core).report_pending_reset(None).await?;
    }
    Ok(shown)
}

/// Like [`status::if_registered`], but first repairs a rollback if the status shows one.
async fn check_and_repair(
    writer: &Writer<'_>,
    known: Epoch,
) -> Result<Option<StatusReport>, WriteError> {
    let core = writer.core;
    let Some(shown) = status::if_registered(core, known).await? else { return Ok(None) };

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
    Box::pin(replace(writer)).await?;
    status::if_registered(core, known).await
}

/// Replaces the device's signed prekey, and empties its pools.
async fn replace(writer: &Writer<'_>) -> Result<(), WriteError> {
    let register = Registration {
        one_time_prekeys: 0,
        known: writer.core.state().await?.registered,
        // The device may have been removed since it read its status.
        unless_removed: true,
        listing: Listing::Unchanged,
    };
    writer.write(Intent::Register(register)).await.map(drop)
}

/// Returns the device's status before a write that does not repair a rollback. Once the servers
/// have accepted that write, the time of their last write no longer shows that earlier writes were
/// lost. So a rollback is recorded here, for the next maintenance.
pub(super) async fn status_before_write(core: &Core) -> Result<StatusReport, WriteError> {
    let shown = status::of_this_installation(core).await?;
    if shown.is_cluster_rolled_back {
        mark_pool_as_issued(core, &shown).await?;
    }
    Ok(shown)
}

/// Records all keys in the servers' pool as already handed out. A pool that offers such keys is a
/// sign of a rollback. So even if this process crashes now, the next maintenance detects the
/// rollback again, and replaces the keys.
async fn mark_pool_as_issued(core: &Core, shown: &StatusReport) -> Result<(), WriteError> {
    let ids = shown.server.pool(PreKeyKind::X25519).ids.unwrap_or_default();
    let Some(newest) = ids.iter().map(|(_, last)| *last).max() else { return Ok(()) };
    Ok(core.run_on_store(move |store| store.note_issued(newest)).await?)
}

/// Handles a device that the servers do not know. If they have lost it in a rollback, this
/// registers it again. If it was removed on purpose, according to either the device list or the
/// servers, it stays unregistered. Returns whether the device is registered afterwards.
async fn register_if_lost(writer: &Writer<'_>) -> Result<bool, WriteError> {
    let core = writer.core;
    let Some(registered) = core.state().await?.registered else { return Ok(false) };

    // Find the newest device list, which is the pinned list if the servers have lost it.
    let pinned = own_list::pinned(core).await?;
    let user = status::unchecked_own_user(core).await?;
    let shown = user.as_ref().map(|user| own_list::parse(core, user)).transpose()?.flatten();
    let newest = match (&shown, &pinned) {
        (Some(shown), Some(pinned)) if is_older(shown, pinned) => Some(pinned),
        _ => shown.as_ref().or(pinned.as_ref()),
    };

    let is_listed = |list: &PinnedDeviceList| core.is_on(list);
    if let Some(newest) = newest.filter(|list| !is_listed(list)) {
        // The newest list lacks this device. If our pinned list still has it, store the removal.
        // Otherwise a later rollback could hide the newer list, and this device would register
        // again.
        if pinned.as_ref().is_some_and(|pinned| is_listed(pinned) && is_older(pinned, newest)) {
            core.run_on_store(move |store| store.note_removed(registered)).await?;
        }
        return Ok(false);
    }

    // If the servers have lost the whole user, include the pinned list. Nobody could write to a
    // user without a list.
    let register = Registration {
        one_time_prekeys: 0,
        known: Some(registered),
        unless_removed: true,
        listing: if user.is_none() { Listing::Pinned } else { Listing::Unchanged },
    };
    let error = match writer.write(Intent::Register(register)).await {
        Ok(_) => {
            report::rollback(core).await;
            return Ok(true);
        }
        Err(WriteError::Call(error)) => error,
        Err(error) => return Err(error),
    };

    match error.refusal().and_then(|problem| problem.extensions.last_write) {
        // If the servers remember a write that this key store never made, the key store is an old
        // copy. Report that instead of recording a removal, after which the device could register
        // again and nobody would notice the old copy.
        Some(last) if last > core.state().await?.written() => {
            return Err(WriteError::KeyStoreRolledBack);
        }
        Some(_) => {}
        None if is_refused_with(&error, &[Code::UserErased]) => {}
        None => return Err(status::explain_error(core, error.into()).await),
    }

    // The servers know that the device was removed, or that its user was erased.
    core.run_on_store(move |store| store.note_removed(registered)).await?;
    Ok(false)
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
        match own_list::remove_registration(core, device.device).await {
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
