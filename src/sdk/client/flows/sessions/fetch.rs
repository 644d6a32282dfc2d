//! Fetches the bundles of a user's devices in one request, and accepts or refuses each bundle.
//!
//! If our pinned copy of the user's device list is stale, the list is looked up concurrently with
//! the fetch, so that both take one round trip. If the bundles do not match the list, it is looked
//! up again. Then the [`Gate`], which reads the user's trust record, must allow each device.
//! Finally the bundle's signatures must be valid, and its signed prekey must not have expired.
//!
//! Each device must be on the newest signed list that we know, so a fetch accepts stale bundles
//! while the servers have no quorum.

use futures_util::{FutureExt as _, future::try_join};
use oncekey_api::{
    bundle::{
        Bundle as WireBundle, Fetch, FetchMany, Fetched as WireFetched, FetchedMany,
        Route as BundleRoute, UserFetch, UserOutcome,
    },
    path,
};
use oncekey_http::{Call, Credentials, Method, Response, ResponseRoute};
use oncekey_trust::{
    Gate, Traffic, behind,
    protocol::{PeerDevice, PinnedDeviceList, wire},
};
use oncekey_types::{DeviceId, IdempotencyKey, PreKeyKind, UserId, limits};
use oncekey_x3dh::{Expectations, device_list::VerifiedDeviceList};

use super::{
    BundleRefused, CheckedBundle, DeviceBundle, FetchError, FetchManyOptions, FetchOptions,
    Fetched, UserFetched,
    idempotency::{self, new_idempotency_key},
};
use crate::{
    flows::{
        Core, Directory, ListError,
        calls::{READS_MAX, concurrently, json},
    },
    keystore::is_account_confirmed,
};

/// The kinds that every fetch asks for. A bundle has the last-resort KEM prekey only if it is asked
/// for that kind.
const KINDS: [PreKeyKind; 2] = [PreKeyKind::X25519, PreKeyKind::MlKem1024];

/// Fetches the bundles of users, and checks them against the [`Directory`].
#[derive(Clone, Copy)]
pub(crate) struct Fetcher<'a> {
    core: &'a Core,
    directory: Directory<'a>,
}

/// The reply to a fetch for one user, before its bundles are checked.
pub(crate) struct UncheckedFetch {
    request: Request,
    answer: Response<WireFetched>,
}

/// What a fetch asks about one user.
#[derive(Clone)]
struct Request {
    user: UserId,
    devices: Option<Vec<DeviceId>>,
    /// The application's idempotency key. The servers get a key that is derived from it.
    idempotency_key: IdempotencyKey,
    require_opk: bool,
}

impl Request {
    fn list_error(&self, error: ListError) -> FetchError {
        FetchError::DeviceList { idempotency_key: self.idempotency_key.clone(), error }
    }
}

impl<'a> Fetcher<'a> {
    pub(crate) fn new(core: &'a Core) -> Self {
        Self { core, directory: Directory::new(core) }
    }

    pub(in crate::flows) async fn fetch(
        self,
        user: &UserId,
        options: &FetchOptions,
    ) -> Result<Fetched, FetchError> {
        let request = self.request(user, options);
        self.prepare(&request).await?;

        let (unchecked, ()) =
            try_join(self.send(request), self.look_up_meanwhile(user).map(Ok)).await?;
        self.check_bundles(unchecked).await
    }

    /// Fetches the bundles of several users in one request, and returns an outcome for each user,
    /// sorted by name.
    pub(in crate::flows) async fn fetch_many(
        self,
        users: &[UserId],
        options: &FetchManyOptions,
    ) -> Result<Vec<UserFetched>, FetchError> {
        let mut users = users.to_vec();
        users.sort_unstable();
        users.dedup();
        if !(1..=limits::USERS_PER_FETCH_MAX).contains(&users.len()) {
            return Err(FetchError::Users { users: users.len() });
        }

        // All users share one idempotency key, because they share one request.
        let idempotency_key =
            options.idempotency_key.clone().or_else(|| Some(new_idempotency_key()));
        let options =
            FetchOptions { devices: None, require_opk: options.require_opk, idempotency_key };
        let all = Vec::from_iter(users.iter().map(|user| self.request(user, &options)));

        // A user for whom the preparation fails is left out of the request, and so loses no prekey.
        let prepared =
            concurrently(all.iter().map(|request| self.prepare(request)).collect()).await;
        let mut requests = Vec::new();
        let mut fetched = Vec::new();
        for (request, result) in all.into_iter().zip(prepared) {
            match result {
                Ok(()) => requests.push(request),
                Err(error) => fetched.push(UserFetched { user: request.user, outcome: Err(error) }),
            }
        }

        // Send the fetch, and look up the users whose lists are stale.
        let sending = self.send_many(&requests);
        let looking_up = concurrently(
            requests.iter().map(|request| self.look_up_meanwhile(&request.user)).collect(),
        );
        let (replies, _) = if requests.len() > READS_MAX {
            // A node counts a fetch as one request per user, and would refuse lookups that run
            // concurrently with a fetch this large.
            (sending.await?, looking_up.await)
        } else {
            try_join(sending, looking_up.map(Ok)).await?
        };

        // Check each user's bundles separately, so that a bad reply affects only that user.
        let mut checks = Vec::new();
        for reply in replies {
            checks.push(async move { self.check_bundles(reply?).await });
        }
        for (outcome, request) in concurrently(checks).await.into_iter().zip(requests) {
            fetched.push(UserFetched { user: request.user, outcome });
        }

        fetched.sort_by(|one, two| one.user.cmp(&two.user));
        Ok(fetched)
    }

    /// Sends a fetch without a lookup, for a caller that looks the user up itself. Pass the result
    /// to [`check_bundles`](Self::check_bundles).
    pub(crate) async fn request_bundles(
        self,
        user: &UserId,
        options: &FetchOptions,
    ) -> Result<UncheckedFetch, FetchError> {
        self.send(self.request(user, options)).await
    }

    /// Checks the reply to a fetch. Call it after the lookup of the user has ended.
    pub(crate) async fn check_bundles(self, fetch: UncheckedFetch) -> Result<Fetched, FetchError> {
        let UncheckedFetch { request, answer } = fetch;
        let asked = request.devices.as_deref();
        if !matches_request(&answer.reply, &request.user, asked) {
            return Err(FetchError::ReplyMismatch);
        }
        let gate = self.gate_for(&answer).await.map_err(|error| request.list_error(error))?;

        let Response { reply, route, attempts } = answer;
        let bundles = Vec::from_iter(reply.bundles.iter().map(|wire| DeviceBundle {
            device: wire.device,
            installation: wire.installation,
            one_time_prekey_status: wire::one_time_prekey_status(wire),
            one_time_prekey: wire.issued(PreKeyKind::X25519).map(|opk| opk.id),
            bundle: self.verify(&request, &gate, wire),
        }));
        let hidden = hidden(gate.list().map(PinnedDeviceList::list), asked, &bundles);
        if reply.repeated && bundles.is_empty() && asked.is_none() {
            return Err(FetchError::DevicesRemoved);
        }

        let fetched = Fetched {
            idempotency_key: request.idempotency_key,
            bundles,
            hidden,
            unconfirmed_since: gate.unconfirmed_since(),
            repeated: reply.repeated,
            as_of: reply.as_of,
            route,
            attempts,
        };
        self.count_refusals(&fetched);
        Ok(fetched)
    }

    fn request(self, user: &UserId, options: &FetchOptions) -> Request {
        Request {
            user: user.clone(),
            devices: options.sorted_devices(),
            idempotency_key: options.idempotency_key.clone().unwrap_or_else(new_idempotency_key),
            require_opk: options.require_opk || self.core.config.require_opk,
        }
    }

    /// Records that the application relies on the user's keys, and looks the user up if the
    /// configuration requires that before the fetch. An outage is ignored here, because the gate
    /// decides later whether the pinned list is still good enough.
    async fn prepare(self, request: &Request) -> Result<(), FetchError> {
        self.directory.make_known(&request.user).await?;
        if !self.core.config.policy().looks_up_before_fetch() {
            return Ok(());
        }

        match self.refresh_if_stale(&request.user).await {
            Err(error) if !error.is_outage() => Err(request.list_error(error)),
            _ => Ok(()),
        }
    }

    /// Refreshes the user's device list, unless [`prepare`](Self::prepare) has already done so. A
    /// failure is ignored here, because it is stored in the trust record and the gate reports it.
    async fn look_up_meanwhile(self, user: &UserId) {
        if !self.core.config.policy().looks_up_before_fetch() {
            let _ = self.refresh_if_stale(user).await;
        }
    }

    async fn refresh_if_stale(self, user: &UserId) -> Result<(), ListError> {
        let gate = self.directory.gate(user).await?;
        let lacks_proof =
            self.core.config.tlog_policy.is_some() && !gate.is_in_log(self.core.now());
        if gate.is_stale() || lacks_proof {
            self.directory.refresh(user).await?;
        }
        Ok(())
    }

    async fn send(self, request: Request) -> Result<UncheckedFetch, FetchError> {
        let Request { user, devices, idempotency_key, require_opk } = request.clone();
        let devices = devices.map(|devices| devices.into_iter().map(Into::into).collect());
        let body = json(&Fetch { devices, kinds: KINDS.to_vec(), require_opk, ..Fetch::default() });
        let post = |credentials| {
            let call =
                Call::new(Method::Post, path::user_bundles(&user), body.clone(), credentials);
            self.with_idempotency_key(call.allowing_stale(), &request)
        };

        let lookups = self.directory.gate(&user).await?.lookups(&[]);
        match self.directory.call(lookups, post, |_| {}).await {
            Ok((_, answer)) => Ok(UncheckedFetch { request, answer }),
            Err(ListError::Call(error)) => Err(FetchError::Call { idempotency_key, error }),
            Err(error) => Err(request.list_error(error)),
        }
    }

    /// Sends `requests` that differ only in their users as one call, and returns a reply for each.
    async fn send_many(
        self,
        requests: &[Request],
    ) -> Result<Vec<Result<UncheckedFetch, FetchError>>, FetchError> {
        let Some(first) = requests.first() else { return Ok(Vec::new()) };
        let users = Vec::from_iter(
            requests.iter().map(|request| UserFetch { user: request.user.clone(), devices: None }),
        );
        let body = json(&FetchMany {
            users,
            kinds: KINDS.to_vec(),
            require_opk: first.require_opk,
            skip_unknown_devices: false,
        });
        let call = Call::new(Method::Post, path::BUNDLES.to_owned(), body, Credentials::Token)
            .allowing_stale();

        let idempotency_key = first.idempotency_key.clone();
        match self.core.transport.call(&self.with_idempotency_key(call, first)).await {
            Ok(answer) => Ok(split_many(requests, answer)),
            Err(error) => Err(FetchError::Call { idempotency_key, error }),
        }
    }

    fn with_idempotency_key(self, call: Call, request: &Request) -> Call {
        let Request { user, idempotency_key, .. } = request;
        let key = idempotency::derive(&self.core.device, idempotency_key, &call.credentials, user);
        Call { idempotency_key: Some(key), ..call }
    }

    /// Returns the gate against which the bundles in `answer` are checked. If they do not match the
    /// pinned device list, the user is looked up again first.
    ///
    /// The reply has the sequence number of the servers' device list. A lower number than ours does
    /// not prove a rollback, because a retried fetch repeats the number from its first attempt. So
    /// it only causes a new lookup, which would detect a real rollback.
    async fn gate_for(self, answer: &Response<WireFetched>) -> Result<Gate, ListError> {
        let Response { reply, route, .. } = answer;
        let gate = self.directory.gate(&reply.user).await?;

        // The pinned list is good enough if the reply names it, and if it has every device in the
        // reply. A node without a quorum or a restored cluster may also name an older list.
        let pinned = gate.list().map(PinnedDeviceList::seq);
        let named = reply.device_list_seq;
        let may_be_behind = reply.as_of.is_some() || gate.predates_restore(route.epoch);
        let is_pin_current = pinned == named || (pinned > named && may_be_behind);
        let are_devices_known =
            reply.bundles.iter().all(|WireBundle { device, identity_key, .. }| {
                let is_listed =
                    gate.list().is_some_and(|list| list.has_on_wire(*device, identity_key));
                is_listed && gate.is_registered(*device)
            });
        if is_pin_current && are_devices_known && gate.check_user(Traffic::Payload).is_ok() {
            return Ok(gate);
        }

        // Otherwise look the user up. If that fails because of an outage, go on with the pinned
        // list, provided that it matches the reply's sequence number.
        let record = match self.directory.refresh(&reply.user).await {
            Err(error) if is_pin_current && error.is_outage() => {
                self.directory.trust(&reply.user).await?
            }
            refreshed => refreshed?,
        };

        // If the reply refers to a newer list than the lookup has returned, refuse it. The missing
        // list may have removed a device.
        match named {
            Some(named) if record.list().is_none_or(|list| list.seq() < named) => {
                Err(behind(record.list(), named).into())
            }
            _ => Ok(self.directory.gate_of(record)),
        }
    }

    /// Checks one device's bundle: that its identity key is trusted, that this key has signed the
    /// prekeys, and that it has the kinds of prekeys that we require.
    fn verify(
        self,
        request: &Request,
        gate: &Gate,
        wire: &WireBundle,
    ) -> Result<CheckedBundle, BundleRefused> {
        let bundle = wire::bundle(&request.user, wire)?;
        let peer = PeerDevice {
            user: request.user.clone(),
            device: wire.device,
            identity: bundle.identity,
        };
        gate.check_device(&peer, Traffic::Payload).map_err(BundleRefused::Untrusted)?;

        let now = self.core.now().to_seconds();
        let bundle =
            bundle.verify(now, &Expectations::default()).map_err(BundleRefused::Invalid)?;

        // The signatures cannot show that a server has withheld a one-time prekey, so the
        // requirements are checked separately.
        if request.require_opk && bundle.bundle().one_time_prekey.is_none() {
            return Err(BundleRefused::NoOneTimePreKey);
        }
        if self.core.config.require_post_quantum && bundle.bundle().kem_prekey.is_none() {
            return Err(BundleRefused::NotPostQuantum);
        }

        Ok(CheckedBundle { bundle, peer, is_confirmed: is_account_confirmed(gate) })
    }

    /// Counts the refused bundles for the next report of failed handshakes to the servers.
    fn count_refusals(self, fetched: &Fetched) {
        // Even if the fetch requires one-time prekeys, an honest server can return a bundle without
        // one. It refuses the fetch only if none of the user's devices has a key. And a retry loses
        // the key of a device that was reinstalled since. Neither case counts as a failure.
        let may_lack_key = fetched.repeated
            || fetched.bundles.iter().any(|device| device.one_time_prekey.is_some());

        for refused in fetched.bundles.iter().filter_map(|device| device.bundle.as_ref().err()) {
            match refused {
                BundleRefused::NoOneTimePreKey if may_lack_key => {}
                BundleRefused::Untrusted(reason) if !reason.is_final() => {}
                _ => self.core.count(refused.failure()),
            }
        }
    }
}

/// Divides `answer` into the replies to each of the `requests`.
fn split_many(
    requests: &[Request],
    answer: Response<FetchedMany>,
) -> Vec<Result<UncheckedFetch, FetchError>> {
    let mut results = answer.reply.results.into_iter();
    let split = requests.iter().cloned().map(|request| {
        let result = results.next().filter(|result| result.user == request.user);
        let result = result.ok_or(FetchError::ReplyMismatch)?;
        let reply = match result.outcome {
            UserOutcome::Fetched(reply) => reply,
            UserOutcome::Problem(problem) => {
                return Err(FetchError::Refused {
                    idempotency_key: request.idempotency_key,
                    problem,
                });
            }
        };

        let BundleRoute { shard, leader, index } = result.route;
        let route = ResponseRoute { shard: Some(shard), leader, index, ..answer.route.clone() };
        let answer = Response { reply, route, attempts: answer.attempts.clone() };
        Ok(UncheckedFetch { request, answer })
    });
    split.collect()
}

/// Returns the expected devices for which the reply has no bundle. We expect the devices that we
/// `asked` for, or else all devices on the signed list.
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
    let are_all_requested = asked
        .is_none_or(|devices| reply.bundles.iter().all(|bundle| devices.contains(&bundle.device)));
    reply.user == *user && is_ascending && are_all_requested
}
