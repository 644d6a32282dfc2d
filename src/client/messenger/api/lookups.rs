//! Refreshes the trust records from the servers.

use std::pin::{Pin, pin};

use futures_util::future::{Either, maybe_done, select};
use oncekey_api::Code;
use oncekey_types::{AccessKey, UserId};

use super::Messenger;
use crate::{
    flows::{Flow, ListError, concurrently},
    keystore::queues::HeldId,
    messenger::{
        Error, Received,
        steps::{HeldKeys, Processed},
    },
    protocol::Reason,
    transport::{CallError, Patience},
    trust::{Decision, Evidence, Gate, Lookup, LookupFailure, Traffic},
};

/// How long to wait for servers that hang.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Wait {
    /// Waits a few seconds if messages can be sent without the lookup, or if the previous lookup found the servers
    /// unavailable. Otherwise waits until the transport detects an outage.
    Briefly,
    UntilOutage,
    /// Waits even during an outage, because the application has explicitly asked for this lookup.
    UntilDeadline,
}

/// What a refresh reads from the key store before it calls the servers.
struct RefreshPlan {
    gate: Gate,
    lookups: Vec<Lookup>,
    held: Vec<HeldId>,
}

/// How the lookups of a plan have ended.
enum LookupResult {
    Unanswered,
    AllRefused,
    /// The servers have answered the lookup that carried this access key. `None` stands for the identified lookup.
    Answered(Option<AccessKey>),
}

impl LookupResult {
    /// Whether the access keys of the held envelopes have been tried, and the user's record has adopted none.
    fn has_refused_held_keys(&self, gate: &Gate) -> bool {
        let is_refused = gate.failure() == Some(Reason::AccessKeyRefused);
        let key_in_use = gate.lookup().and_then(|lookup| lookup.access_key());
        match self {
            Self::Unanswered => false,
            Self::AllRefused => is_refused,
            Self::Answered(key) => is_refused && *key != key_in_use,
        }
    }
}

impl Messenger {
    /// Runs `requests`, or returns none when the timeout that `patience` selects is over. All requests of `send`,
    /// `receive` and `outbox` go through here, so that an outage delays them only once.
    pub(super) async fn with_patience<F: Future>(
        &self,
        patience: Patience,
        requests: Pin<Box<F>>,
    ) -> Option<F::Output> {
        match select(Box::pin(self.client.transport.give_up(patience)), requests).await {
            Either::Left(_) => None,
            Either::Right((output, _)) => Some(output),
        }
    }

    /// The error for a user whose keys are missing for this `reason`. It keeps the cause of an outage.
    pub(super) fn missing_keys(&self, reason: Reason) -> Error {
        let outage = self.client.transport.outage().filter(|_| reason == Reason::Unavailable);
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

    /// Looks a user up, and then processes the envelopes that are held for the user. Fails only if the key store fails.
    /// A failure of the servers is stored in the trust record, and is reported as the reason why messages wait.
    pub(super) fn refresh<'a>(
        &'a self,
        user: &'a UserId,
        wait: Wait,
    ) -> Flow<'a, Vec<(HeldId, Received)>, Error> {
        Box::pin(async move {
            match self.plan_refresh(user).await? {
                Some(plan) if user == self.me() => {
                    Box::pin(self.look_up_own_user(plan, wait)).await?
                }
                Some(plan) => Box::pin(self.look_up(plan, wait)).await?,
                None => {}
            }
            self.process_held(user).await
        })
    }

    /// None if the servers must not be asked now.
    async fn plan_refresh(&self, user: &UserId) -> Result<Option<RefreshPlan>, Error> {
        self.transaction_for(user, |step, user| {
            let mut held_keys = HeldKeys::default();
            if user == step.me() {
                step.decide(user, Decision::LookUp)?;
            } else {
                held_keys = step.held_keys(user)?;
            }
            let gate = step.gate(user)?;
            let mut lookups = gate.lookups(&held_keys.keys);
            let awaits_contacts = user != step.me() && step.awaits_contacts()?;
            if awaits_contacts {
                lookups.retain(|lookup| lookup.access_key().is_some());
            }
            if gate.is_blocked() {
                return Ok(None);
            }
            if awaits_contacts && lookups.is_empty() {
                return Ok(None);
            }
            Ok(Some(RefreshPlan { gate, lookups, held: held_keys.envelopes }))
        })
        .await
    }

    async fn look_up(
        &self,
        RefreshPlan { gate, lookups, held }: RefreshPlan,
        wait: Wait,
    ) -> Result<(), Error> {
        let began = self.client.now();
        let mut failure = Some(LookupFailure::Unavailable);
        let requests = Box::pin(self.try_lookups(lookups, &mut failure));
        let can_go_without = gate.check_user(Traffic::Payload).is_ok();
        let has_waited = gate.failure() == Some(Reason::Unavailable);
        let result = match wait {
            Wait::Briefly if can_go_without || has_waited => {
                self.with_patience(Patience::Brief, requests).await
            }
            Wait::Briefly | Wait::UntilOutage => {
                self.with_patience(Patience::UntilOutage, requests).await
            }
            Wait::UntilDeadline => Some(requests.await),
        };
        let result = result.unwrap_or(Ok(LookupResult::Unanswered))?;
        self.transaction_for(gate.user(), move |step, user| {
            if let Some(failure) = failure {
                step.apply(user, Evidence::LookupFailed(failure, began))?;
            }
            let gate = step.gate(user)?;
            if result.has_refused_held_keys(&gate) {
                for number in held {
                    step.tx.mark_key_refused(number)?;
                }
            }
            if gate.check_user(Traffic::Payload).is_ok() {
                step.tx.wake(Some(user), step.now)?;
            }
            Ok(())
        })
        .await
    }

    /// Tries the `lookups` in order, and moves on to the next only if the servers refuse the access key. `failure` is
    /// updated after each refusal, so that the refusal counts even if the caller stops waiting for the next attempt.
    async fn try_lookups(
        &self,
        lookups: Vec<Lookup>,
        failure: &mut Option<LookupFailure>,
    ) -> Result<LookupResult, Error> {
        for lookup in lookups {
            let key = lookup.access_key();
            let latest = match self.client.look_up(lookup).await {
                Ok(_) => None,
                Err(ListError::Store(error)) => return Err(error.into()),
                Err(ListError::Call(error)) => Some(failure_of(&error)),
                // The trust record has the refusal.
                Err(error) => {
                    tracing::warn!(%error, "the devices that the servers show for a user are refused");
                    None
                }
            };
            if latest == Some(LookupFailure::Unavailable) {
                return Ok(LookupResult::Unanswered);
            }
            *failure = latest;
            if latest != Some(LookupFailure::AccessKeyRefused) {
                return Ok(LookupResult::Answered(key));
            }
        }
        *failure = Some(LookupFailure::AccessKeyRefused);
        Ok(LookupResult::AllRefused)
    }

    /// Looks up this device's own user, and compares the access key with the servers' in the same round trip.
    async fn look_up_own_user(&self, plan: RefreshPlan, wait: Wait) -> Result<(), Error> {
        let list_before = plan.gate.list().cloned();
        let is_settled = plan.gate.failure().is_none() && list_before.is_some();
        let mut looking_up = pin!(self.look_up(plan, wait));
        let mut comparing = pin!(maybe_done(self.try_to_agree_on_access_key()));
        if !is_settled {
            looking_up.await?;
        } else if let Either::Left((result, _)) =
            select(looking_up.as_mut(), comparing.as_mut()).await
        {
            result?;
        } else {
            looking_up.await?;
        }
        let own = self.client.trust(self.me()).await?;
        // Without a quorum, the comparison would only run into its timeout.
        if own.failure().is_none() {
            comparing.as_mut().await;
            comparing.take_output().transpose()?;
            // The list has changed, and it determines whether this device may generate an access key.
            if is_settled && own.list() != list_before.as_ref() {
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
        if user == self.me() && !all.is_empty() {
            self.adopt_next_access_key().await?;
        }
        let mut outcomes = Vec::new();
        for (number, processed) in &all {
            outcomes.push((*number, self.note_outcome(processed)));
        }
        Ok(outcomes)
    }

    /// Counts a failed handshake for the device's report, schedules any refill or retry that the envelope has made
    /// necessary, and returns the outcome for the application.
    pub(super) fn note_outcome(&self, processed: &Processed) -> Received {
        if let Some(failure) = processed.failure {
            self.client.count(failure);
        }
        if let Some(left) = processed.prekeys_left {
            self.refiller.note(&self.client, left);
        }
        self.rescheduled.notify_waiters();
        processed.received
    }
}

fn failure_of(error: &CallError) -> LookupFailure {
    match error.refusal().map(|problem| problem.code) {
        Some(Code::UnknownUser | Code::MalformedPath) => LookupFailure::UnknownUser,
        Some(Code::AccessKeyInvalid) => LookupFailure::AccessKeyRefused,
        _ => {
            tracing::warn!(%error, "the devices of a user could not be read");
            LookupFailure::Unavailable
        }
    }
}
