//! Resets the user's account key.
//!
//! The new key is stored beside the old one before any server sees it. The old one stays in use until the servers have
//! accepted a list of the new one, so a reset that is refused or interrupted loses nothing.

use std::{sync::Arc, time::Duration};

use oncekey_api::device::Status;
use oncekey_types::{TimestampMs, limits};
use oncekey_x3dh::keys::AccountKeyPair;

use super::{WriteError, write::Listing};
use crate::{
    flows::{Client, ListError, client::os_random},
    keystore::KeyStoreError,
    protocol::{ListChange, PinnedDeviceList},
};

/// For how long a call counts as the retry of one that has taken effect without returning.
const RETRY_WINDOW: Duration = Duration::from_secs(24 * 60 * 60);

impl Client {
    /// Gives the user a new account key in place of one that is lost or has leaked, with this device as the only one on
    /// the list, and erases the old key if it is here. It first [publishes](Self::publish) the device. The account system
    /// must have approved the reset with the scope of the token. Every peer is asked whether to trust the new key.
    ///
    /// While other devices of the user are registered, they may object by [removing](Self::remove_device) this one. Then
    /// this returns the time until which they may; call it again at that time. Call it again after an error, too. These
    /// calls continue the same reset. Once it has returned `None`, the next call begins another.
    pub async fn reset_account_key(
        &self,
        one_time_prekeys: usize,
    ) -> Result<Option<TimestampMs>, WriteError> {
        let _writing = self.lock_writes().await?;
        self.publish_as(one_time_prekeys, Listing::Unchanged).await?;
        // If another account key has signed this list, only its sequence number and its hash are used.
        let shown = self.unchecked_own_list().await?;
        if !self.is_retry_of_finished_reset(shown.as_ref()).await? {
            let next = AccountKeyPair::generate(&mut os_random());
            let next = self.run_on_store(move |store| store.begin_reset(next)).await?;
            let change = ListChange::AccountKeyReset(Box::new(self.listed()));
            let previous = predecessor(shown, self.pinned_list(self.user()).await?, &next);
            let list = self.device.next_device_list_of(&next, previous.as_ref(), &change);
            // There is nothing to change if an earlier call has put the list and its reply was lost.
            let list =
                list.map_err(ListError::from)?.or(previous).ok_or(WriteError::Contradicted)?;
            if let Some(valid_from) = self.send_device_list(&list).await? {
                return Ok(Some(valid_from));
            }
            self.finish_reset(next, list).await?;
        }
        self.run_on_store(|store| store.forget_reset()).await?;
        Ok(None)
    }

    /// Finishes a reset that the servers have accepted, so that the device does not mistake its own new key for an
    /// attacker's.
    pub(super) async fn finish_interrupted_reset(&self, status: &Status) -> Result<(), WriteError> {
        let Some(next) = self.run_on_store(|store| store.next_account()).await? else {
            return Ok(());
        };
        let mut list = self.pinned_list(self.user()).await?;
        if status.device_list_seq != list.as_ref().map(PinnedDeviceList::seq) {
            list = self.unchecked_own_list().await?;
        }
        match list {
            Some(list) if list.account() == next.public() => {
                Ok(self.finish_reset(next, list).await?)
            }
            Some(_) | None => Ok(()),
        }
    }

    async fn is_retry_of_finished_reset(
        &self,
        shown: Option<&PinnedDeviceList>,
    ) -> Result<bool, KeyStoreError> {
        let Some(finished) = self.run_on_store(|store| store.last_reset()).await? else {
            return Ok(false);
        };
        let is_recent = (finished..finished.plus(RETRY_WINDOW)).contains(&self.now());
        let Some(account) = self.device.account() else { return Ok(false) };
        Ok(is_recent && shown.is_some_and(|list| list.account() == account.public()))
    }

    async fn finish_reset(
        &self,
        next: AccountKeyPair,
        list: PinnedDeviceList,
    ) -> Result<(), KeyStoreError> {
        let device = Arc::clone(&self.device);
        let epoch = self.transport.epoch().unwrap_or_default();
        let now = self.now();
        self.run_on_store(move |store| {
            store.finish_reset(&next, &list, epoch, now)?;
            device.set_account(next);
            Ok(())
        })
        .await
    }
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
