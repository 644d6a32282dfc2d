//! Refreshes trust records by looking up the users' device lists on the servers.
//!
//! A user's *gate* is the trust record, with the checks of whether the user may be written to or
//! read from. An incoming envelope that the gate does not accept yet is *held*, and is processed
//! again after each lookup of its sender.

use std::pin::pin;

use futures_util::future::{Either, maybe_done, select};
use oncekey_http::Patience;
use oncekey_trust::{
    Evidence, Gate, Lookup, LookupFailure, Traffic,
    protocol::{ListChange, Reason},
};
use oncekey_types::UserId;

use super::Messenger;
use crate::{
    flows::{Flow, ListError, WriteError, concurrently},
    keystore::queues::HeldId,
    messenger::{
        Error, Received,
        steps::{HeldKey, Processed},
    },
};

/// How long to wait for servers that hang.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Wait {
    /// Waits a few seconds if messages can be sent without the lookup, or if the previous lookup
    /// found the servers unavailable. Otherwise waits until the transport detects an outage.
    Briefly,
    /// Waits until the transport detects an outage.
    UntilOutage,
    /// Waits even during an outage, because the application has explicitly asked for this lookup.
    UntilDeadline,
}

/// What a refresh reads from the key store before it calls the servers.
struct RefreshPlan {
    gate: Gate,
    lookups: Vec<Lookup>,
    held_keys: Vec<HeldKey>,
}

impl Messenger {
    /// Returns the error for a user whose keys are missing for this `reason`. During an outage, it
    /// returns the transport's error instead, which tells the application the cause.
    pub(super) fn missing_keys(&self, reason: Reason) -> Error {
        let outage = self.core.transport.outage().filter(|_| reason == Reason::Unavailable);
        outage.map_or(Error::KeysUnavailable(reason), Error::from_call)
    }

    pub(super) async fn refresh_all(&self, users: &[UserId], wait: Wait) -> Result<(), Error> {
        let results =
            concurrently(users.iter().map(|user| self.refresh(user, wait)).collect()).await;
        results.into_iter().try_for_each(|result| result.map(drop))
    }

    pub(super) async fn refresh_own_user(&self) -> Result<(), Error> {
        self.refresh(self.me(), Wait::UntilDeadline).await.map(drop)
    }

    /// Like [`refresh_own_user`](Self::refresh_own_user), but does not compare the access key.
    pub(super) async fn refresh_own_devices(&self) -> Result<(), Error> {
        if let Some(plan) = self.plan_refresh(self.me()).await? {
            self.look_up(plan, Wait::UntilDeadline).await?;
            self.transaction(|step| step.announce_devices()).await?;
        }
        self.process_held(self.me()).await.map(drop)
    }

    /// Looks a user up, and then processes the envelopes that are held for the user. Fails only if
    /// the key store fails. A failure of the servers is stored in the trust record, and is reported
    /// as the reason why messages wait.
    pub(super) fn refresh<'a>(
        &'a self,
        user: &'a UserId,
        wait: Wait,
    ) -> Flow<'a, Vec<(HeldId, Received)>, Error> {
        Box::pin(async move {
            self.refresh_trust(user, wait).await?;
            self.process_held(user).await
        })
    }

    /// The lookup of a [`refresh`](Self::refresh).
    pub(super) async fn refresh_trust(&self, user: &UserId, wait: Wait) -> Result<(), Error> {
        match self.plan_refresh(user).await? {
            Some(plan) if user == self.me() => Box::pin(self.look_up_own_user(plan, wait)).await,
            Some(plan) => Box::pin(self.look_up(plan, wait)).await,
            None => Ok(()),
        }
    }

    /// Looks up the contacts who must learn of a removal, but whose devices this one has never seen
    /// because another device has blocked them first.
    pub(super) async fn look_up_unseen_contacts(&self) -> Result<(), Error> {
        for gate in self.transaction(|step| step.untrusted_contacts()).await? {
            if gate.possible_devices().is_empty() {
                let plan = RefreshPlan { lookups: gate.lookups(&[]), gate, held_keys: Vec::new() };
                Box::pin(self.look_up(plan, Wait::UntilDeadline)).await?;
            }
        }
        Ok(())
    }

    /// Chooses the credentials for a lookup of `user`. Returns `None` if the user must not be
    /// looked up now.
    async fn plan_refresh(&self, user: &UserId) -> Result<Option<RefreshPlan>, Error> {
        self.transaction_for(user, |step, user| {
            let gate = step.gate(user)?;
            if gate.is_blocked() {
                return Ok(None);
            }

            let is_own = user == step.me();
            let held_keys = if is_own { Vec::new() } else { step.held_keys(user)? };
            let keys = Vec::from_iter(held_keys.iter().map(|held| held.candidate.clone()));
            let mut lookups = gate.lookups(&keys);

            // A newly paired device does not identify itself with its token until it has received
            // the contacts. They may include this user's access key, which allows an anonymous
            // lookup.
            if !is_own && step.awaits_initial_sync()? {
                lookups.retain(|lookup| lookup.access_key().is_some());
                if lookups.is_empty() {
                    return Ok(None);
                }
            }

            Ok(Some(RefreshPlan { gate, lookups, held_keys }))
        })
        .await
    }

    /// Runs the planned lookup. The directory applies the servers' reply to the trust record. This
    /// function records a timeout and the refused access keys, and resumes the user's postponed
    /// deliveries if they can now be sent.
    async fn look_up(&self, plan: RefreshPlan, wait: Wait) -> Result<(), Error> {
        let RefreshPlan { gate, lookups, held_keys } = plan;
        let began = self.core.now();
        let mut refused = Vec::new();
        let requests =
            Box::pin(self.directory().look_up(gate.user(), lookups, |key| refused.push(key)));

        let can_send_anyway = gate.check_user(Traffic::Payload).is_ok();
        let was_unavailable = gate.failure() == Some(Reason::Unavailable);
        let result = match wait {
            Wait::Briefly if can_send_anyway || was_unavailable => {
                self.with_patience(Patience::Brief, requests).await
            }
            Wait::Briefly | Wait::UntilOutage => {
                self.with_patience(Patience::UntilOutage, requests).await
            }
            Wait::UntilDeadline => Some(requests.await),
        };

        let has_timed_out = result.is_none();
        let is_answered = match result {
            None => false,
            Some(Ok(_)) => true,
            Some(Err(ListError::Store(error))) => return Err(error.into()),
            Some(Err(error)) => {
                tracing::warn!(%error, "the lookup of a user has failed");
                !error.is_retryable()
            }
        };

        self.transaction_for(gate.user(), move |step, user| {
            if has_timed_out {
                let failure = LookupFailure::NoReply;
                step.apply(user, Evidence::LookupFailed(failure, began, step.policy))?;
            }

            // Stop trying the access keys from held envelopes that the servers have refused.
            let gate = step.gate(user)?;
            if step.policy.token_fallback {
                step.mark_keys_refused(&held_keys, &refused)?;
            } else if is_answered && gate.failure() == Some(Reason::AccessKeyRefused) {
                step.give_up_keys(&gate, &held_keys)?;
            }

            if gate.check_user(Traffic::Payload).is_ok() {
                step.tx.wake(Some(user), step.now)?;
            }
            Ok(())
        })
        .await
    }

    /// Looks up this device's own user, and compares the access key with the servers' in the same
    /// round trip.
    async fn look_up_own_user(&self, plan: RefreshPlan, wait: Wait) -> Result<(), Error> {
        let list_before = plan.gate.list().cloned();
        let is_concurrent = plan.gate.failure().is_none() && list_before.is_some();
        let mut looking_up = pin!(self.look_up(plan, wait));
        let mut comparing = pin!(maybe_done(self.try_to_agree_on_access_key()));

        // If the previous lookup has succeeded, the servers are probably up, so run the comparison
        // concurrently. Otherwise start it only after this lookup. All three branches end as soon
        // as the lookup is complete, even if the comparison is not.
        if !is_concurrent {
            looking_up.await?;
        } else if let Either::Left((result, _)) =
            select(looking_up.as_mut(), comparing.as_mut()).await
        {
            result?;
        } else {
            looking_up.await?;
        }

        let own = self.directory().trust(self.me()).await?;
        // Finish the comparison, unless the lookup has failed. The servers then probably lack a
        // quorum, and the comparison would only run into its timeout.
        if own.failure().is_none() {
            comparing.as_mut().await;
            comparing.take_output().transpose()?;
            // The device list decides whether this device may generate an access key. If it has
            // changed, the concurrent comparison may have used the old list, so compare again.
            if is_concurrent && own.list() != list_before.as_ref() {
                self.try_to_agree_on_access_key().await?;
            }
        }

        self.transaction(|step| step.announce_devices()).await
    }

    /// Reads, refuses or keeps the envelopes that are held for `user`.
    pub(super) async fn process_held(
        &self,
        user: &UserId,
    ) -> Result<Vec<(HeldId, Received)>, Error> {
        let held_for = user.clone();
        let all =
            self.with_store(move |context, store| context.process_held(store, &held_for)).await?;

        let mut outcomes = Vec::new();
        for (number, processed) in &all {
            outcomes.push((*number, self.note_outcome(processed).await?));
        }

        // This comes last, because the envelopes of a departed device no longer change settings.
        if user == self.me() && self.core.device.account().is_some() {
            Box::pin(self.sign_logouts()).await?;
        }
        Ok(outcomes)
    }

    /// Names the user's devices that have logged out as departed, because they cannot sign that
    /// themselves. After a failure of the servers, the next `sync` tries again.
    async fn sign_logouts(&self) -> Result<(), Error> {
        let own = self.directory().trust(self.me()).await?;
        for device in own.unsigned_logouts().into_iter().filter(|_| own.failure().is_none()) {
            match self.publisher.change_devices(&ListChange::LogOut(Box::new(device))).await {
                Ok(_) => {}
                Err(error @ WriteError::Store(_)) => return Err(Error::from_write(error)),
                Err(error) => tracing::warn!(%error, "the device list does not name a logout yet"),
            }
        }
        Ok(())
    }

    /// Does the work that follows an envelope's transaction: counts a failed handshake, triggers a
    /// refill of prekeys, and checks a new access key. Returns the outcome for the application.
    pub(super) async fn note_outcome(&self, processed: &Processed) -> Result<Received, Error> {
        if let Some(failure) = processed.failure {
            self.core.count(failure);
        }
        if let Some(left) = processed.prekeys_left {
            self.refiller.note(&self.publisher, left);
        }
        if processed.has_new_access_key {
            self.try_to_agree_on_access_key().await?;
        }
        self.rescheduled.notify_waiters();
        Ok(processed.received)
    }
}
