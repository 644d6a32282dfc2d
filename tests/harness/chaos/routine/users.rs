//! The users whose KEM prekeys fill the disks, and the steady load on them.
//!
//! There are so many users and callers that they stay within the default rate limits. Every call is
//! recorded, so the checkers account for every key.

use std::{
    mem,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail, ensure};
use oncekey_admin::issuer::Issuer;
use oncekey_api::bundle::{Fetch, Fetched, OneTimePreKeyStatus};
use oncekey_client::{
    handshake::error::CallError,
    http::{Endpoint, HttpConfig, HttpTransport, Tls},
    internal::Call,
};
use oncekey_types::{DeviceId, PreKeyKind, UserId};
use parking_lot::Mutex;
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng, seq::SliceRandom as _};
use serde::de::{DeserializeOwned, IgnoredAny};
use tokio::{task::JoinSet, time::sleep};

use super::options::MB;
use crate::{
    Recorded, chaos::clients::clock, history::Recorder, large::device::LargeDevice,
    workload::fetch_call,
};

const KIND: PreKeyKind = PreKeyKind::MlKem1024;
/// The size of a key with its batch signature.
const KEY_BYTES: u64 = 1568 + 64 + 4 * 20;
/// Roughly the size of a fetch in the log.
const FETCH_BYTES: u64 = 150;
/// So many keys fit into one request.
const UPLOAD_KEYS_MAX: u32 = 27;
const USERS_MIN: u64 = 1000;
/// Each worker has its own users, and sends one call at a time.
const WORKERS: u32 = 20;
/// The sizing page expects 35 for a million devices.
const FETCHES_PER_S: u32 = 50;
/// A device refills its pool after so many fetches.
const REFILL_KEYS: u32 = 8;
const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// A call that has no outcome after this time ends the run.
const CALL_LIMIT: Duration = Duration::from_secs(120);

/// What the users have done and suffered in some period.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Traffic {
    pub(super) written_bytes: u64,
    /// The longest time in which nobody got a key.
    pub(super) longest_gap: Duration,
    /// The longest time that one fetch or upload took, with its retries.
    pub(super) longest_call: Duration,
}

pub(super) struct Users {
    shared: Arc<Shared>,
    workers: JoinSet<Result<()>>,
}

struct Shared {
    connections: HttpTransport,
    endpoints: Mutex<Vec<Endpoint>>,
    issuer: Arc<Issuer>,
    recorder: Recorder,
    traffic: Mutex<Traffic>,
    last_key: Mutex<Instant>,
    /// Each call holds a clone until it has an outcome.
    period: Mutex<Arc<()>>,
    is_stopped: AtomicBool,
}

struct User {
    name: UserId,
    device: LargeDevice,
}

impl Users {
    pub(super) fn new(
        urls: &[String],
        tls: Tls,
        issuer: Issuer,
        recorder: Recorder,
    ) -> Result<Self> {
        let endpoints = parse(urls)?;
        let config = HttpConfig::new(endpoints.clone(), "routine".parse()?)?;
        let shared = Shared {
            connections: HttpTransport::with_tls(config, tls),
            endpoints: Mutex::new(endpoints),
            issuer: Arc::new(issuer),
            recorder,
            traffic: Mutex::default(),
            last_key: Mutex::new(Instant::now()),
            period: Mutex::default(),
            is_stopped: AtomicBool::new(false),
        };
        Ok(Self { shared: Arc::new(shared), workers: JoinSet::new() })
    }

    /// Uploads at least `bytes` of keys, and then starts the steady load.
    pub(super) async fn start(&mut self, bytes: u64) -> Result<()> {
        let count = USERS_MIN.max(bytes / MB);
        let keys_each = u32::try_from(bytes.div_ceil(count * KEY_BYTES))?;
        let mut publishers = JoinSet::new();
        for worker in 0..WORKERS {
            let shared = Arc::clone(&self.shared);
            publishers.spawn(async move {
                let mut users = Vec::new();
                for number in (worker.into()..count).step_by(WORKERS.try_into()?) {
                    users.push(shared.publish(number, keys_each).await?);
                }
                anyhow::Ok(users)
            });
        }

        for users in publishers.join_all().await {
            self.workers.spawn(Arc::clone(&self.shared).work(users?));
        }
        *self.shared.last_key.lock() = Instant::now();
        Ok(())
    }

    pub(super) fn set_endpoints(&self, urls: &[String]) -> Result<()> {
        *self.shared.endpoints.lock() = parse(urls)?;
        Ok(())
    }

    /// Ends a period once its calls have ended, and returns its traffic. Fails if a worker has
    /// failed.
    pub(super) async fn take_traffic(&mut self) -> Result<Traffic> {
        let period = mem::take(&mut *self.shared.period.lock());
        while Arc::strong_count(&period) > 1 {
            sleep(RETRY_PAUSE).await;
        }

        if let Some(worker) = self.workers.try_join_next() {
            worker.context("a worker panicked")??;
        }
        let mut traffic = mem::take(&mut *self.shared.traffic.lock());
        traffic.longest_gap = traffic.longest_gap.max(self.shared.last_key.lock().elapsed());
        Ok(traffic)
    }

    /// Ends the load, and reads every pool, so that the checkers notice a lost key.
    pub(super) async fn settle(&mut self) -> Result<()> {
        self.shared.is_stopped.store(true, Ordering::SeqCst);
        mem::take(&mut self.workers).join_all().await.into_iter().collect()
    }
}

impl Shared {
    async fn publish(&self, number: u64, mut keys: u32) -> Result<User> {
        let name: UserId = format!("user-{number}").parse()?;
        let rng = StdRng::seed_from_u64(number);
        let mut device = LargeDevice::new(name.clone(), DeviceId(1), clock, rng)?;
        self.send(&name, &device.register(1)?).await?;

        let mut user = User { name, device };
        while keys > 0 {
            let count = keys.min(UPLOAD_KEYS_MAX);
            self.upload(&mut user, count).await?;
            keys -= count;
        }
        Ok(user)
    }

    async fn work(self: Arc<Self>, mut users: Vec<User>) -> Result<()> {
        let mut last_fetch = Instant::now();
        while !self.is_stopped.load(Ordering::SeqCst) {
            let chosen = rand::rng().random_range(0..users.len());
            let user = &mut users[chosen];
            let callers: [u64; REFILL_KEYS as usize] = rand::random();
            for caller in callers {
                sleep(draw_pause().saturating_sub(last_fetch.elapsed())).await;
                last_fetch = Instant::now();
                self.fetch(&user.name, caller).await?;
            }
            self.upload(user, REFILL_KEYS).await?;
            // This retry must get the same key again.
            self.fetch(&user.name, callers[0]).await?;
        }

        for user in users {
            self.send(&user.name, &user.device.count()).await?;
        }
        Ok(())
    }

    async fn upload(&self, user: &mut User, keys: u32) -> Result<()> {
        self.send(&user.name, &user.device.upload_kem_batches(keys)?).await?;
        self.traffic.lock().written_bytes += u64::from(keys) * KEY_BYTES;
        Ok(())
    }

    async fn fetch(&self, user: &UserId, caller: u64) -> Result<()> {
        let caller = format!("caller-{caller:x}");
        let fetch = Fetch { kinds: vec![KIND], ..Fetch::default() };
        let call = fetch_call(user, &caller.parse()?, &fetch)?;
        let has_quorum = |fetched: &Fetched| fetched.as_of.is_none();
        let fetched = self.decide(&caller, &call, has_quorum).await?;

        let keys = fetched.bundles.iter().flat_map(|bundle| &bundle.one_time_prekeys);
        let statuses: Vec<_> = keys.map(|key| key.status).collect();
        ensure!(statuses == [OneTimePreKeyStatus::Issued], "a fetch got no key: {statuses:?}");

        let gap = mem::replace(&mut *self.last_key.lock(), Instant::now()).elapsed();
        let mut traffic = self.traffic.lock();
        traffic.longest_gap = traffic.longest_gap.max(gap);
        traffic.written_bytes += FETCH_BYTES;
        Ok(())
    }

    async fn send(&self, user: &UserId, call: &Call) -> Result<()> {
        self.decide(user.as_str(), call, |_: &IgnoredAny| true).await.map(drop)
    }

    /// Sends `call` until its outcome is known. Every call is valid, so a refusal is an error.
    async fn decide<R: DeserializeOwned + Send>(
        &self,
        caller: &str,
        call: &Call,
        has_quorum: fn(&R) -> bool,
    ) -> Result<R> {
        let _period = Arc::clone(&self.period.lock());
        let began = Instant::now();
        loop {
            let result = self.nodes(caller)?.call::<R>(call).await;
            self.note_call(began.elapsed());
            let failure = match result {
                Ok(answer) if has_quorum(&answer.reply) => return Ok(answer.reply),
                Ok(_) => "there was no quorum".to_owned(),
                Err(error @ CallError::Refused { .. }) => bail!("{}: {error}", call.path),
                Err(error) => error.to_string(),
            };
            ensure!(began.elapsed() < CALL_LIMIT, "{} keeps failing: {failure}", call.path);
            sleep(RETRY_PAUSE).await;
        }
    }

    fn note_call(&self, duration: Duration) {
        let mut traffic = self.traffic.lock();
        traffic.longest_call = traffic.longest_call.max(duration);
    }

    /// The nodes in random order, so that every node has clients.
    fn nodes(&self, caller: &str) -> Result<Recorded> {
        let mut endpoints = self.endpoints.lock().clone();
        endpoints.shuffle(&mut rand::rng());
        let mut config = HttpConfig::new(endpoints, caller.parse()?)?;
        config.nearest_first = false;
        let nodes = self.connections.with_config(config.with_tokens(self.issuer.source(caller)));
        Ok(Recorded::new(nodes, self.recorder.clone(), caller.parse()?))
    }
}

/// The time between two fetches of a worker. It is random, so that the workers do not fetch in
/// step.
fn draw_pause() -> Duration {
    let mean = Duration::from_secs(1) * WORKERS / FETCHES_PER_S;
    mean.mul_f64(rand::random_range(0.5..1.5))
}

fn parse(urls: &[String]) -> Result<Vec<Endpoint>> {
    Ok(urls.iter().map(|url| url.parse()).collect::<Result<_, _>>()?)
}
