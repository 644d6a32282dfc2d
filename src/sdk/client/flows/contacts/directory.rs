//! Asks the servers about users, and applies each answer or failure to the user's trust record.
//!
//! A request about another user carries either that user's access key, which is anonymous, or our
//! token, which identifies us. The *gate* ([`Gate`]) reads the trust record and lists the
//! credentials to try, each as a [`Lookup`]: first the access keys, and then the token, if it is
//! allowed. Only [`Directory::call`] falls back from a refused key to the token.
//!
//! **An access key only hides who asks. It is no permission to exchange messages.**

use std::sync::Arc;

use bytes::Bytes;
use oncekey_api::{Code, keys::AccountKeyReset, path, user::User};
use oncekey_http::{Call, Credentials, Method, Response};
use oncekey_tlog::TlogPolicy;
use oncekey_trust::{
    Decision, Evidence, Gate, Lookup, LookupFailure, Outcome, PendingReset, ServersClaim,
    ShownUser, TrustRecord, is_day_over,
};
use oncekey_types::{AccessKey, Epoch, TimestampMs, UserId};
use serde::de::DeserializeOwned;

use super::ListError;
use crate::{
    flows::{
        Core, Flow,
        calls::{concurrently, is_refused_with},
    },
    keystore::KeyStoreError,
};

/// The maximum number of users that one maintenance run checks against the transparency log.
const CHECKS_MAX: u32 = 16;

/// Reads the trust records, and keeps them up to date with the servers.
#[derive(Clone, Copy)]
pub(crate) struct Directory<'a> {
    core: &'a Core,
}

impl<'a> Directory<'a> {
    pub(crate) fn new(core: &'a Core) -> Self {
        Self { core }
    }

    pub(crate) async fn trust(self, user: &UserId) -> Result<TrustRecord, KeyStoreError> {
        let user = user.clone();
        self.core.run_on_store(move |store| store.trust(&user)).await
    }

    pub(in crate::flows) async fn gate(self, user: &UserId) -> Result<Gate, KeyStoreError> {
        Ok(self.gate_of(self.trust(user).await?))
    }

    /// Returns the gate for `record` as of the last reading of the clock.
    ///
    /// This gate trusts our own user's account key on first use, because a `Client` never receives
    /// the pairing proof that would verify that key. A messenger does, and applies its own,
    /// stricter gate before it sends or reads.
    pub(in crate::flows) fn gate_of(self, record: TrustRecord) -> Gate {
        let time = self.core.store.time();
        Gate::new(record, self.core.user(), self.core.config.policy(), time.now)
            .with_clock_set_back(time.set_back)
            .without_pairing()
    }

    /// Notes that the application relies on the keys of `user`, so that their changes are reported.
    pub(in crate::flows) async fn make_known(self, user: &UserId) -> Result<Gate, KeyStoreError> {
        let mut record = self.trust(user).await?;
        if !record.is_known() {
            record = self.apply(user, (), |()| Evidence::Decision(Decision::LookUp)).await?.record;
        }
        Ok(self.gate_of(record))
    }

    /// Looks up a user with all the credentials that the gate allows.
    pub(crate) async fn refresh(self, user: &UserId) -> Result<TrustRecord, ListError> {
        let lookups = self.gate(user).await?.lookups(&[]);
        self.look_up(user, lookups, |_| {}).await
    }

    /// Looks up a user with the first of the `lookups` that the servers accept.
    pub(crate) fn look_up(
        self,
        user: &'a UserId,
        lookups: Vec<Lookup>,
        on_refusal: impl FnMut(AccessKey) + Send + 'a,
    ) -> Flow<'a, TrustRecord, ListError> {
        Box::pin(async move {
            let began = self.core.now();

            // A stale list is signed too, and the trust record refuses one that is older than ours.
            // A rate limit on an access key ends the call at once, with or without a fallback.
            let get = |credentials| Call {
                has_fallback: matches!(credentials, Credentials::AccessKey(_)),
                ..Call::new(Method::Get, path::user(user), Bytes::new(), credentials)
                    .allowing_stale()
            };
            let is_anonymous = lookups.iter().all(|lookup| lookup.access_key().is_some());
            let (lookup, response) = match self.call::<User>(lookups, get, on_refusal).await {
                Ok(answered) => answered,
                Err(error) => {
                    self.note_failure(user, &error, began, is_anonymous).await?;
                    return Err(error);
                }
            };

            // The response may have announced that the cluster was restored from a backup, which
            // begins a new epoch with a new transparency log. Store the epoch before relying on
            // that log. Otherwise the servers could switch back to the old log after this device
            // restarts.
            let log = self.tlog_policy();
            self.core.save_signed_epoch().await?;

            let shown = ShownUser::parse(response.reply, user, log.as_ref(), self.core.now());
            let claim = ServersClaim { lookup, began, epoch: self.core.transport.epoch(), shown };
            let data = (claim, self.core.config.policy());
            let outcome = self
                .apply(user, data, |(claim, policy)| Evidence::Response(claim, *policy))
                .await?;
            outcome.verdict?;
            Ok(outcome.record)
        })
    }

    /// Sends a request about a user with the credentials of each of the `lookups` in turn. Returns
    /// the first response, together with the lookup that got it.
    ///
    /// A refused access key is recorded at once, so that it is not sent again even if the caller
    /// stops waiting. We also fall back to the token if the key stays rate-limited: all holders of
    /// a key share its limit, and one of them must not be able to lock the others out. An outage
    /// never causes a fallback.
    pub(in crate::flows) async fn call<R: DeserializeOwned + Send>(
        self,
        lookups: Vec<Lookup>,
        request: impl Fn(Credentials) -> Call,
        mut on_refusal: impl FnMut(AccessKey),
    ) -> Result<(Lookup, Response<R>), ListError> {
        let may_use_token = lookups.iter().any(|lookup| lookup.access_key().is_none());
        for lookup in lookups {
            let key = lookup.access_key();
            let mut call = request(key.map_or(Credentials::Token, Credentials::AccessKey));
            let has_fallback = key.is_some() && may_use_token;
            call.has_fallback |= has_fallback;
            let error = match self.core.transport.call(&call).await {
                Ok(response) => return Ok((lookup, response)),
                Err(error) => error,
            };

            let user = lookup.user().clone();
            if let Some(key) = key
                && is_refused_with(&error, &[Code::AccessKeyInvalid])
            {
                on_refusal(key);
                self.apply(&user, lookup, |lookup| Evidence::KeyRefused(lookup)).await?;
            } else if has_fallback && error.is_rate_limit() {
                self.apply(&user, lookup, |lookup| Evidence::KeyRateLimited(lookup)).await?;
            } else {
                return Err(error.into());
            }
        }
        Err(ListError::NoAccessKey)
    }

    async fn note_failure(
        self,
        user: &UserId,
        error: &ListError,
        began: TimestampMs,
        is_anonymous: bool,
    ) -> Result<(), KeyStoreError> {
        // A malformed path means that no user can have such a name.
        let no_such_user = [Code::UnknownUser, Code::MalformedPath];
        let failure = match error {
            ListError::NoAccessKey => LookupFailure::AccessKeyRefused,
            ListError::Call(error) if is_refused_with(error, &no_such_user) => {
                LookupFailure::UnknownUser(self.core.transport.epoch())
            }
            // A stolen device has the access key too, and could use up its limit to hide its
            // removal. So that must not pass for an outage, in which the pinned list stays in use.
            ListError::Call(error) if is_anonymous && error.is_rate_limit() => {
                LookupFailure::AccessKeyRefused
            }
            ListError::Call(error) if !error.has_reply() => LookupFailure::NoReply,
            _ => LookupFailure::Unavailable,
        };

        let data = (failure, began, self.core.config.policy());
        self.apply(user, data, |&(failure, began, policy)| {
            Evidence::LookupFailed(failure, began, policy)
        })
        .await?;
        Ok(())
    }

    /// Returns the policy for verifying proofs from the transparency log. Each epoch has its own
    /// log, and we use that of the newest epoch that the operator has signed. So servers cannot
    /// start a fresh log just by claiming a new epoch.
    fn tlog_policy(self) -> Option<TlogPolicy> {
        let epoch = self.core.transport.signed_epoch().map_or(Epoch::FIRST, |signed| signed.epoch);
        self.core.config.tlog_policy.as_ref().map(|policy| policy.following(epoch))
    }

    /// Looks up the users whom the transparency log has not confirmed yet. Once a day, it also
    /// looks up this device's own user.
    pub(in crate::flows) async fn check_lists(self) -> Result<(), KeyStoreError> {
        if self.core.config.tlog_policy.is_none() {
            return Ok(());
        }

        let me = self.core.user();
        let mut users =
            self.core.run_on_store(|store| store.users_awaiting_log(CHECKS_MAX)).await?;
        let checked = self.trust(me).await?.log_checked();
        if is_day_over(checked, self.core.now()) && !users.contains(me) {
            users.push(me.clone());
        }

        for result in concurrently(users.iter().map(|user| self.refresh(user)).collect()).await {
            // A failure of the servers need not be returned. It has raised a trust event, or will
            // raise one if it lasts for a day.
            if let Err(ListError::Store(error)) = result {
                return Err(error);
            }
        }
        Ok(())
    }

    /// Warns that another device is about to reset the account key, or withdraws that warning.
    pub(in crate::flows) async fn report_pending_reset(
        self,
        shown: Option<AccountKeyReset>,
    ) -> Result<(), KeyStoreError> {
        let other = shown.filter(|reset| reset.device != self.core.address().device());
        let reset = other.map(|reset| PendingReset { device: reset.device, at: reset.at });
        self.apply(self.core.user(), reset, |reset| Evidence::PendingReset(*reset)).await?;
        Ok(())
    }

    /// Applies evidence to the trust record of `user`. The evidence borrows from `data`, which
    /// moves to a blocking thread.
    pub(crate) async fn apply<D: Send + 'static>(
        self,
        user: &UserId,
        data: D,
        evidence: fn(&D) -> Evidence<'_>,
    ) -> Result<Outcome, KeyStoreError> {
        let me = Arc::clone(&self.core.device);
        let user = user.clone();
        let now = self.core.now();
        self.core.run_on_store(move |store| store.apply(&me, &user, evidence(&data), now)).await
    }
}
