//! Fetching: one request for the whole account, one verdict for each device.
//!
//! Every bundle is verified at this device's time, against the [checked user](crate::check) and the pinned identity
//! key. A fetch pins no identity key; the first handshake does.

use futures_util::{FutureExt as _, future::try_join};
use oncekey_api::{
    Problem,
    bundle::{
        Bundle as WireBundle, Fetch, FetchMany, Fetched as WireFetched, FetchedMany,
        OneTimePreKeyStatus, Route as BundleRoute, UserFetch, UserOutcome,
    },
    path,
};
use oncekey_types::{
    DeviceId, IdempotencyKey, OneTimePreKeyId, PreKeyKind, RegistrationId, TimestampMs, UserId,
    limits,
};
use oncekey_x3dh::{
    Address, Expectations, Failure,
    bundle::{BundleError, IdentityError},
    device_list::VerifiedDeviceList,
};
use serde::{Serialize, de::DeserializeOwned};

use super::{
    CheckedBundle,
    idempotency::{self, new_idempotency_key},
};
use crate::{
    check::{CheckedUser, KeyStatus, ServersClaim},
    flows::{
        Client, ListError,
        ask::{READS_MAX, at_once, json},
    },
    keystore::{KeyStoreError, SqliteKeyStore},
    protocol::{
        BundleMalformed, Change, IdentityChanged, Method, PinnedDeviceList, TrustEventId, wire,
    },
    transport::{Attempts, Call, CallError, Credentials, Response, Route, Transport},
};

/// Narrows or repeats a [fetch](Client::fetch). The default is a new fetch for all devices of the user.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct FetchOptions {
    /// Only these devices, in any order; all when absent.
    pub devices: Option<Vec<DeviceId>>,
    /// Refuses the bundle of each device that has no one-time prekey to give. If no device has one, the servers refuse
    /// the whole fetch.
    pub require_opk: bool,
    /// The idempotency key of an earlier fetch of the same user whose outcome is unknown, to be
    /// given its keys; a new one when absent. It need only be unique on this device, because the servers get a key that
    /// is derived from it with a secret of the device.
    pub idempotency_key: Option<IdempotencyKey>,
}

/// The bundles of one user's devices, each accepted or refused.
#[derive(Debug)]
pub struct Fetched {
    /// A fetch of this device with this key gets the same one-time prekeys again, for ten minutes.
    pub idempotency_key: IdempotencyKey,
    /// One verdict for each device, in the order of their ids.
    pub bundles: Vec<DeviceBundle>,
    /// Devices that the fetch or the user's signed list names and of which the server gave no bundle: not
    /// registered yet, expired, removed since the first attempt, or hidden.
    pub hidden: Vec<DeviceId>,
    /// Set while the [transparency log](crate::Config::tlog_policy) does not confirm the user's device list: the time
    /// since when.
    pub unconfirmed_since: Option<TimestampMs>,
    /// Whether the server had given this very answer before.
    pub repeated: bool,
    /// Set if the node had no quorum: the time as of which its data is current. Then no bundle has a one-time prekey.
    pub as_of: Option<TimestampMs>,
    /// The shard and the log entry that served the fetch.
    pub route: Route,
    /// The nodes that were asked for the bundles, in order.
    pub attempts: Attempts,
}

/// What was fetched for one user of several.
#[derive(Debug)]
pub struct UserFetched {
    /// One of the users that the fetch has named.
    pub user: UserId,
    /// The user's bundles. An error here does not affect the other users.
    pub outcome: Result<Fetched, FetchError>,
}

/// What was fetched for one device.
#[derive(Debug)]
pub struct DeviceBundle {
    /// The number of the device among those of its user.
    pub device: DeviceId,
    /// Its registration; another one than before means that the device started again from nothing.
    pub registration: RegistrationId,
    /// Whether the server has handed out a one-time prekey, and if not, why.
    pub one_time_prekey_status: OneTimePreKeyStatus,
    /// The one-time prekey that the server handed out, if any.
    pub one_time_prekey: Option<OneTimePreKeyId>,
    /// The bundle, ready for a handshake, or why it must not be used.
    pub bundle: Result<CheckedBundle, BundleRefused>,
}

/// Why the bundle of one device must not be used. Other nodes were asked for a better one, if there are any.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum BundleRefused {
    /// The bundle cannot be parsed.
    #[error(transparent)]
    Malformed(#[from] BundleMalformed),
    /// The bundle has another identity key than the pinned one. [Answer](Client::answer) the pending
    /// [`Change::Identity`] and fetch again.
    #[error(transparent)]
    IdentityChanged(Box<IdentityChanged>),
    /// The device is new in its user's list, and the user of this one has not said yes.
    /// [Answer](Client::answer) the event and fetch again.
    #[error("the device is new, and the user has not accepted it yet")]
    Questioned {
        /// The [pending change](Client::pending_trust_changes) that names the device.
        event: TrustEventId,
    },
    /// The user has no device list, and other nodes show another identity key for the device, or no such device.
    #[error("the bundle's identity key is not registered for the device")]
    NotRegistered,
    /// [`FetchOptions::require_opk`] or [`Config::require_opk`](crate::Config::require_opk) is set.
    #[error("the bundle has no one-time prekey, which is required")]
    NoOneTimePreKey,
    /// [`Config::require_post_quantum`](crate::Config::require_post_quantum) is set.
    #[error("the bundle has no KEM prekey, so the handshake would not be post-quantum")]
    NotPostQuantum,
    /// A signature is invalid, the signed prekey has expired, or the device is not on its user's list.
    #[error(transparent)]
    Invalid(BundleError),
}

impl BundleRefused {
    /// The reason, for telemetry.
    pub(crate) fn failure(&self) -> Failure {
        match self {
            Self::Malformed(_) => Failure::Malformed,
            Self::IdentityChanged(_) | Self::Questioned { .. } | Self::NotRegistered => {
                Failure::IdentityChanged
            }
            // This counts only if no bundle has a one-time prekey. An honest server refuses such a fetch.
            Self::NoOneTimePreKey => Failure::Malformed,
            Self::NotPostQuantum => Failure::Downgrade,
            Self::Invalid(error) => (*error).into(),
        }
    }
}

/// Why a fetch has brought no bundles of a user at all.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum FetchError {
    /// The servers have refused the fetch or not answered. Fetch again with the same `idempotency_key` to get the
    /// one-time prekeys that they may have handed out.
    #[error("{error}")]
    Call {
        /// The key to put into [`FetchOptions::idempotency_key`] for the retry.
        idempotency_key: IdempotencyKey,
        /// Says whether the servers may have handed out one-time prekeys.
        error: CallError,
    },
    /// The server has no bundles of this user; others of the same request may have theirs.
    #[error("{problem}")]
    Refused {
        /// The key of the whole fetch.
        idempotency_key: IdempotencyKey,
        /// The server's reason, such as an unknown user or a rate limit.
        problem: Problem,
    },
    /// [`fetch_many`](Client::fetch_many) was given no users or too many. Nothing was sent.
    #[error("{users} users in one fetch, allowed are 1 to {limit}",
        limit = limits::USERS_PER_FETCH_MAX)]
    Users {
        /// How many different users were named.
        users: usize,
    },
    /// This is a retry, and none of the devices that the first attempt got is left.
    #[error(
        "the user's devices were removed after the first attempt; fetch with a new idempotency key"
    )]
    DevicesRemoved,
    /// The reply is about another user or other devices than asked for.
    #[error("the reply does not answer the request")]
    OtherAnswer,
    /// The user's device list could not be read or was refused. If the error is retryable,
    /// fetch again with the same `idempotency_key`.
    #[error("{error}")]
    DeviceList {
        /// The key to put into [`FetchOptions::idempotency_key`] for the retry.
        idempotency_key: IdempotencyKey,
        /// Why the list could not be read or was refused.
        error: ListError,
    },
    /// The pins could not be read or changed.
    #[error(transparent)]
    Store(#[from] KeyStoreError),
}

impl FetchError {
    /// Whether the same fetch, with the same idempotency key, may succeed later.
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::Call { error, .. } => error.is_retryable(),
            Self::DeviceList { error, .. } => error.is_retryable(),
            Self::Refused { problem, .. } => problem.code.is_retryable(),
            Self::Users { .. } | Self::DevicesRemoved | Self::OtherAnswer | Self::Store(_) => false,
        }
    }
}

impl<T: Transport> Client<T> {
    /// Fetches a bundle for each device of `user`. When a node gives bundles or a device list that must
    /// not be used, others are asked for theirs, under the same idempotency key. What is wrong with one
    /// device is in its [`DeviceBundle`].
    pub async fn fetch(
        &self,
        user: &UserId,
        options: &FetchOptions,
    ) -> Result<Fetched, FetchError> {
        let idempotency_key = given_or_new(options.idempotency_key.as_ref());
        let early = match self.config.require_tlog {
            // The user is checked first, so that a refusal wastes no one-time prekey.
            true => Some(vec![
                self.check_user_before_fetch(user).await.map_err(list_error(&idempotency_key))?,
            ]),
            false => None,
        };
        let devices = options.devices.clone().map(|mut devices| {
            devices.sort_unstable();
            devices.dedup();
            devices
        });
        let require_opk = options.require_opk || self.config.require_opk;
        let body = Fetch { devices: devices.clone(), kinds: self.kinds_to_fetch(), require_opk };
        let credentials = self.credentials_for(user).await?;
        let call =
            self.fetch_call(path::user_bundles(user), &body, &idempotency_key, credentials, user);
        let part = UserFetch { user: user.clone(), devices };
        let split = |answer: Response<WireFetched>| vec![Ok((answer.route, answer.reply))];
        let mut fetched =
            self.fetch_parts(&call, &idempotency_key, require_opk, &[part], early, split).await?;
        fetched.pop().map_or(Err(FetchError::OtherAnswer), |fetched| fetched.outcome)
    }

    /// Fetches a bundle for each device of each of `users`, at most
    /// [`USERS_PER_FETCH_MAX`](limits::USERS_PER_FETCH_MAX), in one request. Each user is a fetch of its own; a retry
    /// with the same `idempotency_key` may name fewer of them. What is wrong with one user is in its [`UserFetched`].
    pub async fn fetch_many(
        &self,
        users: &[UserId],
        require_opk: bool,
        idempotency_key: Option<&IdempotencyKey>,
    ) -> Result<Vec<UserFetched>, FetchError> {
        let mut users = users.to_vec();
        users.sort_unstable();
        users.dedup();
        if !(1..=limits::USERS_PER_FETCH_MAX).contains(&users.len()) {
            return Err(FetchError::Users { users: users.len() });
        }
        let idempotency_key = given_or_new(idempotency_key);
        let (mut refused, mut early) = (Vec::new(), None);
        if self.config.require_tlog {
            // The users are checked first, so that a refusal wastes no one-time prekey.
            let lists =
                at_once(users.iter().map(|user| self.check_user_before_fetch(user)).collect())
                    .await;
            let early = early.insert(Vec::new());
            for (user, list) in std::mem::take(&mut users).into_iter().zip(lists) {
                match list.map_err(list_error(&idempotency_key)) {
                    Ok(said) => {
                        users.push(user);
                        early.push(said);
                    }
                    Err(error) => refused.push(UserFetched { user, outcome: Err(error) }),
                }
            }
        }
        let Some(first) = users.first() else { return Ok(refused) };
        let require_opk = require_opk || self.config.require_opk;
        let parts = users.iter().map(|user| UserFetch { user: user.clone(), devices: None });
        let body = FetchMany { users: parts.collect(), kinds: self.kinds_to_fetch(), require_opk };
        let call = self.fetch_call(
            path::BUNDLES.to_owned(),
            &body,
            &idempotency_key,
            Credentials::Token,
            first,
        );
        let split = |answer: Response<FetchedMany>| {
            let node = answer.route;
            let results = answer.reply.results.into_iter();
            let split = results.zip(&users).map(|(result, user)| match result.outcome {
                _ if result.user != *user => Err(FetchError::OtherAnswer),
                UserOutcome::Fetched(reply) => {
                    let BundleRoute { shard, leader, index } = result.route;
                    Ok((Route { shard: Some(shard), leader, index, ..node.clone() }, reply))
                }
                UserOutcome::Problem(problem) => {
                    Err(FetchError::Refused { idempotency_key: idempotency_key.clone(), problem })
                }
            });
            split.collect()
        };
        let mut fetched = self
            .fetch_parts(&call, &idempotency_key, require_opk, &body.users, early, split)
            .await?;
        fetched.append(&mut refused);
        fetched.sort_by(|one, two| one.user.cmp(&two.user));
        Ok(fetched)
    }

    fn fetch_call(
        &self,
        path: String,
        body: &impl Serialize,
        key: &IdempotencyKey,
        credentials: Credentials,
        user: &UserId,
    ) -> Call {
        let idempotency_key = Some(idempotency::derive(&self.device, key, &credentials, user));
        Call { idempotency_key, credentials, ..Call::new(Method::Post, path, json(body), user) }
    }

    /// Sends a fetch, and beside it asks about the users of `parts`, unless that was done `early`.
    async fn fetch_with_users<R: DeserializeOwned + Send>(
        &self,
        call: &Call,
        parts: &[UserFetch],
        early: Option<Vec<Option<ServersClaim>>>,
    ) -> Result<(Response<R>, Vec<Option<ServersClaim>>), CallError> {
        let fetch = self.transport.call::<R>(call);
        let users = at_once(parts.iter().map(|part| self.read_user_early(&part.user)).collect());
        match early {
            Some(early) => Ok((fetch.await?, early)),
            // A node counts a fetch as one request for each user, and would refuse the reads beside a larger one.
            None if parts.len() > READS_MAX => Ok((fetch.await?, users.await)),
            None => try_join(fetch, users.map(Ok)).await,
        }
    }

    /// Sends a fetch for `parts` to one node after the other, until each part has valid bundles or two
    /// nodes agree on what is wrong with them. `split` takes the answer for each part out of a reply.
    async fn fetch_parts<R: DeserializeOwned + Send>(
        &self,
        call: &Call,
        idempotency_key: &IdempotencyKey,
        require_opk: bool,
        parts: &[UserFetch],
        early: Option<Vec<Option<ServersClaim>>>,
        split: impl Fn(Response<R>) -> Vec<Result<(Route, WireFetched), FetchError>> + Send,
    ) -> Result<Vec<UserFetched>, FetchError> {
        let answer = self.fetch_with_users::<R>(call, parts, early).await;
        let (mut answer, mut early) = answer.map_err(|error| FetchError::Call {
            idempotency_key: idempotency_key.clone(),
            error,
        })?;
        let mut attempts = Attempts::default();
        let mut asked = Vec::new();
        let mut replies: Vec<Replies> = parts.iter().map(|_| Replies::default()).collect();
        loop {
            asked.extend(answer.attempts.answered().map(str::to_owned));
            attempts.0.append(&mut answer.attempts.0);
            let mut split = split(answer).into_iter();
            let mut judging = Vec::new();
            for ((part, replies), early) in parts.iter().zip(&mut replies).zip(&mut early) {
                let reply = split.next().unwrap_or(Err(FetchError::OtherAnswer));
                if replies.is_final {
                    continue;
                }
                let attempts = &attempts;
                judging.push(async move {
                    let judged = async {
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
                        self.judge(part, require_opk, &reply, early.take(), fetched).await
                    };
                    replies.push(judged.await);
                });
            }
            at_once(judging).await;
            if replies.iter().all(|replies| replies.is_final) {
                break;
            }
            answer = match self.transport.call_others(call, &asked).await {
                Ok(Some(next)) => next,
                // No other node answers, so the bundles that are there have to do.
                Ok(None) | Err(_) => break,
            };
        }
        let mut fetched = Vec::with_capacity(parts.len());
        for (part, replies) in parts.iter().zip(replies) {
            let outcome = self.concluded(replies.conclusion()).await;
            fetched.push(UserFetched { user: part.user.clone(), outcome });
        }
        Ok(fetched)
    }

    /// Verifies every bundle of a reply and adds it to `fetched`.
    async fn judge(
        &self,
        UserFetch { user, devices }: &UserFetch,
        require_opk: bool,
        reply: &WireFetched,
        early: Option<ServersClaim>,
        mut fetched: Fetched,
    ) -> Result<Fetched, FetchError> {
        let asked = devices.as_deref();
        if !answers(reply, user, asked) {
            return Err(FetchError::OtherAnswer);
        }
        let checked = self.recipient(user, reply, fetched.route.epoch, early).await;
        let checked = checked.map_err(list_error(&fetched.idempotency_key))?;
        fetched.unconfirmed_since = checked.unconfirmed_since();
        let list = checked.list().map(PinnedDeviceList::list);
        let require_post_quantum = self.config.require_post_quantum;
        for wire in &reply.bundles {
            let bundle = match self.verify(user, wire, &checked).await? {
                Ok(bundle) if require_opk && bundle.bundle().one_time_prekey.is_none() => {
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

    /// Counts what is refused in the end, and stores what the user must be asked about.
    async fn concluded(&self, judged: Result<Fetched, FetchError>) -> Result<Fetched, FetchError> {
        let fetched = judged?;
        if fetched.repeated && fetched.bundles.is_empty() && fetched.hidden.is_empty() {
            return Err(FetchError::DevicesRemoved);
        }
        let refused = fetched.bundles.iter().filter_map(|device| device.bundle.as_ref().err());
        // An honest server leaves out the one-time prekey of a device that has none while another has one, and in a
        // retry if the device has registered again.
        let may_lack_key =
            fetched.repeated || fetched.bundles.iter().any(|it| it.one_time_prekey.is_some());
        for refused in refused {
            if !(may_lack_key && *refused == BundleRefused::NoOneTimePreKey) {
                self.count(refused.failure());
            }
            if let BundleRefused::IdentityChanged(changed) = refused {
                self.notice(Change::Identity((**changed).clone())).await?;
            }
        }
        Ok(fetched)
    }

    /// Verifies one bundle against its signatures, the checked user, and the pinned identity key.
    async fn verify(
        &self,
        user: &UserId,
        wire: &WireBundle,
        checked: &CheckedUser,
    ) -> Result<Result<CheckedBundle, BundleRefused>, KeyStoreError> {
        let bundle = match wire::bundle(user, wire) {
            Ok(bundle) => bundle,
            Err(malformed) => return Ok(Err(malformed.into())),
        };
        let (peer, offered): (Address, _) = (bundle.owner.clone(), bundle.identity);
        let device = peer.clone();
        let pins = move |store: &SqliteKeyStore| {
            Ok((store.pinned_identity(&device)?, store.questioned_by(&device, &offered)?))
        };
        let (pinned, event) = self.run_on_store(pins).await?;
        let devices = checked.list().map(PinnedDeviceList::list);
        let expectations = Expectations { identity: pinned.as_ref(), devices };
        let standing = checked.recipient(wire.device, &offered);
        Ok(match (bundle.verify(self.now().to_seconds(), &expectations), pinned, event) {
            (Ok(_) | Err(BundleError::Identity(IdentityError::Changed)), ..)
                if matches!(standing, KeyStatus::NotRegistered) =>
            {
                Err(BundleRefused::NotRegistered)
            }
            (Ok(_), _, Some(event)) => Err(BundleRefused::Questioned { event }),
            (Ok(bundle), _, None) => {
                Ok(CheckedBundle { bundle, vouched: standing.vouched().cloned() })
            }
            (Err(BundleError::Identity(IdentityError::Changed)), Some(pinned), _) => {
                let changed = IdentityChanged { peer, pinned, offered };
                Err(BundleRefused::IdentityChanged(Box::new(changed)))
            }
            (Err(error), ..) => Err(BundleRefused::Invalid(error)),
        })
    }
}

/// Whether the answer of a node is valid. Changes that only the user must confirm count as valid.
fn is_good(judged: &Result<Fetched, FetchError>) -> bool {
    let is_usable = |device: &DeviceBundle| {
        matches!(device.bundle, Ok(_) | Err(BundleRefused::Questioned { .. }))
    };
    match judged {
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

/// What the nodes that were asked gave for one user.
#[derive(Default)]
struct Replies {
    given: Vec<Result<Fetched, FetchError>>,
    /// Whether the last one is valid, or another node gave the same.
    is_final: bool,
}

impl Replies {
    fn push(&mut self, judged: Result<Fetched, FetchError>) {
        self.is_final = is_good(&judged) || self.given.iter().any(|other| is_same(other, &judged));
        self.given.push(judged);
    }

    /// The last one if it is final, else the first.
    fn conclusion(self) -> Result<Fetched, FetchError> {
        let mut given = self.given.into_iter();
        let conclusion = if self.is_final { given.next_back() } else { given.next() };
        conclusion.unwrap_or(Err(FetchError::OtherAnswer))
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
    let mut expected = asked.map_or_else(|| listed.map(|it| it.device).collect(), <[_]>::to_vec);
    expected.retain(|device| bundles.iter().all(|bundle| bundle.device != *device));
    expected
}

/// Whether the reply is about the user and the devices asked for, each once and in order.
fn answers(reply: &WireFetched, user: &UserId, asked: Option<&[DeviceId]>) -> bool {
    let growing = reply.bundles.windows(2).all(|pair| pair[0].device < pair[1].device);
    let asked = asked
        .is_none_or(|devices| reply.bundles.iter().all(|bundle| devices.contains(&bundle.device)));
    reply.user == *user && growing && asked
}
