//! Fetching: one request for the whole account, one verdict for each device.
//!
//! Every bundle is verified at this device's time, against the [checked user](crate::trust) and the pinned identity
//! key. A fetch pins no identity key; the first handshake does.

use bytes::Bytes;
use futures_util::{FutureExt as _, future::try_join};
use oncekey_api::{
    bundle::{
        Bundle as WireBundle, Fetch, FetchMany, Fetched as WireFetched, FetchedMany,
        Route as BundleRoute, UserFetch, UserOutcome,
    },
    path,
};
use oncekey_types::{DeviceId, IdempotencyKey, PreKeyKind, UserId, limits};
use oncekey_x3dh::{
    Expectations,
    bundle::{BundleError, IdentityError},
    device_list::VerifiedDeviceList,
};
use serde::de::DeserializeOwned;

use super::{
    BundleRefused, CheckedBundle, DeviceBundle, FetchError, FetchManyOptions, FetchOptions,
    Fetched, UserFetched,
    idempotency::{self, new_idempotency_key},
};
use crate::{
    flows::{
        Client, ListError,
        ask::{READS_MAX, call_about, concurrently, json},
        contacts::UserRead,
    },
    protocol::{IdentityChanged, Method, PinnedDeviceList, wire},
    transport::{Attempts, Call, Response, ResponseRoute},
    trust::{CheckedUser, Evidence, KeyStatus, Lookup, TrustRecord},
};

/// The reply to a fetch for one user, before its bundles are checked.
pub(crate) struct UncheckedFetch {
    request: Request,
    answer: Response<WireFetched>,
}

/// A fetch, which can be sent to any node.
struct Request {
    call: Call,
    /// The application's key, from which that of the call is derived.
    idempotency_key: IdempotencyKey,
    require_opk: bool,
    parts: Vec<UserFetch>,
}

impl Client {
    /// Fetches a bundle for each device of `user`. When a node returns bundles or a device list that must
    /// not be used, others are asked for theirs, under the same idempotency key. An error for one device is reported in
    /// its [`DeviceBundle`].
    pub async fn fetch(
        &self,
        user: &UserId,
        options: &FetchOptions,
    ) -> Result<Fetched, FetchError> {
        let lookup = self.allow_lookup(user).await?;
        let request = self.request_for(&lookup, options);
        let (answer, read) = if self.config.require_confirmation {
            // The user is checked first, so that a refusal wastes no one-time prekey.
            let read = self.check_user_before_fetch(&lookup).await;
            let read = read.map_err(list_error(&request.idempotency_key))?;
            (self.send_fetch(&request).await?, read)
        } else {
            try_join(self.send_fetch(&request), self.read_user_early(&lookup).map(Ok)).await?
        };
        self.check_one(UncheckedFetch { request, answer }, read).await
    }

    /// The first half of a fetch, for a caller that looks the user up itself.
    pub(crate) async fn request_bundles(
        &self,
        lookup: &Lookup,
        options: &FetchOptions,
    ) -> Result<UncheckedFetch, FetchError> {
        let request = self.request_for(lookup, options);
        let answer = self.send_fetch(&request).await?;
        Ok(UncheckedFetch { request, answer })
    }

    /// The second half, after that lookup.
    pub(crate) async fn check_bundles(&self, fetch: UncheckedFetch) -> Result<Fetched, FetchError> {
        self.check_one(fetch, UserRead::ByCaller).await
    }

    fn request_for(&self, lookup: &Lookup, options: &FetchOptions) -> Request {
        let user = lookup.user();
        let idempotency_key = given_or_new(options.idempotency_key.as_ref());
        let devices = options.devices.clone().map(|mut devices| {
            devices.sort_unstable();
            devices.dedup();
            devices
        });
        let require_opk = options.require_opk || self.config.require_opk;
        let body = Fetch { devices: devices.clone(), kinds: self.kinds_to_fetch(), require_opk };
        let call = self.fetch_call(lookup, path::user_bundles(user), json(&body), &idempotency_key);
        Request {
            call,
            idempotency_key,
            require_opk,
            parts: vec![UserFetch { user: user.clone(), devices }],
        }
    }

    async fn check_one(
        &self,
        fetch: UncheckedFetch,
        read: UserRead,
    ) -> Result<Fetched, FetchError> {
        let split = |answer: Response<WireFetched>| vec![Ok((answer.route, answer.reply))];
        let mut fetched = self.check_parts(&fetch.request, fetch.answer, vec![read], split).await;
        fetched.pop().map_or(Err(FetchError::ReplyMismatch), |fetched| fetched.outcome)
    }

    /// Fetches a bundle for each device of each of `users`, at most
    /// [`USERS_PER_FETCH_MAX`](limits::USERS_PER_FETCH_MAX), in one request. Each user is a fetch of its own; a retry
    /// with the same idempotency key may name fewer of them. An error for one user is reported in its [`UserFetched`].
    ///
    /// The names must fit into a request of [`BODY_MAX_BYTES`](limits::BODY_MAX_BYTES), or the whole call fails and takes
    /// no key. Only long names of control characters, which JSON escapes, can exceed that; 32 names always fit.
    pub async fn fetch_many(
        &self,
        users: &[UserId],
        options: &FetchManyOptions,
    ) -> Result<Vec<UserFetched>, FetchError> {
        let mut users = users.to_vec();
        users.sort_unstable();
        users.dedup();
        if !(1..=limits::USERS_PER_FETCH_MAX).contains(&users.len()) {
            return Err(FetchError::Users { users: users.len() });
        }
        let idempotency_key = given_or_new(options.idempotency_key.as_ref());
        let mut lookups = Vec::new();
        for user in &users {
            lookups.push(self.allow_lookup(user).await?);
        }
        let mut refused = Vec::new();
        let mut reads = Vec::new();
        if self.config.require_confirmation {
            // The users are checked first, so that a refusal wastes no one-time prekey.
            let checks = concurrently(
                lookups.iter().map(|lookup| self.check_user_before_fetch(lookup)).collect(),
            )
            .await;
            for (lookup, check) in std::mem::take(&mut lookups).into_iter().zip(checks) {
                match check.map_err(list_error(&idempotency_key)) {
                    Ok(read) => {
                        lookups.push(lookup);
                        reads.push(read);
                    }
                    Err(error) => refused
                        .push(UserFetched { user: lookup.user().clone(), outcome: Err(error) }),
                }
            }
        }
        let Some(first) = lookups.first() else { return Ok(refused) };
        let require_opk = options.require_opk || self.config.require_opk;
        let parts =
            lookups.iter().map(|lookup| UserFetch { user: lookup.user().clone(), devices: None });
        let body = FetchMany { users: parts.collect(), kinds: self.kinds_to_fetch(), require_opk };
        let call = self.fetch_call(first, path::BUNDLES.to_owned(), json(&body), &idempotency_key);
        let request = Request { call, idempotency_key, require_opk, parts: body.users };

        let fetch = self.send_fetch(&request);
        let early =
            concurrently(lookups.iter().map(|lookup| self.read_user_early(lookup)).collect());
        let (answer, reads) = if self.config.require_confirmation {
            (fetch.await?, reads)
        } else if lookups.len() > READS_MAX {
            // A node counts a fetch as one request per user, and would refuse lookups that run concurrently with a
            // fetch this large.
            (fetch.await?, early.await)
        } else {
            try_join(fetch, early.map(Ok)).await?
        };
        let mut fetched =
            self.check_parts(&request, answer, reads, |answer| split_many(&request, answer)).await;
        fetched.append(&mut refused);
        fetched.sort_by(|one, two| one.user.cmp(&two.user));
        Ok(fetched)
    }

    fn fetch_call(&self, lookup: &Lookup, path: String, body: Bytes, key: &IdempotencyKey) -> Call {
        let call = call_about(lookup, Method::Post, path, body);
        let derived = idempotency::derive(&self.device, key, &call.credentials, lookup.user());
        Call { idempotency_key: Some(derived), ..call }
    }

    async fn send_fetch<R: DeserializeOwned + Send>(
        &self,
        request: &Request,
    ) -> Result<Response<R>, FetchError> {
        let answer = self.transport.call(&request.call).await;
        answer.map_err(|error| FetchError::Call {
            idempotency_key: request.idempotency_key.clone(),
            error,
        })
    }

    /// Checks the first `answer`, then sends the fetch to one node after another until each user has valid bundles, or
    /// two nodes agree on what is wrong with them. `split` divides a reply into the results for each user.
    async fn check_parts<R: DeserializeOwned + Send>(
        &self,
        request: &Request,
        mut answer: Response<R>,
        mut reads: Vec<UserRead>,
        split: impl Fn(Response<R>) -> Vec<Result<(ResponseRoute, WireFetched), FetchError>> + Send,
    ) -> Vec<UserFetched> {
        let Request { call, idempotency_key, parts, .. } = request;
        let mut attempts = Attempts::default();
        let mut asked = Vec::new();
        let mut replies: Vec<Replies> = parts.iter().map(|_| Replies::default()).collect();
        loop {
            asked.extend(answer.attempts.responder().map(str::to_owned));
            attempts.0.append(&mut answer.attempts.0);
            let mut split = split(answer).into_iter();
            let mut verifications = Vec::new();
            for ((part, replies), read) in parts.iter().zip(&mut replies).zip(&mut reads) {
                let reply = split.next().unwrap_or(Err(FetchError::ReplyMismatch));
                if replies.is_final {
                    continue;
                }
                let attempts = &attempts;
                verifications.push(async move {
                    let outcome = async {
                        let (route, reply) = reply?;
                        let fetched = Fetched {
                            idempotency_key: idempotency_key.clone(),
                            bundles: Vec::new(),
                            hidden: Vec::new(),
                            unconfirmed_since: None,
                            repeated: reply.repeated,
                            as_of: reply.as_of,
                            route,
                            attempts: attempts.clone(),
                        };
                        self.verify_reply(request, part, &reply, std::mem::take(read), fetched)
                            .await
                    };
                    replies.push(outcome.await);
                });
            }
            concurrently(verifications).await;
            if replies.iter().all(|replies| replies.is_final) {
                break;
            }
            answer = match self.transport.call_others(call, &asked).await {
                Ok(Some(next)) => next,
                // No other node answers, so the replies so far decide.
                Ok(None) | Err(_) => break,
            };
        }
        let mut fetched = Vec::with_capacity(parts.len());
        for (part, replies) in parts.iter().zip(replies) {
            let outcome = self.record_refusals(&part.user, replies.conclusion()).await;
            fetched.push(UserFetched { user: part.user.clone(), outcome });
        }
        fetched
    }

    /// Verifies every bundle of a reply and adds it to `fetched`.
    async fn verify_reply(
        &self,
        request: &Request,
        UserFetch { user, devices }: &UserFetch,
        reply: &WireFetched,
        read: UserRead,
        mut fetched: Fetched,
    ) -> Result<Fetched, FetchError> {
        let asked = devices.as_deref();
        if !matches_request(reply, user, asked) {
            return Err(FetchError::ReplyMismatch);
        }
        let checked = self.recipient(user, reply, fetched.route.epoch, read).await;
        let checked = checked.map_err(list_error(&fetched.idempotency_key))?;
        fetched.unconfirmed_since = checked.unconfirmed_since();
        let list = checked.list().map(PinnedDeviceList::list);
        let require_post_quantum = self.config.require_post_quantum;
        let record = self.trust(user).await?;
        for wire in &reply.bundles {
            let bundle = match self.verify(&record, wire, &checked) {
                Ok(bundle) if request.require_opk && bundle.bundle().one_time_prekey.is_none() => {
                    Err(BundleRefused::NoOneTimePreKey)
                }
                Ok(bundle) if require_post_quantum && bundle.bundle().kem_prekey.is_none() => {
                    Err(BundleRefused::NotPostQuantum)
                }
                verified => verified,
            };
            fetched.bundles.push(DeviceBundle {
                device: wire.device,
                registration: wire.registration,
                one_time_prekey_status: wire::one_time_prekey_status(wire),
                one_time_prekey: wire.issued(PreKeyKind::X25519).map(|opk| opk.id),
                bundle,
            });
        }
        fetched.hidden = hidden(list, asked, &fetched.bundles);
        Ok(fetched)
    }

    /// Counts the bundles that are finally refused, and stores the changes of trust that the user must resolve.
    async fn record_refusals(
        &self,
        user: &UserId,
        outcome: Result<Fetched, FetchError>,
    ) -> Result<Fetched, FetchError> {
        let fetched = outcome?;
        if fetched.repeated && fetched.bundles.is_empty() && fetched.hidden.is_empty() {
            return Err(FetchError::DevicesRemoved);
        }
        let refused = fetched.bundles.iter().filter_map(|device| device.bundle.as_ref().err());
        // An honest server leaves out the one-time prekey of a device that has none while another has one, and in a
        // retry if the device has registered again.
        let may_lack_key = fetched.repeated
            || fetched.bundles.iter().any(|device| device.one_time_prekey.is_some());
        for refused in refused {
            if !(may_lack_key && *refused == BundleRefused::NoOneTimePreKey) {
                self.count(refused.failure());
            }
            if let BundleRefused::IdentityChanged(changed) = refused {
                self.apply(user, changed.clone(), |changed| {
                    Evidence::IdentityOffered(changed.peer.device(), &changed.offered)
                })
                .await?;
            }
        }
        Ok(fetched)
    }

    /// Verifies one bundle against its signatures, the checked user, and the pinned identity key.
    fn verify(
        &self,
        record: &TrustRecord,
        wire: &WireBundle,
        checked: &CheckedUser,
    ) -> Result<CheckedBundle, BundleRefused> {
        let bundle = wire::bundle(record.user(), wire)?;
        let peer = bundle.owner.clone();
        let offered = bundle.identity;
        let pinned = record.pinned_identity(wire.device);
        let devices = checked.list().map(PinnedDeviceList::list);
        let expectations = Expectations { identity: pinned.as_ref(), devices };
        let status = checked.recipient(wire.device, &offered);
        match (bundle.verify(self.now().to_seconds(), &expectations), pinned) {
            (Ok(_) | Err(BundleError::Identity(IdentityError::Changed)), _)
                if matches!(status, KeyStatus::NotRegistered) =>
            {
                Err(BundleRefused::NotRegistered)
            }
            (Ok(_), _) if record.is_unapproved(&offered) => Err(BundleRefused::NotAccepted),
            (Ok(bundle), _) => Ok(CheckedBundle { bundle, vouched: status.vouched().cloned() }),
            (Err(BundleError::Identity(IdentityError::Changed)), Some(pinned)) => {
                Err(BundleRefused::IdentityChanged(Box::new(IdentityChanged {
                    peer,
                    pinned,
                    offered,
                })))
            }
            (Err(error), _) => Err(BundleRefused::Invalid(error)),
        }
    }
}

/// The answer for each user of `request`.
fn split_many(
    request: &Request,
    answer: Response<FetchedMany>,
) -> Vec<Result<(ResponseRoute, WireFetched), FetchError>> {
    let results = answer.reply.results.into_iter().zip(&request.parts);
    let split = results.map(|(result, part)| match result.outcome {
        _ if result.user != part.user => Err(FetchError::ReplyMismatch),
        UserOutcome::Fetched(reply) => {
            let BundleRoute { shard, leader, index } = result.route;
            Ok((ResponseRoute { shard: Some(shard), leader, index, ..answer.route.clone() }, reply))
        }
        UserOutcome::Problem(problem) => {
            Err(FetchError::Refused { idempotency_key: request.idempotency_key.clone(), problem })
        }
    });
    split.collect()
}

/// Whether the answer of a node is valid. Changes that only the user must confirm count as valid.
fn is_valid(outcome: &Result<Fetched, FetchError>) -> bool {
    let is_usable =
        |device: &DeviceBundle| matches!(device.bundle, Ok(_) | Err(BundleRefused::NotAccepted));
    match outcome {
        // Honest servers report a user without devices as unknown, so their replies have bundles.
        Ok(Fetched { bundles, hidden, .. }) => {
            hidden.is_empty() && !bundles.is_empty() && bundles.iter().all(is_usable)
        }
        Err(FetchError::Store(_)) => true,
        Err(_) => false,
    }
}

/// Whether two nodes refused a fetch, or gave the same reasons to refuse their bundles.
fn is_same(one: &Result<Fetched, FetchError>, two: &Result<Fetched, FetchError>) -> bool {
    let (one, two) = match (one, two) {
        (Ok(one), Ok(two)) => (one, two),
        (
            Err(FetchError::Refused { problem: one, .. }),
            Err(FetchError::Refused { problem: two, .. }),
        ) => return one.code == two.code,
        _ => return false,
    };
    let refused = |fetched: &Fetched| -> Vec<_> {
        let bundles = fetched.bundles.iter();
        bundles.map(|device| (device.device, device.bundle.as_ref().err().cloned())).collect()
    };
    one.hidden == two.hidden && refused(one) == refused(two)
}

/// The checked replies of the nodes for one user.
#[derive(Default)]
struct Replies {
    given: Vec<Result<Fetched, FetchError>>,
    /// Whether the last one is valid, or another node agrees with it.
    is_final: bool,
}

impl Replies {
    fn push(&mut self, outcome: Result<Fetched, FetchError>) {
        self.is_final =
            is_valid(&outcome) || self.given.iter().any(|other| is_same(other, &outcome));
        self.given.push(outcome);
    }

    /// The last reply if it is final, and otherwise the first.
    fn conclusion(self) -> Result<Fetched, FetchError> {
        let mut given = self.given.into_iter();
        let conclusion = if self.is_final { given.next_back() } else { given.next() };
        conclusion.unwrap_or(Err(FetchError::ReplyMismatch))
    }
}

fn list_error(idempotency_key: &IdempotencyKey) -> impl FnOnce(ListError) -> FetchError {
    |error| FetchError::DeviceList { idempotency_key: idempotency_key.clone(), error }
}

fn given_or_new(idempotency_key: Option<&IdempotencyKey>) -> IdempotencyKey {
    idempotency_key.cloned().unwrap_or_else(new_idempotency_key)
}

/// The devices without a bundle among those that were named, or else among those of the signed list.
fn hidden(
    list: Option<&VerifiedDeviceList>,
    asked: Option<&[DeviceId]>,
    bundles: &[DeviceBundle],
) -> Vec<DeviceId> {
    let listed = list.map_or(&[][..], |list| list.list().devices()).iter();
    let mut expected =
        asked.map_or_else(|| listed.map(|entry| entry.device).collect(), <[_]>::to_vec);
    expected.retain(|device| bundles.iter().all(|bundle| bundle.device != *device));
    expected
}

/// Whether the reply is about the user and the devices asked for, each once and in order.
fn matches_request(reply: &WireFetched, user: &UserId, asked: Option<&[DeviceId]>) -> bool {
    let is_ascending = reply.bundles.windows(2).all(|pair| pair[0].device < pair[1].device);
    let asked = asked
        .is_none_or(|devices| reply.bundles.iter().all(|bundle| devices.contains(&bundle.device)));
    reply.user == *user && is_ascending && asked
}
