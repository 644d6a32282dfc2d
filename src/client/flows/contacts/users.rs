//! Asks the servers about users, and has the answers [checked](crate::check).
//!
//! A user is read for every first message that arrives. For a fetch, the pins are enough while they cover all its
//! bundles and the [transparency log](crate::Config::tlog_policy) has confirmed them in the last day.
//! [`maintain`](Client::maintain) rereads unconfirmed users, and once a day this device's own account.
//!
//! If the pins cannot be enough, the user is read *early*: beside the fetch, or before it with `require_tlog`. That
//! answer may be older than the bundles, so nothing of it is stored until they are there. It counts only if it covers
//! them and passes the check; otherwise the user is read again, and so an early answer never raises an alarm.

use oncekey_api::{bundle::Fetched, user::User};
use oncekey_tlog::TlogPolicy;
use oncekey_types::{Epoch, UserId};

use crate::{
    check::{
        CheckContext, CheckedUser, NodeClaim, Own, Pinned, ServersClaim, Unconfirmed, UserRefused,
        behind, check, is_day_over, is_proven,
    },
    flows::{
        Client,
        ask::{at_once, user_call},
    },
    keystore::{KeyStoreError, SqliteKeyStore},
    protocol::{DeviceListRefused, PinnedDeviceList},
    transport::{AttemptFailure, Call, CallError, Credentials, Transport},
};

/// Most users that one maintenance checks again.
const CHECKS_MAX: u32 = 16;

/// Why a user's device list could not be read, or must not be used.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ListError {
    /// The list is refused. If the user must be asked about it, a [change of trust](Client::pending_trust_changes) is
    /// pending.
    #[error(transparent)]
    Refused(#[from] DeviceListRefused),
    /// [`require_tlog`](crate::Config::require_tlog) is set, or the log has contradicted the servers before.
    #[error("the user's keys are refused until the transparency log confirms them: {0}")]
    Unconfirmed(Unconfirmed),
    /// The servers show another account key than a contact code.
    #[error("the servers show another account key than the contact code")]
    OtherAccount,
    /// No node has answered, or the servers do not know the user.
    #[error(transparent)]
    Call(#[from] CallError),
    /// The pins could not be read or changed.
    #[error(transparent)]
    Store(#[from] KeyStoreError),
}

impl ListError {
    /// Whether another try may succeed.
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::Call(error) => error.is_retryable(),
            Self::Refused(DeviceListRefused::Behind { .. }) | Self::Unconfirmed(_) => true,
            Self::Store(error) => matches!(error, KeyStoreError::Stale),
            Self::Refused(_) | Self::OtherAccount => false,
        }
    }

    /// Whether the servers have said nothing that the pins do not know: they cannot be reached, or are behind. A
    /// malformed answer is no outage.
    fn is_outage(&self) -> bool {
        match self {
            Self::Call(error) => {
                let mut failures = error.attempts().iter().filter_map(|it| it.failure.as_ref());
                let is_malformed = |failure: &AttemptFailure| {
                    matches!(
                        failure,
                        AttemptFailure::ReplyMalformed | AttemptFailure::ReplyTooLarge
                    )
                };
                error.is_retryable() && !failures.any(is_malformed)
            }
            Self::Refused(refused) => matches!(refused, DeviceListRefused::Behind { .. }),
            Self::Unconfirmed(_) | Self::OtherAccount | Self::Store(_) => false,
        }
    }
}

impl<T: Transport> Client<T> {
    /// Reads the signed device list of `user` and pins it, when it follows the one pinned. A user's first list is
    /// pinned only if two nodes show it or the transparency log has its account key. Call it when a message comes from
    /// a device that the pinned list does not have, and for the own user, to learn of devices that were added.
    pub async fn refresh_device_list(
        &self,
        user: &UserId,
    ) -> Result<Option<PinnedDeviceList>, ListError> {
        Ok(self.read_user(user).await?.list().cloned())
    }

    /// Asks two nodes about `user`, and checks what they say.
    pub(crate) async fn read_user(&self, user: &UserId) -> Result<CheckedUser, ListError> {
        self.read_user_as(user, self.credentials_for(user).await?, None).await
    }

    /// The same with other credentials. If the user's `account` key is known from elsewhere, nothing else is pinned.
    pub(crate) async fn read_user_as(
        &self,
        user: &UserId,
        credentials: Credentials,
        account: Option<[u8; 32]>,
    ) -> Result<CheckedUser, ListError> {
        let said = self.ask_about(&self.known(user).await?, credentials, false).await?;
        if account.is_some() && account != said.shown.as_ref().ok().and_then(NodeClaim::account) {
            return Err(ListError::OtherAccount);
        }
        self.check(user, Some(said)).await
    }

    /// The user's access key if a messenger has stored one, so that no request about the user has this device's name.
    pub(crate) async fn credentials_for(
        &self,
        user: &UserId,
    ) -> Result<Credentials, KeyStoreError> {
        let user = user.clone();
        let key = self.run_on_store(move |store| store.access_key(&user)).await?;
        Ok(key.map_or(Credentials::Token, Credentials::AccessKey))
    }

    /// Asks two nodes about a user. If the answer is only `for_bundles`, one may [prove](is_proven) it.
    async fn ask_about(
        &self,
        known: &Pinned,
        credentials: Credentials,
        for_bundles: bool,
    ) -> Result<ServersClaim, CallError> {
        type Parsed = Result<NodeClaim, DeviceListRefused>;
        let user = &known.user;
        let parse = |reply: Result<User, _>| {
            // This very reply may have brought a new epoch.
            let policy = self.tlog_policy();
            let claim =
                reply.map(|reply| NodeClaim::parse(reply, user, policy.as_ref(), self.now()));
            std::future::ready(claim)
        };
        let is_same = |one: &Parsed, two: &Parsed| match (one, two) {
            (Ok(one), Ok(two)) => one.is_same(two),
            (one, two) => one.is_err() && two.is_err(),
        };
        // If no two nodes agree, an answer that contradicts nothing is better than one that does. Best is a new list
        // that the log or the pinned account key proves: one node must not be able to hide it.
        let context = self.check_context(user);
        let rank = |shown: &Parsed| {
            let said = ServersClaim { shown: shown.clone(), is_agreed: false };
            let (checked, findings) = check(known, Some(said), &context);
            (checked.is_ok(), findings.list_to_pin.is_some())
        };
        let is_proven = |shown: &Parsed| {
            for_bundles && shown.as_ref().is_ok_and(|shown| is_proven(known, shown, &context))
        };
        let call = Call { credentials, ..user_call(user) };
        let answer = self.ask_two_unless(&call, parse, rank, is_same, is_proven).await?;
        Ok(ServersClaim { shown: answer.value, is_agreed: answer.is_agreed })
    }

    /// The application's policy, for the log of the newest epoch that the operator has signed. An epoch that only
    /// servers report never chooses the log.
    fn tlog_policy(&self) -> Option<TlogPolicy> {
        let epoch = self.transport.signed_epoch().map_or(Epoch::FIRST, |signed| signed.epoch);
        self.config.tlog_policy.as_ref().map(|policy| policy.following(epoch))
    }

    /// Asks about `user` before the bundles are there, unless the pins may be enough for them. Stores nothing. None
    /// also after an error, which the read after the fetch reports if it lasts.
    pub(crate) async fn read_user_early(&self, user: &UserId) -> Option<ServersClaim> {
        let known = self.known(user).await.ok()?;
        let has_pins = known.list.is_some() || !known.verified.is_empty();
        if has_pins && self.is_confirmed(&known) {
            return None;
        }
        self.ask_about(&known, self.credentials_for(user).await.ok()?, true).await.ok()
    }

    /// Like [`read_user_early`](Self::read_user_early), but fails if the bundles of `user` would be refused.
    pub(crate) async fn check_user_before_fetch(
        &self,
        user: &UserId,
    ) -> Result<Option<ServersClaim>, ListError> {
        // Without an answer, the fetch has the same error, or goes by the pins.
        let Some(said) = self.read_user_early(user).await else { return Ok(None) };
        if self.passes(&self.known(user).await?, &said) {
            return Ok(Some(said));
        }
        match self.check(user, Some(said)).await {
            Ok(_) | Err(ListError::Refused(DeviceListRefused::Behind { .. })) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Whether the check would accept what is `said`.
    fn passes(&self, known: &Pinned, said: &ServersClaim) -> bool {
        check(known, Some(said.clone()), &self.check_context(&known.user)).0.is_ok()
    }

    /// Checks the user whose bundles are in `reply`, which came from a node in `epoch`.
    ///
    /// A reply that names an older device list than the pinned one is no contradiction: the reply to a retry names the
    /// list of the first attempt. What the servers show now decides.
    pub(crate) async fn recipient(
        &self,
        user: &UserId,
        reply: &Fetched,
        epoch: Option<Epoch>,
        early: Option<ServersClaim>,
    ) -> Result<CheckedUser, ListError> {
        let known = self.known(user).await?;
        let (pinned, named) =
            (known.list.as_ref().map(PinnedDeviceList::seq), reply.device_list_seq);
        let may_be_behind = reply.as_of.is_some() || known.is_from_before(epoch);
        let is_pin_current = pinned == named || (pinned > named && may_be_behind);
        let is_covered = reply.bundles.iter().all(|it| known.has(it.device, &it.identity_key));
        if is_pin_current && is_covered && self.is_confirmed(&known) {
            return self.check(user, None).await;
        }
        let covers =
            |said: &ServersClaim| said.shown.as_ref().is_ok_and(|shown| shown.covers(reply));
        if let Some(said) = early.filter(|said| covers(said) && self.passes(&known, said)) {
            return self.check(user, Some(said)).await;
        }
        let checked = match self.read_user(user).await {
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
        let mut users = self.run_on_store(|store| store.unconfirmed_users(CHECKS_MAX)).await?;
        let checked = self.known(self.user()).await?.log.checked;
        if is_day_over(checked, self.now()) && !users.contains(self.user()) {
            users.push(self.user().clone());
        }
        let reread = async |user: UserId| match self.read_user(&user).await {
            // Time without an answer counts as unconfirmed.
            Err(ListError::Call(_)) => self.check(&user, None).await,
            checked => checked,
        };
        let mut reads = Vec::new();
        for user in users {
            reads.push(reread(user));
        }
        for checked in at_once(reads).await {
            // Other errors are pending trust changes, or will be after a day.
            if let Err(ListError::Store(error)) = checked {
                return Err(error);
            }
        }
        Ok(())
    }

    pub(crate) async fn known(&self, user: &UserId) -> Result<Pinned, KeyStoreError> {
        let user = user.clone();
        self.run_on_store(move |store| store.known(&user)).await
    }

    fn is_confirmed(&self, known: &Pinned) -> bool {
        self.config.tlog_policy.is_none() || known.is_confirmed(self.now())
    }

    async fn check(
        &self,
        user: &UserId,
        said: Option<ServersClaim>,
    ) -> Result<CheckedUser, ListError> {
        // Once the device has relied on a new log, a restart must not let servers show it the old one.
        self.save_signed_epoch().await?;
        let (context, user) = (self.check_context(user), user.clone());
        let check = move |store: &SqliteKeyStore| store.check(&user, said, &context);
        self.run_on_store(check).await?.map_err(|refusal| match refusal {
            UserRefused::List(refused) => ListError::Refused(refused),
            UserRefused::Unconfirmed(why) => ListError::Unconfirmed(why),
        })
    }

    fn check_context(&self, user: &UserId) -> CheckContext {
        let account = self.device.account().map(|account| *account.public());
        CheckContext {
            now: self.now(),
            epoch: self.transport.epoch(),
            has_log: self.config.tlog_policy.is_some(),
            require_tlog: self.config.require_tlog,
            new_devices: self.config.new_devices,
            own: (user == self.user()).then(|| Own { device: self.listed(), account }),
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
