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
        calls::{READS_MAX, call_about, concurrently, json},
        contacts::UserRead,
    },
    protocol::{IdentityChanged, Method, PinnedDeviceList, wire},
    transport::{Call, Response, ResponseRoute},
    trust::{CheckedUser, Evidence, KeyStatus, Lookup, TrustRecord},
};

/// The reply to a fetch for one user, before its bundles are checked.
pub(crate) struct UncheckedFetch {
    request: Request,
    target: UserFetch,
    answer: Response<WireFetched>,
}

/// A fetch for one user or for many.
struct Request {
    call: Call,
    /// The application's key, from which that of the call is derived.
    idempotency_key: IdempotencyKey,
    require_opk: bool,
}

impl Client {
    /// Fetches a bundle for each device of `user`. An error for one device is reported in its
    /// [`DeviceBundle`].
    pub async fn fetch(
        &self,
        user: &UserId,
        options: &FetchOptions,
    ) -> Result<Fetched, FetchError> {
        let lookup = self.allow_lookup(user).await?;
        let target = UserFetch { user: user.clone(), devices: options.sorted_devices() };
        let request = self.request_for(&lookup, options);

        let (answer, read) = if self.config.looks_up_before_fetch() {
            let read = self.check_user_before_fetch(&lookup).await;
            let read = read.map_err(list_error(&request.idempotency_key))?;
            (self.send_fetch(&request).await?, read)
        } else {
            try_join(self.send_fetch(&request), self.read_user_early(&lookup).map(Ok)).await?
        };
        self.check_reply(&request, &target, answer, read).await
    }

    /// The first half of a fetch, for a caller that looks the user up itself.
    pub(crate) async fn request_bundles(
        &self,
        lookup: &Lookup,
        options: &FetchOptions,
    ) -> Result<UncheckedFetch, FetchError> {
        let target = UserFetch { user: lookup.user().clone(), devices: options.sorted_devices() };
        let request = self.request_for(lookup, options);
        let answer = self.send_fetch(&request).await?;
        Ok(UncheckedFetch { request, target, answer })
    }

    /// The second half, after that lookup.
    pub(crate) async fn check_bundles(&self, fetch: UncheckedFetch) -> Result<Fetched, FetchError> {
        self.check_reply(&fetch.request, &fetch.target, fetch.answer, UserRead::ByCaller).await
    }

    fn request_for(&self, lookup: &Lookup, options: &FetchOptions) -> Request {
        let user = lookup.user();
        let idempotency_key = given_or_new(options.idempotency_key.as_ref());
        let devices = options.sorted_devices();
        let require_opk = options.require_opk || self.config.require_opk;
        let body = Fetch { devices, kinds: self.kinds_to_fetch(), require_opk };
        let call = self.fetch_call(lookup, path::user_bundles(user), json(&body), &idempotency_key);
        Request { call, idempotency_key, require_opk }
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
        if self.config.looks_up_before_fetch() {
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
        let request = Request { call, idempotency_key, require_opk };

        let fetch = self.send_fetch::<FetchedMany>(&request);
        let early =
            concurrently(lookups.iter().map(|lookup| self.read_user_early(lookup)).collect());
        let (answer, reads) = if self.config.looks_up_before_fetch() {
            (fetch.await?, reads)
        } else if lookups.len() > READS_MAX {
            // A node counts a fetch as one request per user, and would refuse lookups that run concurrently with a
            // fetch this large.
            (fetch.await?, early.await)
        } else {
            try_join(fetch, early.map(Ok)).await?
        };

        let mut fetched = self.check_replies(&request, &body.users, answer, reads).await;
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

    /// Checks the part of `answer` for each of the `targets`, whose `reads` are in the same order.
    async fn check_replies(
        &self,
        request: &Request,
        targets: &[UserFetch],
        answer: Response<FetchedMany>,
        reads: Vec<UserRead>,
    ) -> Vec<UserFetched> {
        let mut parts = split_many(request, targets, answer).into_iter();
        let mut checks = Vec::new();
        for (target, read) in targets.iter().zip(reads) {
            let part = parts.next().unwrap_or(Err(FetchError::ReplyMismatch));
            checks.push(async move {
                let outcome = match part {
                    Ok(part) => self.check_reply(request, target, part, read).await,
                    Err(error) => Err(error),
                };
                UserFetched { user: target.user.clone(), outcome }
            });
        }
        concurrently(checks).await
    }

    /// Checks the user of a reply, and verifies each of its bundles.
    async fn check_reply(
        &self,
        request: &Request,
        UserFetch { user, devices }: &UserFetch,
        Response { reply, route, attempts }: Response<WireFetched>,
        read: UserRead,
    ) -> Result<Fetched, FetchError> {
        let asked = devices.as_deref();
        if !matches_request(&reply, user, asked) {
            return Err(FetchError::ReplyMismatch);
        }
        let checked = self.recipient(user, &reply, route.epoch, read).await;
        let checked = checked.map_err(list_error(&request.idempotency_key))?;

        let require_post_quantum = self.config.require_post_quantum;
        let record = self.trust(user).await?;
        let mut bundles = Vec::new();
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
            bundles.push(DeviceBundle {
                device: wire.device,
                registration: wire.registration,
                one_time_prekey_status: wire::one_time_prekey_status(wire),
                one_time_prekey: wire.issued(PreKeyKind::X25519).map(|opk| opk.id),
                bundle,
            });
        }

        let hidden = hidden(checked.list().map(PinnedDeviceList::list), asked, &bundles);
        if reply.repeated && bundles.is_empty() && hidden.is_empty() {
            return Err(FetchError::DevicesRemoved);
        }

        let fetched = Fetched {
            idempotency_key: request.idempotency_key.clone(),
            bundles,
            hidden,
            unconfirmed_since: checked.unconfirmed_since(),
            repeated: reply.repeated,
            as_of: reply.as_of,
            route,
            attempts,
        };
        self.record_refusals(user, &fetched).await?;
        Ok(fetched)
    }

    /// Counts the refused bundles, and stores the changes of trust that the user must resolve.
    async fn record_refusals(&self, user: &UserId, fetched: &Fetched) -> Result<(), FetchError> {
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
        Ok(())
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

/// Divides `answer` into the answers for each of the `targets`.
fn split_many(
    request: &Request,
    targets: &[UserFetch],
    answer: Response<FetchedMany>,
) -> Vec<Result<Response<WireFetched>, FetchError>> {
    let results = answer.reply.results.into_iter().zip(targets);
    let split = results.map(|(result, target)| match result.outcome {
        _ if result.user != target.user => Err(FetchError::ReplyMismatch),
        UserOutcome::Fetched(reply) => {
            let BundleRoute { shard, leader, index } = result.route;
            let route = ResponseRoute { shard: Some(shard), leader, index, ..answer.route.clone() };
            Ok(Response { reply, route, attempts: answer.attempts.clone() })
        }
        UserOutcome::Problem(problem) => {
            Err(FetchError::Refused { idempotency_key: request.idempotency_key.clone(), problem })
        }
    });
    split.collect()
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
