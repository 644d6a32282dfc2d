//! Asks the servers about users, and has the answers [checked](crate::trust).
//!
//! A user is read for every first message that arrives. For a fetch, the pins are enough while they cover all its
//! bundles and the [transparency log](crate::Config::tlog_policy) has confirmed them in the last day.
//! [`maintain`](Client::maintain) rereads unconfirmed users, and once a day this device's own account.
//!
//! If the pins cannot be enough, the user is read *early*: concurrently with the fetch, or before it with
//! `require_log_proof`. That response may be older than the bundles, so it is not stored until they have arrived. It
//! is used only if it covers the bundles and passes the check. Otherwise the user is read again, so that a merely
//! outdated response never raises a trust event.

use std::sync::Arc;

use bytes::Bytes;
use oncekey_api::{
    bundle::{Bundle, Fetched},
    path,
    user::User,
};
use oncekey_tlog::TlogPolicy;
use oncekey_types::{Epoch, UserId};

use crate::{
    flows::{
        Client, Flow,
        calls::{call_about, concurrently},
    },
    keystore::KeyStoreError,
    protocol::{DeviceListRefused, Method, PinnedDeviceList, wire},
    transport::{AttemptFailure, CallError},
    trust::{
        self, CheckedUser, Context, Decision, Evidence, Lookup, Outcome, Policy, Refusal,
        ServersClaim, ShownUser, TrustRecord, Unconfirmed, behind, is_day_over,
    },
};

/// How the user of a fetch was read before its bundles have arrived.
#[derive(Default)]
pub(in crate::flows) enum UserRead {
    #[default]
    NotYet,
    /// The answer is not applied to the trust record.
    Early(Box<ServersClaim>),
    /// A messenger keeps the record fresh itself.
    ByCaller,
}

/// The maximum number of users that one maintenance run checks again.
const CHECKS_MAX: u32 = 16;

/// Why a user's device list could not be read, or must not be used.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ListError {
    /// The list is refused. If the user must be asked about it, a [change of trust](Client::pending_trust_changes) is
    /// pending.
    #[error(transparent)]
    Refused(#[from] DeviceListRefused),
    /// [`require_log_proof`](crate::Config::require_log_proof) is set and the proof is missing, or
    /// the transparency log contradicts the keys.
    #[error("the user's keys are refused until they are confirmed: {0}")]
    Unconfirmed(Unconfirmed),
    /// The application has not allowed an identified lookup of the user, and an anonymous one needs an access key.
    #[error("no access key of the user is known")]
    NoAccessKey,
    /// No node has answered, or the servers do not know the user.
    #[error(transparent)]
    Call(#[from] CallError),
    /// The pins could not be read or changed.
    #[error(transparent)]
    Store(#[from] KeyStoreError),
}

impl ListError {
    /// Whether a retry may succeed.
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::Call(error) => error.is_retryable(),
            Self::Refused(DeviceListRefused::Behind { .. }) | Self::Unconfirmed(_) => true,
            Self::Store(error) => matches!(error, KeyStoreError::Stale),
            Self::Refused(_) | Self::NoAccessKey => false,
        }
    }

    /// Whether the servers are unreachable or behind, so that the pins are the best information there is. A malformed
    /// answer is not an outage.
    fn is_outage(&self) -> bool {
        match self {
            Self::Call(error) => {
                let mut failures =
                    error.attempts().iter().filter_map(|attempt| attempt.failure.as_ref());
                let is_malformed = |failure: &AttemptFailure| {
                    matches!(
                        failure,
                        AttemptFailure::ReplyMalformed | AttemptFailure::ReplyTooLarge
                    )
                };
                error.is_retryable() && !failures.any(is_malformed)
            }
            Self::Refused(refused) => matches!(refused, DeviceListRefused::Behind { .. }),
            Self::Unconfirmed(_) | Self::NoAccessKey | Self::Store(_) => false,
        }
    }
}

impl Client {
    /// Reads the signed device list of `user` and pins it, when it follows the one pinned. Call it when a message comes from
    /// a device that the pinned list does not have, and for the own user, to learn of devices that were added.
    pub async fn refresh_device_list(
        &self,
        user: &UserId,
    ) -> Result<Option<PinnedDeviceList>, ListError> {
        let lookup = self.allow_lookup(user).await?;
        Ok(self.look_up(lookup).await?.list().cloned())
    }

    /// Notes that the application asks about `user`, which allows an identified lookup unless an access key is known.
    pub(in crate::flows) async fn allow_lookup(
        &self,
        user: &UserId,
    ) -> Result<Lookup, KeyStoreError> {
        if let Some(lookup) = self.trust(user).await?.lookup() {
            return Ok(lookup);
        }
        let outcome = self.apply(user, (), |()| Evidence::Decision(Decision::LookUp)).await?;
        outcome.record.lookup().ok_or(KeyStoreError::Stale)
    }

    pub(crate) async fn read_own_user(&self) -> Result<CheckedUser, ListError> {
        self.look_up(self.allow_lookup(self.user()).await?).await
    }

    /// Asks the servers about a user, and applies the response to the trust record.
    pub(crate) fn look_up(&self, lookup: Lookup) -> Flow<'_, CheckedUser, ListError> {
        Box::pin(async move {
            let claim = self.request_user(&lookup).await?;
            self.check(lookup.user(), Some(claim)).await
        })
    }

    async fn look_up_again(&self, user: &UserId) -> Result<CheckedUser, ListError> {
        self.look_up(self.trust(user).await?.lookup().ok_or(ListError::NoAccessKey)?).await
    }

    async fn request_user(&self, lookup: &Lookup) -> Result<ServersClaim, CallError> {
        let user = lookup.user();
        let began = self.now();
        let call = call_about(lookup, Method::Get, path::user(user), Bytes::new());
        let response = self.transport.call::<User>(&call).await?;

        // The response may have brought a new epoch, so the policy is chosen only now.
        let policy = self.tlog_policy();
        let shown = ShownUser::parse(response.reply, user, policy.as_ref(), self.now());
        Ok(ServersClaim { lookup: lookup.clone(), began, epoch: self.transport.epoch(), shown })
    }

    /// The application's policy, for the log of the newest epoch that the operator has signed. An epoch that only
    /// servers report never chooses the log.
    fn tlog_policy(&self) -> Option<TlogPolicy> {
        let epoch = self.transport.signed_epoch().map_or(Epoch::FIRST, |signed| signed.epoch);
        self.config.tlog_policy.as_ref().map(|policy| policy.following(epoch))
    }

    /// Looks up a user before the bundles have arrived, unless the pins may be enough to check them. Stores nothing and
    /// ignores errors; the lookup after the fetch reports them.
    pub(in crate::flows) async fn read_user_early(&self, lookup: &Lookup) -> UserRead {
        let read = async {
            let record = self.trust(lookup.user()).await.ok()?;
            let has_pins = record.list().is_some()
                || !self.confirmed_keys(lookup.user()).await.ok()?.is_empty();
            if has_pins && self.are_pins_enough(&record) {
                return None;
            }
            self.request_user(lookup).await.ok()
        };
        read.await.map_or(UserRead::NotYet, |claim| UserRead::Early(Box::new(claim)))
    }

    /// Like [`read_user_early`](Self::read_user_early), but fails if the bundles of the user would be refused.
    pub(in crate::flows) async fn check_user_before_fetch(
        &self,
        lookup: &Lookup,
    ) -> Result<UserRead, ListError> {
        // Without an answer, the fetch has the same error, or relies on the pins.
        let UserRead::Early(claim) = self.read_user_early(lookup).await else {
            return Ok(UserRead::NotYet);
        };
        if self.would_accept(&self.trust(lookup.user()).await?, &claim) {
            return Ok(UserRead::Early(claim));
        }
        match self.check(lookup.user(), Some(*claim)).await {
            Ok(_) | Err(ListError::Refused(DeviceListRefused::Behind { .. })) => {
                Ok(UserRead::NotYet)
            }
            Err(error) => Err(error),
        }
    }

    /// Whether `claim` passes the check against `record`. Stores nothing.
    fn would_accept(&self, record: &TrustRecord, claim: &ServersClaim) -> bool {
        let context =
            Context { now: self.now(), me: &self.device, sessions: &[], confirmed_sessions: &[] };
        let evidence = Evidence::Response(claim, self.policy());
        trust::apply(record.clone(), evidence, &context).verdict.is_ok()
    }

    /// Checks the user whose bundles are in `reply`, which came from a node in `epoch`.
    ///
    /// A reply that names an older device list than the pinned one is not a contradiction: the reply to a retry names
    /// the list of the first attempt. What the servers show now decides.
    pub(in crate::flows) async fn recipient(
        &self,
        user: &UserId,
        reply: &Fetched,
        epoch: Option<Epoch>,
        read: UserRead,
    ) -> Result<CheckedUser, ListError> {
        let record = self.trust(user).await?;
        let pinned = record.list().map(PinnedDeviceList::seq);
        let named = reply.device_list_seq;
        let may_be_behind = reply.as_of.is_some() || record.is_from_before(epoch);
        let is_pin_current = pinned == named || (pinned > named && may_be_behind);
        let is_fresh = matches!(read, UserRead::ByCaller) || self.are_pins_enough(&record);
        if is_pin_current && is_fresh && self.pins_cover(&record, &reply.bundles).await? {
            return self.check(user, None).await;
        }
        if let UserRead::Early(claim) = read {
            let covers = claim.shown.as_ref().is_ok_and(|shown| shown.covers(reply));
            if covers && self.would_accept(&record, &claim) {
                return self.check(user, Some(*claim)).await;
            }
        }
        let checked = match self.look_up_again(user).await {
            Err(error) if is_pin_current && error.is_outage() => self.check(user, None).await?,
            checked => checked?,
        };
        match named {
            Some(named) if checked.list().is_none_or(|list| list.seq() < named) => {
                Err(behind(checked.list(), named).into())
            }
            _ => Ok(checked),
        }
    }

    /// Rereads the users whom the log has not confirmed yet, and once a day this device's own account.
    pub(crate) async fn check_lists(&self) -> Result<(), KeyStoreError> {
        if self.config.tlog_policy.is_none() {
            return Ok(());
        }
        let mut users = self.run_on_store(|store| store.users_awaiting_log(CHECKS_MAX)).await?;
        self.allow_lookup(self.user()).await?;
        let checked = self.trust(self.user()).await?.log_checked();
        if is_day_over(checked, self.now()) && !users.contains(self.user()) {
            users.push(self.user().clone());
        }
        let reread = async |user: UserId| match self.look_up_again(&user).await {
            // Time without an answer counts as unconfirmed.
            Err(ListError::Call(_) | ListError::NoAccessKey) => self.check(&user, None).await,
            checked => checked,
        };
        let mut reads = Vec::new();
        for user in users {
            reads.push(reread(user));
        }
        for checked in concurrently(reads).await {
            // Other errors have raised a trust event, or will raise one after a day.
            if let Err(ListError::Store(error)) = checked {
                return Err(error);
            }
        }
        Ok(())
    }

    pub(crate) async fn trust(&self, user: &UserId) -> Result<TrustRecord, KeyStoreError> {
        let user = user.clone();
        self.run_on_store(move |store| store.trust(&user)).await
    }

    /// Applies evidence to the trust record of `user`. The evidence borrows from `data`, which moves to a blocking thread.
    pub(crate) async fn apply<D: Send + 'static>(
        &self,
        user: &UserId,
        data: D,
        evidence: fn(&D) -> Evidence<'_>,
    ) -> Result<Outcome, KeyStoreError> {
        let me = Arc::clone(&self.device);
        let user = user.clone();
        let now = self.now();
        self.run_on_store(move |store| store.apply(&me, &user, evidence(&data), now)).await
    }

    /// Whether the pinned list has the keys of all `bundles` or, without a list, these were confirmed before.
    async fn pins_cover(
        &self,
        record: &TrustRecord,
        bundles: &[Bundle],
    ) -> Result<bool, KeyStoreError> {
        if let Some(list) = record.list() {
            return Ok(bundles
                .iter()
                .all(|bundle| list.has_on_wire(bundle.device, &bundle.identity_key)));
        }
        let confirmed = self.confirmed_keys(record.user()).await?;
        Ok(bundles.iter().all(|bundle| {
            confirmed.iter().any(|(device, key)| {
                *device == bundle.device && wire::identity(key) == bundle.identity_key
            })
        }))
    }

    async fn confirmed_keys(&self, user: &UserId) -> Result<Vec<trust::DeviceKey>, KeyStoreError> {
        let user = user.clone();
        self.run_on_store(move |store| store.confirmed_session_keys(&user)).await
    }

    fn are_pins_enough(&self, record: &TrustRecord) -> bool {
        let is_logged = self.config.tlog_policy.is_none() || record.is_in_log(self.now());
        is_logged && !record.is_unconfirmed() && !record.has_offer()
    }

    async fn check(
        &self,
        user: &UserId,
        claim: Option<ServersClaim>,
    ) -> Result<CheckedUser, ListError> {
        // Once the device has relied on a new log, a restart must not let servers show it the old one.
        self.save_signed_epoch().await?;
        let outcome = self.apply(user, (claim, self.policy()), |(claim, policy)| match claim {
            Some(claim) => Evidence::Response(claim, *policy),
            None => Evidence::NoResponse(*policy),
        });
        match outcome.await?.verdict {
            Ok(Some(checked)) => Ok(checked),
            Err(Refusal::List(refused)) => Err(ListError::Refused(refused)),
            Err(Refusal::Unconfirmed(why)) => Err(ListError::Unconfirmed(why)),
            Ok(None) | Err(Refusal::Stale) => Err(KeyStoreError::Stale.into()),
        }
    }

    fn policy(&self) -> Policy {
        Policy {
            has_log: self.config.tlog_policy.is_some(),
            require_log_proof: self.config.require_log_proof,
            new_devices: self.config.new_devices,
        }
    }

    pub(crate) async fn pinned_list(
        &self,
        user: &UserId,
    ) -> Result<Option<PinnedDeviceList>, KeyStoreError> {
        let user = user.clone();
        self.run_on_store(move |store| store.pinned_device_list(&user)).await
    }
}
