//! The user's own devices, its contacts, and its sessions.

use oncekey_types::{DeviceId, TimestampMs, UserId};

use super::{Messenger, contacts::outcome_of, messenger::users};
use crate::{
    flows::ListError,
    messenger::{
        DeviceInfo, Error, SessionInfo,
        steps::{Checked, Kind, USERS_MAX},
    },
    protocol::{ContactCode, PairingCode, Reason},
    transport::{Credentials, Transport},
};

impl<T: Transport> Messenger<T> {
    /// What a new device shows, as text or QR code, to its user's first device, which gives it to
    /// [`add_device`](Self::add_device). It must not travel through a server, which could replace it.
    pub fn pairing_code(&self) -> PairingCode {
        self.client.pairing_code()
    }

    /// Adds the device that shows `code` to the user's signed list, in place of an earlier installation under its number.
    /// Empty the outbox next. The new device calls [`sync`](Self::sync), and then gets the contacts with this device's
    /// next outbox.
    ///
    /// # Errors
    ///
    /// [`Error::NoAccountKey`], [`Error::OtherUser`], [`Error::OwnNumber`] and [`Error::Servers`].
    pub async fn add_device(&self, code: &PairingCode) -> Result<(), Error> {
        self.ensure_published().await?;
        if code.data().owner().user() != self.me().as_bytes() {
            return Err(Error::OtherUser);
        }
        if code.data().owner() == self.address() {
            return Err(Error::OwnNumber);
        }
        let pairing = code.clone();
        self.step(move |step| step.prepare_pairing(&pairing)).await?;
        self.client.add_paired(code).await.map_err(Error::of_write)?;
        self.client.remove_replaced(code.data().owner().device()).await.map_err(Error::of_write)?;
        self.check(self.me()).await
    }

    /// Takes a device of this user, such as a stolen one, off the signed list and off the servers. Empty the outbox next:
    /// it tells the contacts at once. Without that, they learn of it within 10 minutes if the servers answer them; see
    /// [`Config::max_list_age`](crate::Config::max_list_age).
    ///
    /// The device keeps what it has read, and knows the access keys of the user and of its contacts. After a theft,
    /// [replace the access key](Self::replace_access_key), too.
    ///
    /// # Errors
    ///
    /// [`Error::NoAccountKey`]; if the device that has it is lost, [`start_over`](Self::start_over).
    /// [`Error::OwnNumber`] and [`Error::NoSuchDevice`]. After [`Error::Servers`], the device may be off the list but still
    /// registered; repeat the call.
    pub async fn remove_device(&self, device: u32) -> Result<(), Error> {
        let device = DeviceId(device);
        if device == self.address().device() {
            return Err(Error::OwnNumber);
        }
        // An objection to a start-over must go on even if this cannot be read.
        if self.client.has_device(device).await.is_ok_and(|has| !has) {
            return Err(Error::NoSuchDevice);
        }
        self.client.remove_device(device).await.map_err(Error::of_write)?;
        self.check(self.me()).await?;
        // The device may have replaced the access key, and kept the new one to itself. A device that still waits for the
        // proof of its pairing can object to a start-over, but cannot replace the key.
        let lacks_key = self.step(|step| {
            Ok(step.is_listed()? && step.is_paired()? && !step.tx.own_state()?.is_current)
        });
        match lacks_key.await? {
            true => self.replace_access_key(&[""; 0]).await,
            false => Ok(()),
        }
    }

    /// Gives the user a new account key with this device as the only one, because the first device is lost. The token
    /// needs the scope for that (`docs/authentication.md`). Every contact is asked whether to trust the new key.
    ///
    /// While other devices of the user are registered, they may object. Then this returns the time until which they may;
    /// call it again at that time.
    pub async fn start_over(&self) -> Result<Option<TimestampMs>, Error> {
        let waits_until =
            self.client.reset_account_key(self.pool_target()).await.map_err(Error::of_write)?;
        self.check(self.me()).await?;
        Ok(waits_until)
    }

    /// The devices of a user, also of the own one, as the servers show them now or else as they were last known.
    ///
    /// # Errors
    ///
    /// [`Error::Keys`] if none are known, and those of [`sync`](Self::sync) if there was none yet.
    pub async fn devices(&self, user: &str) -> Result<Vec<DeviceInfo>, Error> {
        let user = UserId::new(user)?;
        self.look_up(&user).await?;
        let mut devices =
            self.step_for(&user, |step, user| Ok(step.trust(user)?.describe())).await?;
        if user == *self.me() {
            let shown = self.client.last_active().await.unwrap_or_default();
            for device in &mut devices {
                device.last_active = shown.get(&device.device).copied();
            }
        }
        Ok(devices)
    }

    /// Checks a user whom the application has named. Fails if no list of the user is known afterwards.
    pub(super) async fn look_up(&self, user: &UserId) -> Result<(), Error> {
        if user != self.me() && self.step(|step| step.tx.own_state()).await?.access_key.is_none() {
            // Only its own list tells a new device whether it has to wait for contacts or may ask by name.
            self.ensure_published().await?;
        }
        self.step_for(user, |step, user| {
            step.tx.update_contact(user, |it| it.is_by_name = it.access_key.is_none())
        })
        .await?;
        self.check(user).await?;
        let trust = self.step_for(user, |step, user| step.trust(user)).await?;
        trust
            .of_user(Kind::Payload)
            .or_else(|reason| trust.list.map(drop).ok_or(Error::Keys(reason)))
    }

    /// The code with which others begin a conversation with this user without telling the servers who they are.
    ///
    /// # Errors
    ///
    /// Those of [`sync`](Self::sync) if there was none yet, and [`Reason::AwaitingOwnDevice`].
    pub async fn contact_code(&self) -> Result<ContactCode, Error> {
        self.ensure_published().await?;
        let (own, list) =
            self.step(|step| Ok((step.tx.own_state()?, step.tx.device_list(step.me())?))).await?;
        let access_key = own
            .access_key
            .filter(|_| own.is_current)
            .ok_or(Error::Keys(Reason::AwaitingOwnDevice))?;
        let account = *list.ok_or(Error::NotPaired)?.account().as_bytes();
        Ok(ContactCode { user: self.me().clone(), access_key, account })
    }

    /// Pins the keys of the user who has made `code`. From now on, no request about that user has this device's name.
    ///
    /// # Errors
    ///
    /// [`Reason::AccessKeyRefused`] or [`Error::OtherAccount`] if the code is out of date, and [`Error::Servers`].
    /// Nothing is stored then.
    pub async fn add_contact(&self, code: &ContactCode) -> Result<(), Error> {
        let (user, began) = (&code.user, self.client.now());
        if user == self.me() {
            return Ok(());
        }
        let credentials = Credentials::AccessKey(code.access_key);
        let outcome = match self.client.read_user_as(user, credentials, Some(code.account)).await {
            Err(ListError::Call(error)) => return Err(Error::of_call(error)),
            Err(ListError::OtherAccount) => return Err(Error::OtherAccount),
            read => outcome_of(read)?,
        };
        if outcome.is_err()
            && self.step_for(user, |step, user| step.tx.device_list(user)).await?.is_none()
        {
            // Without a pin, the next check would believe any account key.
            return Err(Error::Keys(Reason::Unconfirmed));
        }
        let account = Some(code.account);
        let checked = Checked { began, accepted: Some(code.access_key), offered_by: None, outcome };
        self.step_for(user, move |step, user| {
            step.record_check(user, checked)?;
            step.share_contact(user, account)?;
            step.tx.wake_held(user, step.now)
        })
        .await?;
        self.process_held(user).await.map(drop)
    }

    /// Gives the user a new access key. The old contact codes stop working. Empty the outbox next: it gives the new key to
    /// the own devices and to everybody whom this user has written to, except up to 120 users in `shut_out`. Writing to one of
    /// these again lets them back in.
    ///
    /// This stops nameless requests, not messages: to drop those is up to the application. After an
    /// error, the next [`sync`](Self::sync) finishes it.
    ///
    /// On a new device, this also ends the wait for the contacts. It then asks by name for those that it lacks. It fails
    /// with [`Reason::AwaitingOwnDevice`] if nothing at all has come from the first device; pair it again then.
    pub async fn replace_access_key(&self, shut_out: &[impl AsRef<str>]) -> Result<(), Error> {
        let shut_out = users(shut_out)?;
        if shut_out.len() > USERS_MAX {
            return Err(Error::TooManyUsers { most: USERS_MAX });
        }
        self.ensure_published().await?;
        if !self.step(|step| step.is_paired()).await? {
            // This device could give the key to no other own device, and they would all wait for it.
            return Err(Error::Keys(Reason::AwaitingOwnDevice));
        }
        self.step(move |step| step.make_access_key(&shut_out)).await?;
        self.agree_on_access_key().await
    }

    /// Forgets a user's access key and asks for the user by name, which shows the servers who wants to talk to whom. A
    /// messenger never does that by itself, because a server could refuse the key to find out.
    pub async fn use_name(&self, user: &str) -> Result<(), Error> {
        let user = UserId::new(user)?;
        self.step_for(&user, |step, user| {
            step.tx.update_contact(user, |it| (it.access_key, it.other_keys) = (None, Vec::new()))
        })
        .await?;
        self.look_up(&user).await
    }

    /// All sessions that have not ended, by user and device.
    pub async fn sessions(&self) -> Result<Vec<SessionInfo>, Error> {
        self.step(|step| {
            let described = step.tx.sessions()?.into_iter().map(|it| {
                let is_current =
                    step.tx.current_session(&it.peer)?.is_some_and(|current| current.id == it.id);
                let (peer, is_answered) = (it.peer.address(), it.handshake.is_none());
                Ok(SessionInfo { id: it.id.0, peer, began: it.began, is_current, is_answered })
            });
            described.collect()
        })
        .await
    }

    /// Erases the keys of all sessions with a user, and returns how many there were. The next text starts new ones, and
    /// what was on its way in the old ones is asked for again.
    pub async fn end_sessions(&self, user: &str) -> Result<usize, Error> {
        self.step_for(&UserId::new(user)?, |step, user| step.tx.end_sessions(user)).await
    }
}
