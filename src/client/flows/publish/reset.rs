//! Resets the user's account key.
//!
//! The new key is stored beside the old one before any server sees it. The old one stays in use until the servers have
//! accepted a list of the new one, so a reset that is refused or interrupted loses nothing.

use std::{sync::Arc, time::Duration};

use oncekey_api::device::Status;
use oncekey_trust::protocol::{ListChange, PinnedDeviceList};
use oncekey_types::{TimestampMs, limits};
use oncekey_x3dh::keys::AccountKeyPair;

use super::{WriteError, own_list};
use crate::{
    flows::{Core, ListError, os_random},
    keystore::KeyStoreError,
};

/// For how long a call counts as the retry of one that has taken effect without returning.
const RETRY_WINDOW: Duration = Duration::from_secs(24 * 60 * 60);

/// Begins or continues a reset. Returns the time until which other devices may object, if any may.
pub(super) async fn advance(core: &Core) -> Result<Option<TimestampMs>, WriteError> {
    // If another account key has signed this list, only its sequence number and its hash are used.
    let shown = own_list::unchecked(core).await?;
    if !is_retry_of_finished_reset(core, shown.as_ref()).await? {
        let next = AccountKeyPair::generate(&mut os_random());
        let next = core.run_on_store(move |store| store.begin_reset(next)).await?;
        let change = ListChange::AccountKeyReset(Box::new(core.listed()));
        let previous = predecessor(shown, own_list::pinned(core).await?, &next);
        let list = PinnedDeviceList::sign_next(core.address(), &next, previous.as_ref(), &change);
        // There is nothing to change if an earlier call has put the list and its reply was lost.
        let list = list.map_err(ListError::from)?.or(previous).ok_or(WriteError::Contradicted)?;

        if let Some(valid_from) = own_list::send(core, &list).await? {
            return Ok(Some(valid_from));
        }
        finish(core, next, list).await?;
    }
    core.run_on_store(|store| store.forget_reset()).await?;
    Ok(None)
}

/// Finishes a reset that the servers have accepted, so that the device does not mistake its own new key for an
/// attacker's.
pub(super) async fn finish_interrupted(core: &Core, status: &Status) -> Result<(), WriteError> {
    let Some(next) = core.run_on_store(|store| store.next_account()).await? else {
        return Ok(());
    };
    let mut list = own_list::pinned(core).await?;
    if status.device_list_seq != list.as_ref().map(PinnedDeviceList::seq) {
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

/// The list that the first list of the `next` account key follows.
///
/// A restored cluster has lost lists that this device has named in its envelopes. If the new list had a lower position,
/// contacts would take it for a rollback. So it follows the pinned list, unless the servers would refuse to skip so far.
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
