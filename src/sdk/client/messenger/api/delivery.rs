//! Moves due messages to the outbox: looks up their recipients, fetches bundles, and starts
//! sessions.
//!
//! For the first message to a user, the bundles are requested concurrently with the lookup of the
//! device list, and are checked against that list afterwards. This *early fetch* saves a round
//! trip.
//!
//! Most calls need no request, and do all their work in the transaction of [`begin_delivery`].
//!
//! This module also retries *held* envelopes, which are incoming envelopes whose sender could not
//! be trusted yet.

use std::collections::BTreeMap;

use futures_util::future::join;
use oncekey_http::{CallError, Patience};
use oncekey_trust::{Traffic, protocol::Reason};
use oncekey_types::UserId;

use super::{Messenger, lookups::Wait};
use crate::{
    flows::{FetchError, FetchOptions, Flow, ListError, READS_MAX, UncheckedFetch, concurrently},
    keystore::{Durability, KeyStoreError, queues::PlannedFetch},
    messenger::{
        Error,
        steps::{PAGE_MAX, Step},
    },
};

/// The maximum number of fetches that run concurrently with the lookups. Together they must stay
/// within a node's limit on concurrent requests per caller.
const EARLY_FETCHES_MAX: usize = READS_MAX / 2;
/// The maximum number of senders whose held envelopes one call processes. Each sender may cost a
/// lookup, so without a limit, envelopes under many forged names could stall the call.
const HELD_SENDERS_MAX: u32 = 32;

/// Whether a user is waiting for the messages to be sent.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Urgency {
    /// The user has just written a message, so the servers are asked even if they failed a moment
    /// ago.
    Now,
    /// Background work, such as a retransmission. It waits only briefly for bundles.
    Routine,
}

/// A request for one user's bundles. Each recipient gets a separate request, because a batch would
/// show the servers that these users belong to one conversation.
struct BundleRequest {
    user: UserId,
    fetch: PlannedFetch,
}

/// The lookups and early fetches that run before messages are dispatched.
pub(super) struct FirstRound {
    users: Vec<UserId>,
    urgency: Urgency,
    stale: Vec<UserId>,
    fetches: Vec<BundleRequest>,
}

/// The result of a fetch, or `None` if the servers have not answered in time.
type BundleReply = Option<Result<UncheckedFetch, FetchError>>;

impl Messenger {
    /// Retries the held envelopes, then moves due messages and pending replies to the outbox.
    /// Returns the users whose device lists were checked and, if stale, refreshed. They include the
    /// recipients on the first page of the outbox.
    pub(super) fn deliver_due(&self) -> Flow<'_, Vec<UserId>, Error> {
        Box::pin(async move {
            self.retry_held().await?;

            let begun = self.transaction(|step| {
                // Announce a change of our device list here too, because the call that made the
                // change may have failed before it could tell the contacts.
                step.announce_devices()?;
                step.send_statements()?;

                let users = step.tx.users_to_serve(step.now, PAGE_MAX)?;
                let round = begin_delivery(step, &users, Urgency::Routine)?;
                if round.is_none() {
                    queue_replies(step, &users)?;
                }
                Ok((users, round))
            });
            let (users, round) = begun.await?;
            let Some(round) = round else {
                if !users.is_empty() {
                    self.rescheduled.notify_waiters();
                }
                return Ok(users);
            };

            self.finish_delivery(round).await?;
            self.transaction(move |step| queue_replies(step, &users).map(|()| users)).await
        })
    }

    /// Processes the held envelopes that are due, after a lookup of their sender if they need one.
    async fn retry_held(&self) -> Result<(), Error> {
        let senders = self
            .transaction(|step| step.tx.users_with_held_due(step.now, HELD_SENDERS_MAX))
            .await?;

        let mut to_refresh = Vec::new();
        for user in senders {
            if self.transaction_for(&user, |step, user| step.tx.held_needs_lookup(user)).await? {
                to_refresh.push(user);
            } else {
                self.process_held(&user).await?;
            }
        }
        self.refresh_all(&to_refresh, Wait::Briefly).await
    }

    /// Makes the requests that [`begin_delivery`] has planned, and moves the due deliveries to the
    /// outbox. A failure of the servers is no error: it only postpones the affected deliveries.
    pub(super) async fn finish_delivery(&self, round: FirstRound) -> Result<(), Error> {
        let FirstRound { users, urgency, stale, fetches } = round;

        // Look up the users whose lists are stale, and meanwhile fetch the bundles for first
        // contacts.
        let requesting = concurrently(
            fetches.iter().map(|request| self.request_bundles(request, urgency)).collect(),
        );
        let (refreshed, replies) =
            Box::pin(join(self.refresh_all(&stale, Wait::Briefly), requesting)).await;
        refreshed?;
        let mut early =
            BTreeMap::from_iter(fetches.iter().map(|request| &request.user).zip(replies));

        // Queue the messages for devices with which we have a session, and start sessions with the
        // other devices. Users without an early fetch take a second round trip.
        let requests =
            self.transaction_with(Durability::Unsynced, move |step| dispatch(step, &users)).await?;
        let mut fetching = Vec::new();
        for request in &requests {
            fetching.push(self.start_sessions(request, early.remove(&request.user), urgency));
        }
        let started = concurrently(fetching).await;

        self.rescheduled.notify_waiters();
        started.into_iter().collect()
    }

    async fn request_bundles(
        &self,
        BundleRequest { user, fetch }: &BundleRequest,
        urgency: Urgency,
    ) -> BundleReply {
        let idempotency_key = Some(fetch.idempotency_key.clone());
        let options =
            FetchOptions { devices: fetch.devices.clone(), idempotency_key, require_opk: false };
        let patience = match urgency {
            Urgency::Now => Patience::UntilOutage,
            Urgency::Routine => Patience::Brief,
        };
        self.with_patience(patience, Box::pin(self.fetcher().request_bundles(user, &options))).await
    }

    /// Fetches and verifies the bundles of one user, and starts the sessions that are missing.
    /// `early` is the reply to the fetch that ran alongside the lookup, if there was one.
    async fn start_sessions(
        &self,
        request: &BundleRequest,
        early: Option<BundleReply>,
        urgency: Urgency,
    ) -> Result<(), Error> {
        let user = &request.user;
        let reply = match early {
            Some(reply) if !is_refusal(&reply) => reply,
            // Fetch now if there was no early fetch. Also repeat an early fetch that was refused,
            // because the lookup may have found a newer access key meanwhile.
            _ => self.request_bundles(request, urgency).await,
        };

        let postpone = |reason| {
            self.transaction_for(user, move |step, user| step.dispatch_or_postpone(user, reason))
        };
        let Some(reply) = reply else { return postpone(Reason::Unavailable).await };
        let fetched = match reply {
            Ok(unchecked) => self.fetcher().check_bundles(unchecked).await,
            Err(error) => Err(error),
        };
        let devices = match fetched {
            Ok(fetched) => fetched.bundles,
            Err(error) => match reason_of(error)? {
                Reason::NoKeys => Vec::new(),
                reason => return postpone(reason).await,
            },
        };

        let mut bundles = Vec::new();
        for device in devices {
            match device.bundle {
                Ok(bundle) => bundles.push(bundle),
                Err(error) => tracing::warn!(%error, "a bundle is refused"),
            }
        }
        self.transaction_for(user, move |step, user| step.use_bundles(user, bundles)).await
    }
}

/// Moves the due deliveries for `users` to the outbox and returns `None`, if that takes no request.
/// Otherwise returns the first requests, which [`Messenger::finish_delivery`] makes after the
/// commit.
pub(super) fn begin_delivery(
    step: &Step<'_>,
    users: &[UserId],
    urgency: Urgency,
) -> Result<Option<FirstRound>, KeyStoreError> {
    let fetches_max = if step.policy.looks_up_before_fetch() { 0 } else { EARLY_FETCHES_MAX };
    let mut stale = Vec::new();
    let mut fetches = Vec::new();
    for user in users {
        let gate = step.gate(user)?;
        if fetches.len() < fetches_max && step.is_first_contact(&gate)? {
            let fetch = step.plan_fetch(user, None)?;
            fetches.push(BundleRequest { user: user.clone(), fetch });
        }

        // After a failed lookup, the next one normally waits for a backoff. Skip the backoff if our
        // user has just written a message that cannot be sent without a lookup.
        let is_stuck = urgency == Urgency::Now && gate.check_user(Traffic::Payload).is_err();
        let is_due = gate.is_stale() || step.tx.awaits_keys(user, step.now)?;
        if is_stuck || (is_due && !gate.is_paused()) {
            stale.push(user.clone());
        }
    }

    if stale.is_empty() && fetches.is_empty() {
        let requests = dispatch(step, users)?;
        if requests.is_empty() {
            return Ok(None);
        }
    }
    Ok(Some(FirstRound { users: users.to_vec(), urgency, stale, fetches }))
}

fn queue_replies(step: &Step<'_>, users: &[UserId]) -> Result<(), KeyStoreError> {
    users.iter().try_for_each(|user| step.reply(user))
}

/// Queues messages for the devices that have a session, and returns bundle requests for those that
/// have none. Repeating it returns the same requests.
fn dispatch(step: &Step<'_>, users: &[UserId]) -> Result<Vec<BundleRequest>, KeyStoreError> {
    let mut requests = Vec::new();
    for user in users {
        let peers = step.dispatch(user)?;
        if !peers.is_empty() {
            let fetch = step.plan_fetch(user, Some(&peers))?;
            requests.push(BundleRequest { user: user.clone(), fetch });
        }
    }
    Ok(requests)
}

fn is_refusal(reply: &BundleReply) -> bool {
    let Some(Err(error)) = reply else { return false };
    matches!(
        error,
        FetchError::Call { error: CallError::Refused { .. }, .. }
            | FetchError::DeviceList { error: ListError::NoAccessKey, .. }
    )
}

/// Translates a failed fetch into the reason why the user's messages wait. Only a failure of the
/// key store remains an error.
fn reason_of(error: FetchError) -> Result<Reason, Error> {
    tracing::warn!(%error, "the bundles of a user could not be fetched");

    Ok(match error {
        FetchError::Store(error)
        | FetchError::DeviceList { error: ListError::Store(error), .. } => return Err(error.into()),
        FetchError::Call { error, .. }
        | FetchError::DeviceList { error: ListError::Call(error), .. } => {
            match error.refusal().map(|problem| problem.code) {
                // 401 and 403 concern this device's credentials, and say nothing about the
                // recipient's keys.
                Some(code) if matches!(code.status(), 401 | 403) => Reason::Unavailable,
                Some(_) => Reason::NoKeys,
                None => Reason::Unavailable,
            }
        }
        FetchError::DeviceList { error: ListError::NoAccessKey, .. } => Reason::AccessKeyRefused,
        FetchError::DeviceList { .. } | FetchError::ReplyMismatch => Reason::Unconfirmed,
        FetchError::Refused { .. } | FetchError::Users { .. } | FetchError::DevicesRemoved => {
            Reason::NoKeys
        }
    })
}
