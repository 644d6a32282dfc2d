//! Reads contacts and trust events, and records the user's decisions about them. Every decision is
//! sent to the user's other devices when the application next empties the outbox. A later decision
//! can revise it.

use oncekey_trust::{
    Decision, EventFilter, Gate, Traffic, TrustEvent,
    protocol::{ContactCode, Reason, SharedAccessKey, TrustDecision},
};
use oncekey_types::{TimestampMs, UserId};
use oncekey_x3dh::keys::AccountPublic;

use super::{Messenger, lookups::Wait};
use crate::{
    flows::{Comparison, SafetyNumbers, trust_events},
    messenger::{ContactInfo, DeviceInfo, Error},
};

impl Messenger {
    /// What this device knows about a user. Makes no network request.
    ///
    /// # Errors
    ///
    /// [`Error::InvalidUserId`] if `user` is not a valid name. An unknown user is not an error.
    pub async fn contact(&self, user: &str) -> Result<ContactInfo, Error> {
        Ok(ContactInfo::of(&self.directory().trust(&UserId::new(user)?).await?))
    }

    /// The other users whose keys this device knows, or who are blocked, sorted by name. Makes no
    /// network request.
    ///
    /// # Errors
    ///
    /// [`Error::Store`] if the key store cannot be read.
    pub async fn contacts(&self) -> Result<Vec<ContactInfo>, Error> {
        let mut records = self.transaction(|step| step.tx.known_users()).await?;
        records.retain(|record| record.user() != self.me());
        records.retain(|record| record.account().is_some() || record.is_blocked());
        Ok(records.iter().map(ContactInfo::of).collect())
    }

    /// Blocks a user until [`unblock`](Self::unblock). Makes no network request. Empty the outbox
    /// next, which tells this user's other devices.
    ///
    /// The blocked user's envelopes are dropped without a report, and that user is sent nothing,
    /// not even receipts, except one notice when a device is removed. Like anybody else, the
    /// blocked user can still fetch your public keys. If you also [forget](Self::forget) the
    /// blocked user, this device cannot pass the block on to devices that you pair later.
    ///
    /// # Errors
    ///
    /// [`Error::InvalidUserId`] or [`Error::OwnUser`] if `user` does not name another user.
    pub async fn block(&self, user: &str) -> Result<(), Error> {
        let user = self.other_user(user)?;
        self.transaction_for(&user, |step, user| step.decide(user, Decision::Block)).await?;
        self.process_held(&user).await.map(drop)
    }

    /// Lifts a [block](Self::block). Messages that the user's devices are still retransmitting will
    /// then arrive. Makes no network request. Empty the outbox next.
    ///
    /// # Errors
    ///
    /// [`Error::InvalidUserId`] or [`Error::OwnUser`] if `user` does not name another user.
    pub async fn unblock(&self, user: &str) -> Result<(), Error> {
        self.transaction_for(&self.other_user(user)?, |step, user| {
            let outcome = step.decide(user, Decision::Unblock)?;
            // We have sent the user nothing during the block, so the user may have missed the
            // removal of one of our devices, or our new access key.
            if step.gets_notices(&outcome.record)? {
                step.notify(std::slice::from_ref(user))?;
            }
            Ok(())
        })
        .await
    }

    /// Erases a user from this device: the name, the keys, all decisions about them, the sessions,
    /// and everything in the inbox or waiting to be sent. Only a [block](Self::block) stays, until
    /// `unblock`. Empty the outbox first, or the forgotten user misses the last receipts.
    ///
    /// The call makes no network request, but it rewrites the key store's file, and holds the whole
    /// file in memory while it does.
    ///
    /// The status of a message no longer names the forgotten user. If that user has not confirmed
    /// the message, [`unconfirmed_deliveries`](Self::unconfirmed_deliveries) fails instead of
    /// returning an empty list.
    ///
    /// Your other devices do not forget the user, because a stolen device must not be able to erase
    /// the keys that they have verified. The user becomes a new contact on this device with the
    /// next message in either direction, or when you make a new decision about the user on another
    /// device. Since the old sessions are gone, the contact then gets a trust event that they were
    /// replaced.
    ///
    /// # Errors
    ///
    /// [`Error::InvalidUserId`] or [`Error::OwnUser`] if `user` does not name another user.
    pub async fn forget(&self, user: &str) -> Result<(), Error> {
        let user = self.other_user(user)?;
        self.with_store(move |context, store| {
            context.transact(store, |step| {
                // Sync pending decisions, such as a block, to our other devices before the record
                // is erased.
                step.send_statements()?;
                step.cancel_waiting_for(&user)?;
                step.tx.forget_user(&context.device, &user)
            })?;
            store.vacuum()
        })
        .await
    }

    /// The code with which others verify this user, and begin a conversation without telling the
    /// servers who they are.
    ///
    /// # Errors
    ///
    /// * [`Error::KeysUnavailable`] with [`Reason::AwaitingOwnDevice`] until a newly paired device
    ///   has received its pairing proof and the access key.
    /// * The errors of [`sync`](Self::sync) if the device has never synced.
    pub async fn contact_code(&self) -> Result<ContactCode, Error> {
        self.ensure_published().await?;

        let waiting = || Error::KeysUnavailable(Reason::AwaitingOwnDevice);
        let own = self.directory().trust(self.me()).await?;
        let account = own.verified_account().ok_or_else(waiting)?;
        let list = own.list().ok_or(Error::NotPaired)?.seq();

        self.replace_outdated_access_key().await?;
        let state = self.transaction(|step| step.tx.own_state()).await?;
        let in_use = state.access_key.ok_or_else(waiting)?;
        let access_key = SharedAccessKey { key: in_use.key, list, version: in_use.version };
        Ok(ContactCode { user: self.me().clone(), account, access_key })
    }

    /// Pins the account key in `code` as the [verified](crate::Verification::Verified) key of
    /// `user`, whatever was pinned or decided before. Requests about that user are anonymous for as
    /// long as the servers accept the code's access key. Empty the outbox next.
    ///
    /// `user` is the person whom this device's user means to add. Do not take it from the code
    /// without asking, because anybody can make a code under any name.
    ///
    /// The code must come from its user, in person or over a channel that you trust. It is stored
    /// before any request, so this also works while the servers are down.
    ///
    /// # Errors
    ///
    /// After these errors, nothing is stored:
    ///
    /// * [`Error::InvalidUserId`] or [`Error::OwnUser`] if `user` does not name another user.
    /// * [`Error::ContactCodeMismatch`] if the code belongs to somebody other than `user`.
    /// * [`Error::KeysUnavailable`] with [`Reason::Blocked`] if `user` is blocked.
    ///
    /// After these errors, the code is stored, but messages wait. Ask for a new code.
    ///
    /// * [`Error::AccountMismatch`] if the code is out of date or the servers lie.
    /// * [`Error::KeysUnavailable`] with [`Reason::AccessKeyRefused`] if the servers refuse the
    ///   code's access key and [`Config::token_fallback`](crate::Config::token_fallback) is off.
    pub async fn add_contact(&self, user: &str, code: &ContactCode) -> Result<(), Error> {
        let user = self.other_user(user)?;
        if code.user != user {
            return Err(Error::ContactCodeMismatch);
        }
        if self.directory().trust(&user).await?.is_blocked() {
            return Err(Error::KeysUnavailable(Reason::Blocked));
        }

        let code = code.clone();
        self.transaction_for(&user, move |step, user| step.decide(user, Decision::ScanCode(&code)))
            .await?;

        let gate = self.refreshed_gate(&user).await?;
        if gate.is_undecided() {
            return Err(Error::AccountMismatch);
        }
        if gate.failure() == Some(Reason::AccessKeyRefused) && !self.core.config.token_fallback {
            return Err(Error::KeysUnavailable(Reason::AccessKeyRefused));
        }
        Ok(())
    }

    /// Lets this device fall back to its token for `user`, although
    /// [`Config::token_fallback`](crate::Config::token_fallback) is off. The servers then learn who
    /// wants to talk to whom. The permission ends when an access key works again.
    ///
    /// # Errors
    ///
    /// The call looks the user up at once, and fails like [`devices`](Self::devices) if no keys of
    /// the user are known afterwards.
    pub async fn allow_identified_lookup(&self, user: &str) -> Result<(), Error> {
        self.look_up_for_application(&UserId::new(user)?, Decision::AllowIdentifiedLookup)
            .await
            .map(drop)
    }

    /// The devices of a user, who may be this device's own. If the servers cannot be reached,
    /// returns the last known list.
    ///
    /// # Errors
    ///
    /// * [`Error::InvalidUserId`] if `user` is not a valid name.
    /// * [`Error::KeysUnavailable`] or [`Error::Servers`] if no device list is known and none can
    ///   be read.
    /// * The errors of [`sync`](Self::sync) if the device has never synced.
    pub async fn devices(&self, user: &str) -> Result<Vec<DeviceInfo>, Error> {
        let user = UserId::new(user)?;
        let gate = self.look_up_for_application(&user, Decision::LookUp).await?;
        if gate.list().is_none() {
            gate.check_user(Traffic::Payload).map_err(|reason| self.missing_keys(reason))?;
        }

        let last_active =
            if user == *self.me() { self.publisher.last_active().await.ok() } else { None };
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

    /// The safety number that this user and `user` compare, as 60 digits or as a QR code. It covers
    /// all their devices, and changes only when one of them resets the account key. If it matches,
    /// call [`mark_verified`](Self::mark_verified).
    ///
    /// # Errors
    ///
    /// * [`Error::InvalidUserId`] if `user` is not a valid name.
    /// * [`Error::KeysUnavailable`] or [`Error::Servers`] if the user's keys are not known and
    ///   cannot be read. The reason is [`Reason::AwaitingOwnDevice`] until this device has the
    ///   proof of its pairing.
    /// * The errors of [`sync`](Self::sync) if the device has never synced.
    pub async fn safety_number(&self, user: &str) -> Result<SafetyNumbers, Error> {
        let user = UserId::new(user)?;
        self.look_up_for_application(&user, Decision::LookUp).await?;
        Ok(self.comparison(&user).await?.numbers())
    }

    /// Marks an account key of `user` as [verified](crate::Verification::Verified), after both
    /// users have seen the same [safety number](Self::safety_number). Read the inbox and empty the
    /// outbox next.
    ///
    /// `digits` is the number that they have compared; whitespace is ignored. It selects the key to
    /// verify: the pinned key, or a new key that awaits a decision.
    ///
    /// # Errors
    ///
    /// * [`Error::SafetyNumberMismatch`] if `digits` matches neither key.
    /// * [`Error::KeysUnavailable`] if no account key of `user` is known, or this device still
    ///   lacks the proof of its pairing.
    /// * [`Error::InvalidUserId`] or [`Error::OwnUser`] if `user` does not name another user.
    pub async fn mark_verified(&self, user: &str, digits: &str) -> Result<(), Error> {
        let user = self.other_user(user)?;
        let account = self.account_of(&user, digits).await?;
        self.transaction_for(&user, move |step, user| {
            step.decide(user, Decision::Verify(&account))
        })
        .await?;
        self.resume(&user).await
    }

    /// Revises a decision about the account key whose [safety number](Self::safety_number) has
    /// these `digits`. An accepted key is used, but does not count as verified. After rejecting,
    /// messages to and from the user wait until a key is accepted or verified.
    ///
    /// # Errors
    ///
    /// The same as for [`mark_verified`](Self::mark_verified).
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

    /// All open trust events, including those that were acknowledged and still need a decision.
    /// Makes no network request.
    ///
    /// # Errors
    ///
    /// [`Error::Store`] if the key store cannot be read.
    pub async fn trust_events(&self) -> Result<Vec<TrustEvent>, Error> {
        self.list_events(EventFilter::Open).await
    }

    /// Resolves a trust event with the user's decision, and releases the messages that were waiting
    /// for it. Read the inbox and empty the outbox next.
    /// [`set_account_trust`](Self::set_account_trust) can revise the decision later. An event that
    /// [needs no decision](TrustEvent::needs_decision) is only acknowledged.
    ///
    /// # Errors
    ///
    /// [`Error::EventClosed`] if the keys have changed again since the event was shown.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use oncekey_client::{Error, Messenger, TrustDecision};
    /// # fn ask_user(_question: &str) -> TrustDecision { TrustDecision::Reject }
    /// # async fn decide(chat: &Messenger) -> Result<(), Error> {
    /// for event in chat.trust_events().await? {
    ///     if event.needs_decision() {
    ///         // Never accept automatically: the new key may be an attacker's.
    ///         let decision = ask_user(&event.to_string());
    ///         chat.resolve(&event, decision).await?;
    ///     }
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub async fn resolve(&self, event: &TrustEvent, decision: TrustDecision) -> Result<(), Error> {
        let shown = event.clone();
        let outcome = self.transaction_for(&event.user, move |step, user| {
            step.decide(user, Decision::Resolve(&shown, decision))
        });
        outcome.await?.verdict.map_err(|_| Error::EventClosed)?;
        self.resume(&event.user).await
    }

    pub(super) async fn list_events(&self, filter: EventFilter) -> Result<Vec<TrustEvent>, Error> {
        self.with_store(move |context, store| trust_events(store, &context.device, filter)).await
    }

    /// Releases the envelopes that were waiting for a decision about `user`.
    async fn resume(&self, user: &UserId) -> Result<(), Error> {
        let is_stale = self.transaction_for(user, |step, user| step.gate(user)).await?.is_stale();
        if is_stale {
            self.refresh(user, Wait::Briefly).await?;
        } else {
            self.process_held(user).await?;
        }
        Ok(())
    }

    /// Computes the safety numbers with `user`, but only after a pairing has verified our own
    /// account key. Until then, this device knows that key only from the servers. They could show
    /// the same forged key to this device and to the contact, and the numbers would match.
    async fn comparison(&self, user: &UserId) -> Result<Comparison, Error> {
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

    /// Looks up a user whom the application has asked about. Fails if no account key of the user is
    /// known afterwards.
    async fn look_up_for_application(
        &self,
        user: &UserId,
        decision: Decision<'static>,
    ) -> Result<Gate, Error> {
        if user != self.me() && self.transaction(|step| step.awaits_initial_sync()).await? {
            // A device that has never synced does not know yet whether it is its user's first
            // device, or must wait for the contacts from another one. Registering settles that.
            self.ensure_published().await?;
        }

        self.transaction_for(user, move |step, user| step.decide(user, decision)).await?;
        let gate = self.refreshed_gate(user).await?;
        if gate.account().is_none() {
            if self.transaction(|step| step.awaits_initial_sync()).await? {
                return Err(Error::KeysUnavailable(Reason::AwaitingOwnDevice));
            }
            gate.check_user(Traffic::Payload).map_err(|reason| self.missing_keys(reason))?;
        }
        Ok(gate)
    }

    async fn refreshed_gate(&self, user: &UserId) -> Result<Gate, Error> {
        self.refresh(user, Wait::UntilDeadline).await?;
        self.transaction_for(user, |step, user| step.gate(user)).await
    }
}
