//! Keeps the device's keys on the servers, and runs the periodic work.
//!
//! To *publish* is to register the device if necessary, and otherwise to run a *maintenance*, which
//! rotates and refills its prekeys. A *poll* is a single request that checks whether a maintenance
//! is needed.

use std::{pin::pin, time::Duration};

use futures_util::future::{join, select};
use oncekey_api::keys::KeyCounts;
use oncekey_http::runtime::timeout;
use oncekey_trust::protocol::DeviceListRefused;
use oncekey_types::TimestampMs;

use super::{Messenger, lookups::Wait, messenger::Pairing};
use crate::{
    flows::{Flow, ListError, PollOutcome, Pools, Rotation, WriteError, own_list},
    messenger::Error,
};

impl Messenger {
    /// Runs all periodic work that is due, and returns the time after which to call it again: at
    /// most an hour. Also call it at every start, ideally after receiving the waiting envelopes.
    /// Then read the inbox and empty the outbox.
    ///
    /// The call registers the device, refills and rotates its prekeys, and erases old secrets. On a
    /// user's first device, it creates the account key. It also retries the envelopes that could
    /// not be read yet, and retransmits messages that have no receipt. Contacts whose keys are
    /// unconfirmed are looked up at every call. Of the contacts without recent messages, five are
    /// looked up per day.
    ///
    /// The first call uploads about 130 kB. Once the first 7 kB have arrived, others can write to
    /// the device and all other methods work, even if `sync` is still running, fails or is dropped.
    ///
    /// # Errors
    ///
    /// * [`Error::NotPaired`] if the user has other devices: show the
    ///   [`pairing_code`](Self::pairing_code).
    /// * [`Error::RestoredCopy`]: call [`recover`](Self::recover).
    /// * [`Error::ClockSkew`]: ask the user to set the device's clock.
    /// * [`Error::Token`]: log the user in again.
    /// * [`Error::Servers`]: call it again in a minute. Conversations continue meanwhile.
    pub async fn sync(&self) -> Result<Duration, Error> {
        // Check this before reading the clock: in the child of a fork, the clock's lock may be held
        // by a thread that no longer exists.
        self.core.store.check_process()?;

        let began = self.core.now();
        let pairing = self.pairing().await.ok();
        let result = self.try_sync().await;
        *self.unpaired.lock() = pairing.filter(|_| matches!(result, Err(Error::NotPaired)));
        *self.failed_sync.lock() = if result.is_err() { Some(began) } else { None };
        result
    }

    async fn pairing(&self) -> Result<Pairing, Error> {
        self.transaction(|step| {
            let verified_account = step.tx.trust(step.me())?.verified_account();
            Ok(Pairing { verified_account, is_listed: step.is_listed()? })
        })
        .await
    }

    fn try_sync(&self) -> Flow<'_, Duration, Error> {
        Box::pin(async move {
            let published = Box::pin(self.poll_or_publish()).await;
            self.transaction(|step| step.clean_up()).await?;

            let wait = match published {
                Ok(_) => Wait::UntilOutage,
                Err(error @ (Error::Store(_) | Error::NotPaired)) => return Err(error),
                // A problem with this device's own keys must not stop it from checking the keys of
                // its contacts.
                Err(_) => Wait::Briefly,
            };
            let users = self.transaction(|step| step.users_to_refresh()).await?;
            self.refresh_all(&users, wait).await?;
            self.deliver_due().await?;

            let maintain_after = published?;
            let next_sync = self.transaction(|step| step.next_sync(None)).await?;
            Ok(next_sync.min(maintain_after.max(Duration::from_secs(1))))
        })
    }

    /// Like [`publish`](Self::publish), but with one request if nothing has changed in the last
    /// hour.
    async fn poll_or_publish(&self) -> Result<Duration, Error> {
        if !self.transaction(|step| step.is_account_settled()).await? {
            return Box::pin(self.publish()).await;
        }

        match Box::pin(self.publisher.poll()).await? {
            PollOutcome::Unchanged { due_in } => Ok(due_in),
            PollOutcome::Maintained(Ok(due_in)) => Ok(due_in),
            PollOutcome::Maintained(Err(error)) => self.fail_maintenance(error).await,
            PollOutcome::Inconclusive => Box::pin(self.publish()).await,
        }
    }

    /// Waits for the time that [`sync`](Self::sync) has returned. Call `sync` next.
    ///
    /// It returns earlier when a message that could not be sent, or an envelope that could not be
    /// read, is due for another attempt. That includes those from after the last `sync`. It also
    /// returns earlier if the servers send an event: that prekeys run low, that the signed prekey
    /// is due for rotation, or that the user's devices have changed. After
    /// [`Error::NotPaired`], it returns as soon as the first device's envelope has been received.
    ///
    /// If such events keep coming, the time between two early returns doubles from a second up to
    /// five minutes. While the servers cannot be reached, no event comes. Dropping the future loses
    /// no event, but each call opens an event stream, so keep the future across the iterations of a
    /// `select!` loop.
    pub async fn wait_for_sync(&self, after: Duration) {
        // Timers do not work in the child of a fork. Return at once, so that the next `sync`
        // reports `Error::Forked`.
        if self.core.store.check_process().is_err() {
            return;
        }
        let due = pin!(self.wait_until_due());
        let event = Box::pin(self.publisher.wait_until_woken());
        // A sync is due whatever ends the wait.
        let _ = timeout(after, select(due, event)).await;
    }

    /// Returns when a delivery or a held envelope is due, or this device has been paired. The time
    /// is recomputed whenever another call changes the schedule.
    async fn wait_until_due(&self) {
        loop {
            let rescheduled = self.rescheduled.notified();
            let unpaired = *self.unpaired.lock();
            if let Some(before) = unpaired
                && self.pairing().await.is_ok_and(|now| now != before)
            {
                return;
            }

            let failed_sync = *self.failed_sync.lock();
            match self.transaction(move |step| step.next_sync(failed_sync)).await {
                Ok(due_in) => {
                    if timeout(due_in, rescheduled).await.is_err() {
                        return;
                    }
                }
                // The key store has failed. Keep waiting: if we returned, `sync` would fail in the
                // same way, and the application would call both in a busy loop.
                Err(_) => rescheduled.await,
            }
        }
    }

    /// Recovers a folder that was restored from an old copy: discards its prekeys and sessions, and
    /// publishes new keys. Senders are asked to resend the messages that can no longer be
    /// decrypted.
    ///
    /// # Errors
    ///
    /// The same as for [`sync`](Self::sync).
    pub async fn recover(&self) -> Result<(), Error> {
        self.transaction(|step| step.tx.update_own_state(|own| own.is_restored = true)).await?;
        self.publisher.discard_prekeys().await?;
        self.publish().await.map(drop)
    }

    /// Rotates the signed prekey and the last-resort KEM prekey now, as [`sync`](Self::sync) does
    /// when they are [due](crate::config::Lifetimes::rotate_after_s). Sessions continue, and the
    /// old secrets are [kept for a while](crate::config::Lifetimes::retain_for_s) for first
    /// messages that are on their way.
    ///
    /// # Errors
    ///
    /// Those of [`sync`](Self::sync). The keys may have been rotated nevertheless; repeating the
    /// call is harmless.
    pub async fn rotate_signed_prekey(&self) -> Result<(), Error> {
        self.ensure_published().await?;
        match self.publisher.maintain_keys(Rotation::Now).await {
            Ok(Some(_)) => Ok(()),
            // The device is not registered. Registering it generates a new signed prekey anyway.
            Ok(None) => Box::pin(self.register_and_fill()).await.map(drop),
            Err(error) => self.fail_maintenance(error).await,
        }
    }

    /// Rotates this user's access key. Empty the outbox next: it gives the new key to the user's
    /// other devices, and to everybody whom the user has written to or added and has not blocked.
    ///
    /// Whoever has only the old key, or an old contact code, can no longer fetch this user's keys
    /// anonymously. They can still write; only [`block`](Self::block) stops that.
    ///
    /// # Errors
    ///
    /// The same as for [`sync`](Self::sync). If the device is registered, the next `sync` finishes
    /// the rotation.
    pub async fn rotate_access_key(&self) -> Result<(), Error> {
        self.ensure_published().await?;
        self.transaction(|step| step.generate_access_key()).await?;

        // The servers take a key only from a device that they know, and a restore may have lost it.
        Box::pin(self.publish()).await?;

        // That has uploaded the key, unless it met an error that it does not report.
        if self.transaction(|step| step.tx.own_state()).await?.next_key.is_some() {
            self.agree_on_access_key().await?;
        }
        Ok(())
    }

    /// Makes sure that the device is registered and can send. Does not wait until the prekey pools
    /// are filled.
    pub(super) fn ensure_published(&self) -> Flow<'_, (), Error> {
        Box::pin(async move {
            if self.registered().await?.is_none() {
                Box::pin(self.register(None)).await?;
                self.refiller.request(&self.publisher);
                return Box::pin(self.check_own_user(None)).await;
            }

            let (is_listed, own) =
                self.transaction(|step| Ok((step.is_listed()?, step.tx.own_state()?))).await?;
            if !is_listed {
                return Box::pin(self.publish()).await.map(drop);
            }

            // A first device can be registered and still lack its access key, if the call that
            // registered it is still running or was dropped.
            if self.core.device.account().is_some() && own.access_key.is_none() {
                self.try_to_agree_on_access_key().await?;
            }
            Ok(())
        })
    }

    /// Registers the device or maintains its keys, and returns the time until the next maintenance.
    async fn publish(&self) -> Result<Duration, Error> {
        if self.registered().await?.is_none() {
            // Erase the expired secrets of an earlier registration first, so that they go even if
            // the registration fails.
            self.core.drop_expired_secrets().await?;
            return Box::pin(self.register_and_fill()).await;
        }

        match Box::pin(self.publisher.maintain()).await {
            Ok(Some(maintained)) => {
                self.check_own_user(Some(&maintained.counts)).await?;
                self.publisher.begin_polling(maintained.counts);
                Ok(maintained.next_run_after)
            }
            Ok(None) => Box::pin(self.register_and_fill()).await,
            Err(error) => self.fail_maintenance(error).await,
        }
    }

    /// Returns the error for a failed maintenance. The servers can refuse a removed device with
    /// several different errors, so this reads the device list to find out whether the device was
    /// removed.
    async fn fail_maintenance<R>(&self, error: WriteError) -> Result<R, Error> {
        if !error.is_retryable() {
            self.refresh_own_user().await?;
            if !self.transaction(|step| step.is_listed()).await? {
                return Err(Error::NotPaired);
            }
        }
        Err(Error::from_write(error))
    }

    async fn register_and_fill(&self) -> Result<Duration, Error> {
        let new_pools = self.register(self.registered().await?).await?;

        // Messages can be sent as soon as `check_own_user` is done, even with empty pools. So run
        // the check concurrently with the uploads, and not after them.
        let checking = Box::pin(self.check_own_user(None));
        let (checked, filled) = join(checking, Box::pin(self.fill_pools(new_pools))).await;
        let due_in = filled.map_err(Error::from_write)?;
        checked.map(|()| due_in)
    }

    /// Fills the pools after a registration, and returns the time until a maintenance is due.
    async fn fill_pools(&self, new_pools: Option<Pools>) -> Result<Duration, WriteError> {
        if let Some(pools) = new_pools
            && let Some(due_in) = self.publisher.fill_new_pools(pools).await?
        {
            return Ok(due_in);
        }
        let maintained = self.publisher.maintain().await?.ok_or(WriteError::Contradicted)?;
        Ok(maintained.next_run_after)
    }

    /// Checks that this device is on its user's list, and agrees with the servers on the access
    /// key.
    ///
    /// If the caller has just read the device's `counts`, and they show the access key in use, the
    /// request for the access key is skipped. They are never used to change the key, because
    /// another task may have rotated the key since they were read.
    async fn check_own_user(&self, counts: Option<&KeyCounts>) -> Result<(), Error> {
        let on_servers = counts.and_then(|counts| counts.access_key);
        if self.transaction(move |step| step.is_access_key_settled(on_servers)).await? {
            Box::pin(self.refresh_own_devices()).await?;
        } else {
            self.refresh_own_user().await?;
        }

        // A refresh only records its failure, so repeat the lookup to get the error. This is where
        // the application learns of a bad token: the maintenance before it is authenticated by the
        // device's signature, and succeeds without one.
        if self.directory().trust(self.me()).await?.failure().is_some()
            && let Err(ListError::Call(error)) = self.directory().refresh(self.me()).await
        {
            return Err(Error::from_call(error));
        }

        if !self.transaction(|step| step.is_listed()).await? {
            return Err(Error::NotPaired);
        }
        if own_list::put_back_if_dropped(&self.core).await.map_err(Error::from_list)? {
            self.refresh_own_user().await?;
        }

        if !self.transaction(|step| step.tx.own_state()).await?.is_current {
            // The refresh above has compared the access key, too, but ignores failures. Try again
            // in order to report the error.
            self.agree_on_access_key().await?;
        }
        Ok(())
    }

    /// Registers this device if it is on its user's list, or is the user's first device. An
    /// unlisted device would only publish prekeys that every sender refuses, and a removed device
    /// must not be able to register itself again.
    ///
    /// `known` is the time of the registration in the key store, if any, which the caller has found
    /// to be missing on the servers. Returns the pools if this was the device's first write.
    async fn register(&self, known: Option<TimestampMs>) -> Result<Option<Pools>, Error> {
        let _registering = self.registration_lock.lock().await;
        let current = self.registered().await?;
        if current.is_some() && current != known {
            // Another task has registered the device, and may be filling its pools.
            return Ok(None);
        }

        let own = self.directory().trust(self.me()).await?;
        let is_being_paired = own.pairing_secret().is_some() || own.verified_account().is_some();
        match own_list::newest(&self.core).await {
            // The servers show no device list, which normally makes this the user's first device.
            // But a device that is being paired is not the first. If it acted so, it would create
            // a new account key, and would lack all the contacts' keys that its user has verified.
            Ok(None) if is_being_paired => return Err(Error::NotPaired),
            Ok(None) => self.publisher.create_account_key().await?,
            Ok(Some(list)) if self.core.is_on(&list) => {}
            Ok(Some(_)) | Err(ListError::Refused(DeviceListRefused::AccountChanged)) => {
                return Err(Error::NotPaired);
            }
            Err(error) => return Err(Error::from_list(error)),
        }

        // A device that comes back after a logout tells the contacts, who have stopped writing to
        // it.
        let is_returning = self.transaction(|step| step.is_returning()).await?;
        let new_pools = self.publisher.register().await.map_err(Error::from_write)?;
        if is_returning {
            self.transaction(|step| step.notify_everybody()).await?;
        } else if self.core.device.account().is_none() {
            // The first device can send the contacts only now, and may be put away in a moment.
            self.transaction(|step| step.notify(std::slice::from_ref(step.me()))).await?;
        }
        Ok(new_pools)
    }

    async fn registered(&self) -> Result<Option<TimestampMs>, Error> {
        Ok(self.core.state().await?.registered)
    }
}
