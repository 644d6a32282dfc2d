//! Keeps the device's keys on the servers, and does what is due.

use std::time::Duration;

use oncekey_types::limits;

use super::{Messenger, lookups::Wait};
use crate::{
    flows::{ListError, WriteError},
    messenger::Error,
    protocol::{DeviceListRefused, Reason},
    transport::Transport,
};

impl<T: Transport> Messenger<T> {
    /// Does all that is due, and returns the time after which to call it again: at most an hour. Call it also at every
    /// start, best after the waiting envelopes are received. Then read the inbox and empty the outbox.
    ///
    /// It registers the device, refills and rotates its prekeys, and erases old secrets. It checks each contact once a
    /// day and an unverified one each time, reads envelopes that were held, and sends again what has no receipt. The first device of a user creates the
    /// account key.
    ///
    /// # Errors
    ///
    /// * [`Error::NotPaired`] if the user has other devices: show the [`pairing_code`](Self::pairing_code).
    /// * [`Error::RestoredCopy`]: call [`recover`](Self::recover).
    /// * [`Error::WrongDate`]: ask the user to set the device's clock.
    /// * [`Error::Token`]: log the user in again.
    /// * [`Error::Servers`]: call it again in a minute. Conversations go on meanwhile.
    pub async fn sync(&self) -> Result<Duration, Error> {
        let published = Box::pin(self.publish()).await;
        self.transaction(|step| step.clean_up()).await?;
        let wait = match published {
            Ok(_) => Wait::UntilDeadline,
            Err(error @ (Error::Store(_) | Error::NotPaired)) => return Err(error),
            // What is wrong with this device's keys must not keep it from noticing what is wrong with those of its contacts.
            Err(_) => Wait::Briefly,
        };
        let users = self.transaction(|step| step.users_to_refresh()).await?;
        self.refresh_all(&users, wait).await?;
        let maintain_after = published?;
        self.deliver_due().await?;
        let next_sync = self.transaction(move |step| step.next_sync(&users)).await?;
        Ok(next_sync.min(maintain_after.max(Duration::from_secs(1))))
    }

    /// Makes a folder usable again that is an old copy: discards its prekeys and sessions, and publishes new keys.
    /// Senders are asked again for what can no longer be read.
    pub async fn recover(&self) -> Result<(), Error> {
        self.client.discard_prekeys().await?;
        self.publish().await.map(drop)
    }

    /// Publishes if the device has never been in a state to send.
    pub(super) async fn ensure_published(&self) -> Result<(), Error> {
        let is_listed = self.transaction(|step| step.is_listed()).await?;
        if !is_listed || self.client.state().await?.registration.is_none() {
            Box::pin(self.publish()).await?;
        }
        Ok(())
    }

    /// Fails until this device has the proof of its pairing. Before that, it can tell its user's other devices nothing.
    pub(super) async fn ensure_paired(&self) -> Result<(), Error> {
        self.ensure_published().await?;
        let is_paired = self.transaction(|step| step.is_paired()).await?;
        if is_paired { Ok(()) } else { Err(Error::Keys(Reason::AwaitingOwnDevice)) }
    }

    /// Registers or maintains the device, and returns the time until that is due again.
    async fn publish(&self) -> Result<Duration, Error> {
        let next_run_after = match Box::pin(self.client.maintain()).await {
            Ok(Some(maintained)) => maintained.next_run_after,
            Ok(None) => Box::pin(self.register()).await?,
            Err(error) if error.is_retryable() => return Err(Error::of_write(error)),
            // The servers refuse a device that was removed in several ways. Its list says what has happened.
            Err(error) => {
                self.refresh_own_user().await?;
                let is_listed = self.transaction(|step| step.is_listed()).await?;
                return Err(if is_listed { Error::of_write(error) } else { Error::NotPaired });
            }
        };
        self.refresh_own_user().await?;
        if self.client.trust(self.me()).await?.failure().is_some()
            && let Err(ListError::Call(error)) = self.client.read_own_user().await
        {
            // The device's own requests are signed, so this is the first that needs a token.
            return Err(Error::of_call(error));
        }
        if !self.transaction(|step| step.is_listed()).await? {
            return Err(Error::NotPaired);
        }
        if !self.transaction(|step| step.tx.own_state()).await?.is_current {
            // The check has tried this, but has kept quiet about a failure.
            self.agree_on_access_key().await?;
        }
        Ok(next_run_after)
    }

    /// Registers a device that is on its user's list, or is its user's first. Any other would only hand out prekeys that
    /// every sender refuses, and a removed one must not come back by itself.
    async fn register(&self) -> Result<Duration, Error> {
        let own = self.client.trust(self.me()).await?;
        let is_being_paired = own.pairing_secret().is_some() || own.verified_account().is_some();
        match self.client.own_device_list().await {
            // Servers must not be able to turn it into a first device, which would know none of its user's contacts.
            Ok(None) if is_being_paired => return Err(Error::NotPaired),
            Ok(None) => self.client.create_account_key().await?,
            Ok(Some(list)) if list.list().lists(self.address(), self.client.identity()) => {}
            Ok(Some(_)) | Err(ListError::Refused(DeviceListRefused::AccountChanged)) => {
                return Err(Error::NotPaired);
            }
            Err(error) => return Err(Error::of_list(error)),
        }
        self.client.publish(self.pool_target()).await.map_err(Error::of_write)?;
        let maintained = Box::pin(self.client.maintain())
            .await
            .and_then(|maintained| maintained.ok_or(WriteError::Contradicted));
        Ok(maintained.map_err(Error::of_write)?.next_run_after)
    }

    pub(super) fn pool_target(&self) -> usize {
        usize::try_from(self.client.config.pool.target).unwrap_or(limits::POOL_MAX)
    }
}
