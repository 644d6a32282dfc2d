//! What the application reads about a contact, and what it decides. Every decision reaches the user's other devices with the
//! next outbox, and a later one revises it.

use oncekey_types::{TimestampMs, UserId};
use oncekey_x3dh::keys::AccountPublic;

use super::{Messenger, lookups::Wait};
use crate::{
    flows::{Comparison, SafetyNumbers},
    messenger::{ContactInfo, DeviceInfo, Error},
    protocol::{ContactCode, Fingerprint, Reason, TrustDecision},
    transport::Transport,
    trust::{Decision, Gate, Traffic},
};

impl<T: Transport> Messenger<T> {
    /// What this device knows about a user. Asks no server.
    pub async fn contact(&self, user: &str) -> Result<ContactInfo, Error> {
        Ok(ContactInfo::of(&self.client.trust(&UserId::new(user)?).await?))
    }

    /// The other users whose keys this device knows or who are blocked, sorted by name. Asks no server.
    pub async fn contacts(&self) -> Result<Vec<ContactInfo>, Error> {
        let mut records = self.transaction(|step| step.tx.known_users()).await?;
        records.retain(|record| record.user() != self.me());
        records.retain(|record| record.account().is_some() || record.is_blocked());
        Ok(records.iter().map(ContactInfo::of).collect())
    }

    /// Erases a user from this device: the name, the keys and all decisions about them, the sessions, and what is in the inbox
    /// or waits to be sent. A [block](Self::block) stays until `unblock`. Asks no server, and rewrites the key store's file,
    /// which takes as much memory as the file has bytes. The status of a message no longer names the user. If the user has
    /// not confirmed it, [`unconfirmed_deliveries`](Self::unconfirmed_deliveries) fails instead of returning an empty list.
    ///
    /// The user's other devices are not told, because a stolen one must not be able to erase what they have verified. A new
    /// message from or to the user, or a new decision on one of them, makes the user a new contact here. The user is then
    /// told that the sessions were replaced.
    ///
    /// # Errors
    ///
    /// [`Error::OwnUser`].
    pub async fn forget(&self, user: &str) -> Result<(), Error> {
        let user = self.other_user(user)?;
        self.with_store(move |context, store| {
            context.transact(store, |step| {
                // A block must still reach the user's other devices.
                step.send_statements()?;
                step.cancel_waiting_for(&user)?;
                step.tx.forget_user(&context.device, &user, step.now)
            })?;
            store.vacuum()
        })
        .await
    }

    /// The code with which others verify this user, and begin a conversation without telling the servers who they are.
    ///
    /// # Errors
    ///
    /// Those of [`sync`](Self::sync) if there was none yet, and [`Reason::AwaitingOwnDevice`].
    pub async fn contact_code(&self) -> Result<ContactCode, Error> {
        self.ensure_published().await?;
        let waiting = || Error::KeysUnavailable(Reason::AwaitingOwnDevice);
        let own = self.client.trust(self.me()).await?;
        Ok(ContactCode {
            user: self.me().clone(),
            account: own.verified_account().ok_or_else(waiting)?,
            access_key: self
                .transaction(|step| step.access_key_to_share())
                .await?
                .ok_or_else(waiting)?,
            device: Fingerprint::of(self.client.identity()),
            list: own.list().ok_or(Error::NotPaired)?.seq(),
        })
    }

    /// Takes the keys in `code` as [verified](crate::Verification::Verified), whatever was pinned or decided before. From now
    /// on, requests about that user are anonymous. Empty the outbox next.
    ///
    /// The code must come from its user, in person or over a channel that you trust. It is stored before any request, so this
    /// also works while the servers are down.
    ///
    /// # Errors
    ///
    /// [`Reason::AccessKeyRefused`] or [`Error::AccountMismatch`] if the code is out of date or the servers lie. The code holds
    /// nevertheless, and messages wait; ask for a new one. After [`Reason::Blocked`] and [`Error::OwnUser`], nothing is stored.
    pub async fn add_contact(&self, code: &ContactCode) -> Result<(), Error> {
        let user = self.other_user(code.user.as_str())?;
        if self.client.trust(&user).await?.is_blocked() {
            return Err(Error::KeysUnavailable(Reason::Blocked));
        }
        let code = code.clone();
        self.transaction_for(&user, move |step, user| step.decide(user, Decision::ScanCode(&code)))
            .await?;
        let gate = self.refreshed(&user).await?;
        if gate.has_offer() {
            return Err(Error::AccountMismatch);
        }
        if gate.failure() == Some(Reason::AccessKeyRefused) {
            return Err(Error::KeysUnavailable(Reason::AccessKeyRefused));
        }
        Ok(())
    }

    /// Allows requests about a user with this user's token while the servers refuse the access key, which shows them who wants
    /// to talk to whom. A messenger never does that by itself, because a server could refuse the key to find out. It ends
    /// when an access key works again.
    pub async fn allow_identified_lookup(&self, user: &str) -> Result<(), Error> {
        self.look_up_for_application(&UserId::new(user)?, Decision::AllowIdentifiedLookup)
            .await
            .map(drop)
    }

    /// The devices of a user, also of this device's own, as the servers show them now or else as they were last known.
    ///
    /// # Errors
    ///
    /// [`Error::KeysUnavailable`] or [`Error::Servers`] if none are known, and those of [`sync`](Self::sync) if there was none yet.
    pub async fn devices(&self, user: &str) -> Result<Vec<DeviceInfo>, Error> {
        let user = UserId::new(user)?;
        let gate = self.look_up_for_application(&user, Decision::LookUp).await?;
        if gate.list().is_none() {
            gate.check_user(Traffic::Payload).map_err(|reason| self.missing_keys(reason))?;
        }
        let last_active =
            if user == *self.me() { self.client.last_active().await.ok() } else { None };
        let last_active = last_active.unwrap_or_default();
        let described = gate.listed().iter().zip(gate.devices()).map(|(listed, peer)| DeviceInfo {
            device: listed.device,
            identity_key: peer.fingerprint().0,
            added_at: TimestampMs(listed.added_at.0.saturating_mul(1000)),
            last_active: last_active.get(&listed.device).copied(),
            unusable: gate.check_device(&peer, Traffic::Payload).err(),
        });
        Ok(described.collect())
    }

    /// The numbers that this user and another compare: 60 digits, or a QR code. A number covers all their devices, and changes
    /// only when one of them resets the account key. If it matches, call [`mark_verified`](Self::mark_verified).
    ///
    /// # Errors
    ///
    /// [`Error::KeysUnavailable`] or [`Error::Servers`] if the user's keys are not known and cannot be read, and [`Reason::AwaitingOwnDevice`] until this
    /// device has the proof of its pairing. Those of [`sync`](Self::sync) if there was none yet.
    pub async fn safety_number(&self, user: &str) -> Result<SafetyNumbers, Error> {
        let user = UserId::new(user)?;
        self.look_up_for_application(&user, Decision::LookUp).await?;
        Ok(self.comparison(&user).await?.numbers())
    }

    /// Takes an account key of `user` as [verified](crate::Verification::Verified), because both users see the same
    /// [safety number](Self::safety_number). `digits` are those that were compared, of the current or of the offered number;
    /// white space does not count. Read the inbox and empty the outbox next.
    ///
    /// # Errors
    ///
    /// [`Error::SafetyNumberMismatch`] and [`Error::OwnUser`].
    pub async fn mark_verified(&self, user: &str, digits: &str) -> Result<(), Error> {
        let user = self.other_user(user)?;
        let account = self.account_of(&user, digits).await?;
        self.transaction_for(&user, move |step, user| {
            step.decide(user, Decision::Verify(&account))
        })
        .await?;
        self.resume(&user).await
    }

    /// Revises a decision about the account key whose [safety number](Self::safety_number) has these `digits`. Accepting puts
    /// it into use, but not as verified. After rejecting, messages to and from the user wait while the servers show it.
    ///
    /// # Errors
    ///
    /// [`Error::SafetyNumberMismatch`] and [`Error::OwnUser`].
    pub async fn set_account_trust(
        &self,
        user: &str,
        digits: &str,
        decision: TrustDecision,
    ) -> Result<(), Error> {
        let user = self.other_user(user)?;
        let account = self.account_of(&user, digits).await?;
        self.transaction_for(&user, move |step, user| {
            step.decide(user, Decision::Account(&account, decision))
        })
        .await?;
        self.resume(&user).await
    }

    /// Accepts or rejects the device of `user` that has this [identity key](DeviceInfo::identity_key), whatever was decided
    /// before. A rejected device can neither send nor receive, even if its user removes it and adds it again.
    ///
    /// # Errors
    ///
    /// [`Error::NoSuchDevice`] and [`Error::OwnDevice`].
    pub async fn set_device_trust(
        &self,
        user: &str,
        identity_key: &[u8],
        decision: TrustDecision,
    ) -> Result<(), Error> {
        let user = UserId::new(user)?;
        let listed = self.client.trust(&user).await?.fingerprints();
        let device = listed
            .into_iter()
            .find(|listed| listed.0 == identity_key)
            .ok_or(Error::NoSuchDevice)?;
        if user == *self.me() && device == Fingerprint::of(self.client.identity()) {
            return Err(Error::OwnDevice);
        }
        self.transaction_for(&user, move |step, user| {
            step.decide(user, Decision::Device(device, decision))
        })
        .await?;
        self.resume(&user).await
    }

    /// Lets the envelopes go on that have waited for a decision about `user`.
    pub(super) async fn resume(&self, user: &UserId) -> Result<(), Error> {
        if self.transaction_for(user, |step, user| step.gate(user)).await?.is_stale() {
            self.refresh(user, Wait::Briefly).await?;
        } else {
            self.process_held(user).await?;
        }
        Ok(())
    }

    /// The safety numbers with `user`. They are made only with a proved account key of this user, since the servers could
    /// show one of their own to both sides.
    pub(super) async fn comparison(&self, user: &UserId) -> Result<Comparison, Error> {
        if !self.transaction(|step| step.is_paired()).await? {
            return Err(Error::KeysUnavailable(Reason::AwaitingOwnDevice));
        }
        let user = user.clone();
        let comparison = self
            .with_store(move |context, store| Ok(Comparison::read(store, &context.device, &user)));
        comparison.await?.map_err(Error::from_safety_number)
    }

    async fn account_of(&self, user: &UserId, digits: &str) -> Result<AccountPublic, Error> {
        self.comparison(user).await?.account_of(digits).ok_or(Error::SafetyNumberMismatch)
    }

    /// Looks up a user whom the application has named. Fails if no account key of the user is known afterwards.
    async fn look_up_for_application(
        &self,
        user: &UserId,
        decision: Decision<'static>,
    ) -> Result<Gate, Error> {
        if user != self.me()
            && self.transaction(|step| step.tx.own_state()).await?.access_key.is_none()
        {
            // Only its own list tells a new device whether it has to wait for contacts.
            self.ensure_published().await?;
        }
        self.transaction_for(user, move |step, user| step.decide(user, decision)).await?;
        let gate = self.refreshed(user).await?;
        if gate.account().is_none() {
            if self.transaction(|step| step.awaits_contacts()).await? {
                return Err(Error::KeysUnavailable(Reason::AwaitingOwnDevice));
            }
            gate.check_user(Traffic::Payload).map_err(|reason| self.missing_keys(reason))?;
        }
        Ok(gate)
    }

    async fn refreshed(&self, user: &UserId) -> Result<Gate, Error> {
        self.refresh(user, Wait::UntilDeadline).await?;
        self.transaction_for(user, |step, user| step.gate(user)).await
    }
}
