//! Pairs, removes and logs out the user's own devices, and lists this device's sessions.
//!
//! The user's *first device* holds the private account key, so only it can sign a new device list.

use std::sync::Arc;

use oncekey_trust::{Evidence, protocol::PairingSecret};
use oncekey_types::{DeviceId, TimestampMs, UserId};

use super::Messenger;
use crate::{
    flows::os_random,
    messenger::{Error, SessionInfo},
    protocol::PairingCode,
};

impl Messenger {
    /// The code that a new device shows, as a string or a QR code, to its user's first device,
    /// which passes it to [`add_device`](Self::add_device). It must not travel through a server,
    /// which could replace it.
    ///
    /// Call this only after [`Error::NotPaired`]. Once a device has shown a code, it waits to be
    /// paired, and `sync` no longer creates a new account for it.
    ///
    /// Keep the code secret until the pairing is complete. An attacker who sees it and controls the
    /// servers could give the device a false account key. Makes no network request.
    ///
    /// # Errors
    ///
    /// [`Error::Store`] if the code's secret cannot be stored.
    pub async fn pairing_code(&self) -> Result<PairingCode, Error> {
        let fresh = PairingSecret::generate(&mut os_random());
        let outcome = self
            .transaction(move |step| step.apply(step.me(), Evidence::PairingStarted(fresh)))
            .await?;
        let secret = outcome.record.pairing_secret().unwrap_or(fresh);
        Ok(PairingCode::new(&self.core.device, secret, &mut os_random()))
    }

    /// Adds the device that shows `code` to the user's signed list, replacing any earlier
    /// installation with the same device id. Next, deliver the envelopes in the
    /// [outbox](Self::outbox). The new device calls [`sync`](Self::sync), and receives the contacts
    /// in envelopes from this device.
    ///
    /// # Errors
    ///
    /// * [`Error::NoAccountKey`] if this device does not have the account key.
    /// * [`Error::UserMismatch`] if the code belongs to another user's device.
    /// * [`Error::OwnDevice`] if the code has this device's own id.
    /// * [`Error::Servers`] if the new list cannot be published. Repeat the call.
    /// * The errors of [`sync`](Self::sync) if this device has never synced.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use oncekey_client::{Error, Messenger, PairingCode};
    /// # async fn pair(phone: &Messenger, laptop: &Messenger) -> Result<(), Error> {
    /// // The laptop is new, so its first sync fails. It shows its code as a QR code.
    /// assert!(matches!(laptop.sync().await, Err(Error::NotPaired)));
    /// let shown = laptop.pairing_code().await?.to_string();
    ///
    /// // The phone is the user's first device, and scans the code.
    /// let scanned: PairingCode = shown.parse()?;
    /// phone.add_device(&scanned).await?;
    ///
    /// // Now the laptop can register. The contacts arrive in envelopes from the phone.
    /// laptop.sync().await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn add_device(&self, code: &PairingCode) -> Result<(), Error> {
        self.ensure_published().await?;
        if code.data().owner().user() != self.me().as_bytes() {
            return Err(Error::UserMismatch);
        }
        if code.data().owner() == self.address() {
            return Err(Error::OwnDevice);
        }

        let pairing = code.clone();
        self.transaction(move |step| step.prepare_pairing(&pairing)).await?;
        let list = self.publisher.add_paired(code).await.map_err(Error::from_write)?;

        // The servers must stop handing out the keys of an earlier installation under this device
        // id.
        let device = code.data().owner().device();
        self.publisher.remove_unlisted(device, Some(&list)).await.map_err(Error::from_write)?;
        self.refresh_own_user().await
    }

    /// Revokes one of this user's devices, such as a stolen one. Next, deliver the envelopes in the
    /// outbox: they tell the contacts at once. Without that, they learn of it within 10 minutes if
    /// the servers answer them; see [`Config::max_list_age`](crate::Config::max_list_age).
    ///
    /// If a contact's account key was accepted or verified only on the removed device, that
    /// decision is withdrawn, with an [event](crate::TrustEventKind::TrustRevised). Users who were
    /// blocked or added as contacts on that device stay so.
    ///
    /// The removed device keeps the messages that it has read, and knows the access keys of its
    /// user and of the contacts. After a theft, [rotate the access key](Self::rotate_access_key),
    /// too.
    ///
    /// If the removed device was waiting to [reset the account key](Self::reset_account_key), that
    /// reset is cancelled. Any of the user's devices can cancel a reset this way, even without the
    /// account key. But only the account key can sign a new list, so without it, a device that was
    /// listed **stays on the list**, as [`devices`](Self::devices) shows. In that case, repeat the
    /// removal on the first device, or reset the account key.
    ///
    /// # Errors
    ///
    /// * [`Error::NoAccountKey`] if this device does not have the account key. If the device that
    ///   has it is lost, call [`reset_account_key`](Self::reset_account_key).
    /// * [`Error::OwnDevice`] if `device` is this device.
    /// * [`Error::NoSuchDevice`] if `device` is neither listed nor registered.
    /// * [`Error::Servers`]: the device may be off the list but still registered. Repeat the call.
    pub async fn remove_device(&self, device: u32) -> Result<(), Error> {
        let device = DeviceId(device);
        if device == self.address().device() {
            return Err(Error::OwnDevice);
        }
        self.core.store.check_process()?;

        // Fail only if the servers say that the device does not exist. If the check itself fails,
        // go on: this call may be meant to cancel a reset of the account key, which cannot wait.
        if self.publisher.has_device(device).await.is_ok_and(|exists| !exists) {
            return Err(Error::NoSuchDevice);
        }

        self.publisher.remove_device(device).await.map_err(Error::from_write)?;
        self.look_up_unseen_contacts().await?;
        self.refresh_own_user().await?;

        // The removed device may have rotated the access key, and kept the new one to itself.
        if !self.transaction(|step| step.tx.own_state()).await?.is_current {
            self.transaction(|step| step.generate_access_key()).await?;
            self.try_to_agree_on_access_key().await?;
        }
        Ok(())
    }

    /// Unregisters this device and erases its folder, without the help of another device. First
    /// read the inbox and deliver the envelopes in the outbox, because waiting messages are erased
    /// without a report.
    ///
    /// **Afterwards, deliver the new envelopes in the outbox.** They tell the contacts and the
    /// user's other devices, and exist only in memory. Other calls fail with [`Error::LoggedOut`]
    /// from then on. Drop the messenger to wipe its keys from memory; then [`open`](Self::open)
    /// creates a new device in the folder.
    ///
    /// The decisions about contacts that were made on this device remain valid, until the first
    /// device [removes](Self::remove_device) it. When that device hears of the logout, it names
    /// this one as departed, which only a new pairing undoes. **If this is the
    /// first device, the account key is erased,** and adding or removing a device then requires a
    /// [`backup`](Self::backup) or a [reset](Self::reset_account_key).
    ///
    /// # Errors
    ///
    /// [`Error::Servers`] if the device cannot be unregistered. Nothing is erased in that case.
    /// Repeat the call, or delete the folder and remove this device on the user's first device.
    pub async fn log_out(&self) -> Result<(), Error> {
        let is_logged_in = self.last_envelopes.lock().is_none();
        if is_logged_in {
            // Give the postponed messages a last chance to reach the outbox.
            self.transaction(|step| step.tx.wake(None, step.now)).await?;
            self.deliver_due().await?;

            // The guard keeps other tasks from registering the device again before it is erased.
            let _unregistered =
                Box::pin(self.publisher.unregister()).await.map_err(Error::from_write)?;
            let last_envelopes = Arc::clone(&self.last_envelopes);
            self.with_store(move |context, store| {
                let envelopes = context.transact(store, |step| step.announce_logout())?;
                store.erase()?;
                *last_envelopes.lock() = Some(envelopes.into());
                Ok(())
            })
            .await?;
        }

        Ok(self.core.run_on_store(|store| store.vacuum()).await?)
    }

    /// Takes over the user's account after a reinstall, or after the account key has leaked. It
    /// replaces that key, removes all other devices, and registers this one, which can then send at
    /// once. The token needs the scope for a reset (`docs/operate/account-recovery.md`). Every
    /// contact gets a trust event about the new key.
    ///
    /// It returns `None` when the reset is complete, and a further call would begin another reset.
    /// If the operator gives the user's other devices time to object, it returns the time at which
    /// that period ends; call it again then.
    ///
    /// # Errors
    ///
    /// * [`Error::Servers`] if the servers cannot be reached or refuse the reset, for example
    ///   because the token lacks the scope.
    /// * [`Error::DeviceIdTaken`] if an old device has this device's id, and the token lacks the
    ///   scope or the operator has set a waiting period. With that period, choose another id.
    pub async fn reset_account_key(&self) -> Result<Option<TimestampMs>, Error> {
        let waits_until = self
            .publisher
            .reset_account_key(self.core.pool_target())
            .await
            .map_err(Error::from_write)?;
        self.refresh_own_user().await?;
        Ok(waits_until)
    }

    /// All sessions that have not ended, by user and device.
    ///
    /// # Errors
    ///
    /// [`Error::Store`] if the key store cannot be read.
    pub async fn sessions(&self) -> Result<Vec<SessionInfo>, Error> {
        self.transaction(|step| {
            let mut sessions = Vec::new();
            for session in step.tx.sessions()? {
                let current = step.tx.current_session(&session.peer)?;
                sessions.push(SessionInfo {
                    id: session.id.0,
                    peer: session.peer.address(),
                    started_at: session.began,
                    is_current: current.is_some_and(|current| current.id == session.id),
                    is_acknowledged: session.handshake.is_none(),
                });
            }
            Ok(sessions)
        })
        .await
    }

    /// Erases the keys of all sessions with a user, and returns how many there were. The next
    /// message starts new ones, and messages that were in flight in the old ones are requested
    /// again. That user gets a trust event about the replaced sessions.
    ///
    /// # Errors
    ///
    /// [`Error::InvalidUserId`] if `user` is not a valid name.
    pub async fn end_sessions(&self, user: &str) -> Result<usize, Error> {
        self.transaction_for(&UserId::new(user)?, |step, user| step.tx.end_sessions(user)).await
    }
}
