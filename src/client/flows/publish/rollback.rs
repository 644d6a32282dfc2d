//! Repairs what the servers have lost in a rollback, in which all nodes were started on old copies of their disks.
//!
//! Unlike a restore from a backup, a rollback keeps the epoch and brings back one-time prekeys that were handed out.
//! No node can notice it, so devices do. They put back their user's device list, register again, which replaces all their
//! prekeys in one write, and report it.
//!
//! Servers gain nothing by faking a rollback: they get only new public keys and a list that they have seen before. The
//! device unpins nothing, keeps its secrets and sessions, and adds nobody to a list that it knows.

use oncekey_api::{Code, user::User};
use oncekey_types::{DeviceId, Epoch, key::IdentityKey};

use super::{StatusReport, WriteError};
use crate::{
    flows::{Client, ListError, calls::is_refused_with},
    protocol::{PinnedDeviceList, wire},
};

impl Client {
    /// Like [`registered`](Self::registered), but first repairs a rollback if the status shows one.
    pub(super) async fn check_and_repair(
        &self,
        known: Epoch,
    ) -> Result<Option<StatusReport>, WriteError> {
        let Some(shown) = self.registered(known).await? else { return Ok(None) };
        if shown.server.seq > self.run_on_store(|store| store.written()).await? {
            // A new registration would hide that this key store is an old copy.
            return Ok(Some(shown));
        }

        // The list comes first, because senders write to removed devices until it is back.
        let mut was_list_lost = false;
        if shown.has_older_list {
            was_list_lost = Box::pin(self.repair_device_list(&shown)).await?;
        }
        if !shown.is_cluster_rolled_back && !was_list_lost {
            return Ok(Some(shown));
        }
        self.report_rollback().await;
        Box::pin(self.replace_registration(shown.server.registration)).await?;
        self.registered(known).await
    }

    /// Looks for a rollback before a pending write is sent, whose sequence number would hide that earlier ones are lost.
    pub(super) async fn note_rollback_before_write(&self) -> Result<(), WriteError> {
        match self.status().await {
            Ok(shown) if shown.is_cluster_rolled_back => self.distrust_pool(&shown).await,
            // The write will run into the same error.
            Ok(_) | Err(_) => Ok(()),
        }
    }

    /// Records all keys in the pool as handed out. Every later status then shows the rollback until the keys are
    /// replaced, even if this process ends first.
    async fn distrust_pool(&self, shown: &StatusReport) -> Result<(), WriteError> {
        let Some(newest) = shown.server.pool.highest_accepted else { return Ok(()) };
        Ok(self.run_on_store(move |store| store.note_issued(newest)).await?)
    }

    /// Registers this device again if the servers have lost it, and returns whether it has. It stays unregistered if
    /// it or the servers know that it was removed.
    pub(super) async fn repair_registration(&self) -> Result<bool, WriteError> {
        let Some(registration) = self.state().await?.registration else { return Ok(false) };
        let pinned = self.pinned_list(self.user()).await?;
        let user = self.unchecked_own_user().await?;
        let shown = user.as_ref().map(|user| self.list_of(user)).transpose()?.flatten();
        let newest = match (&shown, &pinned) {
            (Some(shown), Some(pinned)) if is_older(shown, pinned) => Some(pinned),
            _ => shown.as_ref().or(pinned.as_ref()),
        };
        let is_listed =
            |list: &PinnedDeviceList| list.list().lists(self.address(), self.identity());
        if let Some(newest) = newest.filter(|list| !is_listed(list)) {
            // A newer list has removed this device. Record the removal, or a later rollback would make the pinned list
            // seem current again.
            if pinned.as_ref().is_some_and(|pinned| is_listed(pinned) && is_older(pinned, newest)) {
                self.run_on_store(move |store| store.note_removed(registration)).await?;
            }
            return Ok(false);
        }
        // A user who came back without a list would seem to contacts to have lost the account key.
        let list = pinned.filter(|_| user.is_none());
        let is_back = self.register_unless_removed(list.as_ref()).await?;
        if is_back {
            self.report_rollback().await;
        }
        Ok(is_back)
    }

    /// Uploads the pinned list again if the servers have an older one, and unregisters the removed devices that the
    /// rollback has brought back. Returns whether the servers have accepted the list.
    async fn repair_device_list(&self, status: &StatusReport) -> Result<bool, WriteError> {
        let Some(pinned) = self.pinned_list(self.user()).await? else { return Ok(false) };
        let Some(user) = self.unchecked_own_user().await? else { return Ok(false) };
        let shown = self.list_of(&user)?;
        if shown.as_ref().is_some_and(|shown| !is_older(shown, &pinned)) {
            return Ok(false);
        }
        let epoch = self.state().await?.epoch;
        let is_accepted = self.put_back_device_list(&pinned, epoch).await?;
        if !is_accepted {
            return Ok(false);
        }
        self.distrust_pool(status).await?;
        for device in &user.devices {
            let is_on = |list: &PinnedDeviceList| {
                identity_on(list, device.device).as_ref() == Some(&device.identity_key)
            };
            let was_removed = shown.as_ref().is_some_and(is_on) && !is_on(&pinned);
            if !was_removed || device.device == self.address().device() {
                continue;
            }
            match self.remove_registration(device.device, device.registration).await {
                // A newer list has that device again, or lacks this one.
                Err(error) if is_refused_with(&error, &[Code::RemovalNotAllowed]) => {}
                removed => removed?,
            }
        }
        Ok(true)
    }

    /// The own user's list on the servers, whichever account key has signed it.
    pub(super) async fn unchecked_own_list(&self) -> Result<Option<PinnedDeviceList>, WriteError> {
        let Some(user) = self.unchecked_own_user().await? else { return Ok(None) };
        Ok(self.list_of(&user)?)
    }

    fn list_of(&self, user: &User) -> Result<Option<PinnedDeviceList>, ListError> {
        let Some(list) = &user.device_list else { return Ok(None) };
        Ok(Some(PinnedDeviceList::from_wire(list, self.user())?))
    }
}

/// Lists of different account keys have no order: only the user can say which key is right.
fn is_older(list: &PinnedDeviceList, than: &PinnedDeviceList) -> bool {
    list.account() == than.account() && list.seq() < than.seq()
}

fn identity_on(list: &PinnedDeviceList, device: DeviceId) -> Option<IdentityKey> {
    let listed = list.devices().iter().find(|listed| listed.device == device)?;
    Some(wire::identity(&listed.identity))
}
