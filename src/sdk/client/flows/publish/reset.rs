//! Resets the user's account key.
//!
//! The new key is stored beside the old key before any server sees it. The old key stays in use
//! until the servers have accepted a list that the new key has signed, so a reset that is refused
//! or interrupted loses nothing.
//!
//! The old devices are removed first, unless the operator gives them time to object. So a stolen
//! one cannot remove this device while it is not listed yet.

use std::{sync::Arc, time::Duration};

use oncekey_api::keys::KeyCounts;
use oncekey_http::CallError;
use oncekey_trust::protocol::{ListChange, PinnedDeviceList, wire};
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

/// Removes all other installations, and returns the list that the servers had. They refuse that if
/// those devices must be able to object, or if the token lacks the scope for a reset. Such a
/// refusal is an error only for an installation that has this device's id.
pub(super) async fn remove_old_devices(
    core: &Core,
) -> Result<Option<PinnedDeviceList>, WriteError> {
    let Some(user) = status::unchecked_own_user(core).await? else { return Ok(None) };
    let list = own_list::parse(core, &user)?;

    // The servers check the scope only if they ask for tokens, and the account has a list. Once the
    // reset has taken effect, other devices may be newly paired.
    let is_checked = core.transport.has_tokens() && list.is_some();
    let may_remove_others = is_checked && !is_retry_of_finished_reset(core, list.as_ref()).await?;

    for shown in &user.devices {
        let has_own_id = shown.device == core.address().device();
        let is_this_device = has_own_id && shown.identity_key == wire::identity(core.identity());
        if is_this_device || !(has_own_id || may_remove_others) {
            continue;
        }
        match own_list::remove_with_token(core, shown.device).await {
            Err(CallError::Refused { .. }) if has_own_id => return Err(WriteError::Replaced),
            Err(CallError::Refused { .. }) => {}
            removed => removed?,
        }
    }
    Ok(list)
}

/// Begins or continues a reset. Returns `None` if it is complete, and otherwise the end of the
/// waiting period in which the user's other devices can cancel it.
///
/// The new list follows `old_list` if the servers have dropped that with the last old device.
pub(super) async fn advance(
    core: &Core,
    old_list: Option<PinnedDeviceList>,
) -> Result<Option<TimestampMs>, WriteError> {
    // The thief of the old key can still sign lists, but the servers limit their rate.
    for _ in 0..limits::WRITE_ATTEMPTS_MAX {
        // We need not trust this list. A reset continues its chain, and names its key and its
        // devices as gone.
        let shown = own_list::unchecked(core).await?.or(old_list.clone());
        if !is_retry_of_finished_reset(core, shown.as_ref()).await? {
            let (next, list) = sign_new_list(core, shown).await?;
            match own_list::send(core, &list).await {
                Ok(None) => finish(core, next, list).await?,
                Ok(valid_from) => return Ok(valid_from),
                Err(error) if own_list::is_out_of_date(&error) => continue,
                Err(error) => return Err(error.into()),
            }
        }

        remove_unlisted_devices(core).await?;
        core.run_on_store(|store| store.forget_reset()).await?;
        return Ok(None);
    }
    Err(WriteError::OutOfDate { attempts: limits::WRITE_ATTEMPTS_MAX })
}

/// Returns the new account key, and the list with which it follows the `shown` one.
async fn sign_new_list(
    core: &Core,
    shown: Option<PinnedDeviceList>,
) -> Result<(AccountKeyPair, PinnedDeviceList), WriteError> {
    // If a reset has already begun, the key store returns its key and ignores the new one.
    let next = AccountKeyPair::generate(&mut os_random());
    let next = core.run_on_store(move |store| store.begin_reset(next)).await?;

    let change = ListChange::AccountKeyReset(Box::new(core.listed()));
    let previous = predecessor(shown, own_list::pinned(core).await?, &next);
    let now = core.servers_time().to_seconds();
    let list = PinnedDeviceList::sign_next(core.address(), &next, previous.as_ref(), &change, now);

    // `sign_next` returns `None` if the servers already have the new list, because an earlier call
    // has uploaded it and lost the reply. Send that same list again.
    let list = list.map_err(ListError::from)?.or(previous).ok_or(WriteError::Contradicted)?;
    Ok((next, list))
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

/// Finishes a reset that the servers have accepted, but whose call has ended early. Otherwise the
/// device would mistake its own new key for an attacker's, and old devices could stay registered.
pub(super) async fn finish_interrupted(core: &Core, counts: &KeyCounts) -> Result<(), WriteError> {
    if let Some(next) = core.run_on_store(|store| store.next_account()).await? {
        let mut list = own_list::pinned(core).await?;
        if counts.device_list_seq != list.as_ref().map(PinnedDeviceList::seq) {
            list = own_list::unchecked(core).await?;
        }
        let Some(list) = list.filter(|list| list.account() == next.public()) else { return Ok(()) };
        finish(core, next, list).await?;
    }

    let Some(finished) = core.run_on_store(|store| store.last_reset()).await? else {
        return Ok(());
    };
    remove_unlisted_devices(core).await?;
    if core.now() >= finished.plus(RETRY_WINDOW) {
        core.run_on_store(|store| store.forget_reset()).await?;
    }
    Ok(())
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
