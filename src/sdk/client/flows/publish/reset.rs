//! Resets the user's account key.
//!
//! The new key is stored beside the old key before any server sees it. The old key stays in use
//! until the servers have accepted a list that the new key has signed, so a reset that is refused
//! or interrupted loses nothing.

use std::{sync::Arc, time::Duration};

use oncekey_api::keys::KeyCounts;
use oncekey_http::CallError;
use oncekey_trust::protocol::{ListChange, PinnedDeviceList};
use oncekey_types::{TimestampMs, limits};
use oncekey_x3dh::keys::AccountKeyPair;

use super::{WriteError, own_list, status};
use crate::{
    flows::{Core, ListError, os_random},
    keystore::KeyStoreError,
};

/// A reset can take effect without its caller learning of it, for example if the reply is lost. For
/// this long afterwards, the next call counts as a retry and does not begin another reset.
const RETRY_WINDOW: Duration = Duration::from_secs(24 * 60 * 60);

/// Removes an earlier installation under this device's id, such as the one on the lost phone. The
/// servers refuse that if it must be able to object, or if the token lacks the scope for a reset.
pub(super) async fn free_device_id(core: &Core) -> Result<(), WriteError> {
    if !status::is_replaced(core).await? {
        return Ok(());
    }

    match own_list::remove_earlier_installation(core).await {
        Err(CallError::Refused { .. }) => Err(WriteError::Replaced),
        removed => Ok(removed?),
    }
}

/// Begins or continues a reset. Returns `None` if it is complete, and otherwise the end of the
/// waiting period in which the user's other devices can cancel it.
pub(super) async fn advance(core: &Core) -> Result<Option<TimestampMs>, WriteError> {
    // We need not trust this list. A reset keeps none of its devices, and only continues its
    // sequence number and hash chain.
    let shown = own_list::unchecked(core).await?;
    if !is_retry_of_finished_reset(core, shown.as_ref()).await? {
        // If a reset has already begun, the key store returns its key and ignores the new one.
        let next = AccountKeyPair::generate(&mut os_random());
        let next = core.run_on_store(move |store| store.begin_reset(next)).await?;

        let change = ListChange::AccountKeyReset(Box::new(core.listed()));
        let previous = predecessor(shown, own_list::pinned(core).await?, &next);
        let list = PinnedDeviceList::sign_next(core.address(), &next, previous.as_ref(), &change);
        // `sign_next` returns `None` if the servers already have the new list, because an earlier
        // call has uploaded it and lost the reply. Send that same list again.
        let list = list.map_err(ListError::from)?.or(previous).ok_or(WriteError::Contradicted)?;

        if let Some(valid_from) = own_list::send(core, &list).await? {
            return Ok(Some(valid_from));
        }
        finish(core, next, list).await?;
    }

    remove_unlisted_devices(core).await?;
    core.run_on_store(|store| store.forget_reset()).await?;
    Ok(None)
}

/// Removes the devices of the old account key from the servers. Those that the user still has
/// register again when they are paired.
async fn remove_unlisted_devices(core: &Core) -> Result<(), WriteError> {
    let Some(user) = status::unchecked_own_user(core).await? else { return Ok(()) };
    let Some(list) = own_list::pinned(core).await? else { return Ok(()) };
    for shown in &user.devices {
        if !list.has_on_wire(shown.device, &shown.identity_key) {
            own_list::remove_registration(core, shown.device).await?;
        }
    }
    Ok(())
}

/// Finishes a reset that the servers have accepted, but whose call ended before it could store
/// that. Otherwise the device would mistake its own new key for an attacker's.
pub(super) async fn finish_interrupted(core: &Core, counts: &KeyCounts) -> Result<(), WriteError> {
    let Some(next) = core.run_on_store(|store| store.next_account()).await? else {
        return Ok(());
    };

    let mut list = own_list::pinned(core).await?;
    if counts.device_list_seq != list.as_ref().map(PinnedDeviceList::seq) {
        list = own_list::unchecked(core).await?;
    }

    match list {
        Some(list) if list.account() == next.public() => Ok(finish(core, next, list).await?),
        Some(_) | None => Ok(()),
    }
}

async fn is_retry_of_finished_reset(
    core: &Core,
    shown: Option<&PinnedDeviceList>,
) -> Result<bool, KeyStoreError> {
    let Some(finished) = core.run_on_store(|store| store.last_reset()).await? else {
        return Ok(false);
    };
    let is_recent = (finished..finished.plus(RETRY_WINDOW)).contains(&core.now());
    let Some(account) = core.device.account() else { return Ok(false) };
    Ok(is_recent && shown.is_some_and(|list| list.account() == account.public()))
}

async fn finish(
    core: &Core,
    next: AccountKeyPair,
    list: PinnedDeviceList,
) -> Result<(), KeyStoreError> {
    let device = Arc::clone(&core.device);
    let epoch = core.transport.epoch().unwrap_or_default();
    let now = core.now();

    core.run_on_store(move |store| {
        store.finish_reset(&next, &list, epoch, now)?;
        device.set_account(next);
        Ok(())
    })
    .await
}

/// Chooses the list on which the first list of the `next` account key builds. Normally that is the
/// list that the servers have `shown`.
///
/// But a restored cluster may have lost lists whose `seq` this device has already told its
/// contacts. If the new list had a lower `seq`, the contacts would take it for a rollback. In that
/// case the new list builds on our `pinned` list, unless the gap is larger than the servers accept.
fn predecessor(
    shown: Option<PinnedDeviceList>,
    pinned: Option<PinnedDeviceList>,
    next: &AccountKeyPair,
) -> Option<PinnedDeviceList> {
    let position = |list: Option<&PinnedDeviceList>| list.map_or(0, |list| list.seq().0);
    let lost = position(pinned.as_ref()).saturating_sub(position(shown.as_ref()));
    let is_published = shown.as_ref().is_some_and(|list| list.account() == next.public());
    if !is_published && (1..=limits::LIST_JUMP_MAX).contains(&lost) { pinned } else { shown }
}
