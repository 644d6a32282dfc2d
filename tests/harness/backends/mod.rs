//! Backends that publish, count, fetch and remove for their users. Simulation and chaos have some.
//!
//! Each user has one backend, which works in steps. A step sends a few requests at once, each until
//! it has an outcome, and some order of them must explain all replies (`model`). Then the backend
//! retries an earlier write, which must change nothing. Attempts that timed out may arrive at any
//! time, and must change nothing either.
//!
//! A backend's clocks are up to two seconds off, and some show only whole seconds. It repeats a
//! write that is refused as stale with the time from the error, which must then pass.
//!
//! Now and then a write waits in a retry queue for some steps, so its first attempt arrives after
//! later writes. An app also sends its very first keys again, even after thousands of others,
//! and refills after its removal.

mod app;
mod model;

use std::{collections::VecDeque, sync::Arc, time::Duration};

use anyhow::{Context as _, Result, bail, ensure};
use futures_util::future::try_join_all;
use oncekey_api::{
    Code,
    bundle::{Fetch, Fetched},
    keys::{PublishKeys, Published},
    path,
    user::{ReadOutcome, ReadUsers, Users},
};
use oncekey_client::internal::{Call, Credentials, Method};
use oncekey_types::{AnyDeviceId, CallerId, DeviceId, PreKeyKind, TimestampMs, UserId};
use parking_lot::Mutex;
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};
use serde_json::{Value, from_value};
use tokio::time::{sleep, timeout};

use crate::{
    accounts::Bearer,
    conversations::Violation,
    history::{Recorder, record::BACKEND_STEP},
    large::{Clock, Connect},
    workload::{RetryWindow, final_refusal},
};
pub use app::{App, Protocol};
use model::{Checker, Refusal, Reply, Request};

/// The name of the device of Olm, which needs escapes in a path. The other devices have a number.
const DEVICE_NAME: &str = "01/é";
/// A device that no user has.
const UNKNOWN_DEVICE: DeviceId = DeviceId(2);
/// Longest pause between two steps, and before a call without an outcome is sent again.
const PAUSE_MAX_MS: u64 = 300;
/// The transport would wait so long for an upload that hangs that the retry window could end.
const CALL_TIMEOUT: Duration = Duration::from_secs(15);
/// A late retry repeats one of so many latest writes.
const WRITES_KEPT: usize = 16;
/// A flood sends so many publishes that each replace the pool.
const FLOOD_PUBLISHES: usize = 4;
/// Each of them has this many times the keys of the largest other publish.
const FLOOD_FACTOR: usize = 8;
/// One in so many steps begins with a flood, if the app has only small keys.
const FLOOD_EVERY: u32 = 25;
/// How far the clocks of a backend's instances are ahead.
const SKEWS_MS: [i64; 4] = [0, 0, -2000, 2000];
/// What a request can get if its device is gone, or is no longer the installation that made it. The
/// model says whether it must be refused.
const REFUSALS: [Code; 5] = [
    Code::UnknownDevice,
    Code::StaleWrite,
    Code::IdentityKeyChanged,
    Code::InvalidSignature,
    Code::InvalidKey,
];

pub struct Backends {
    pub connect: Arc<Connect>,
    pub clock: Clock,
    pub recorder: Recorder,
    pub retry_window: RetryWindow,
    /// The number of new one-time prekeys of each kind in the largest publishes.
    pub keys_max: usize,
    pub seed: u64,
}

impl Backends {
    /// Serves a user of each protocol until `is_stopped`. Fails at the first wrong reply.
    pub async fn run(self, is_stopped: impl Fn() -> bool) -> Result<()> {
        let mut rng = StdRng::seed_from_u64(self.seed);
        let mut backends = Vec::new();
        for protocol in Protocol::ALL {
            let backend = Backend {
                setup: &self,
                user: UserId::new(format!("backend-{protocol:?}"))?,
                device: match protocol {
                    Protocol::Olm => DEVICE_NAME.parse()?,
                    _ => DeviceId(1).into(),
                },
                app: App::new(protocol, (self.clock)(), rng.random()),
                checker: Checker::new(),
                writes: VecDeque::new(),
                queued: None,
                registers_from: TimestampMs(0),
                rng: StdRng::from_rng(&mut rng),
                network_rng: Mutex::new(StdRng::from_rng(&mut rng)),
            };
            backends.push(backend.run(&is_stopped));
        }
        try_join_all(backends).await.map(drop)
    }
}

struct Backend<'a> {
    setup: &'a Backends,
    user: UserId,
    device: AnyDeviceId,
    app: App,
    checker: Checker,
    /// The latest publishes and removals, newest first.
    writes: VecDeque<Request>,
    /// A write that has its time, and has not been sent yet.
    queued: Option<Request>,
    /// The earliest time of the next registration. It is after each publish that was refused or
    /// waits in the queue, or an attempt that had timed out could take effect unseen.
    registers_from: TimestampMs,
    rng: StdRng,
    /// Concurrent requests draw their nodes and pauses from it.
    network_rng: Mutex<StdRng>,
}

impl Backend<'_> {
    async fn run(mut self, is_stopped: impl Fn() -> bool) -> Result<()> {
        while !is_stopped() {
            if let Err(error) = self.step().await {
                bail!(Violation(format!("{}: {error:#}", self.user)));
            }
            self.setup.recorder.event(BACKEND_STEP, None, self.user.as_str());
        }
        Ok(())
    }

    async fn step(&mut self) -> Result<()> {
        let has_small_keys = self.app.kinds() == [PreKeyKind::X25519];
        if has_small_keys && self.checker.has_device() && self.rng.random_ratio(1, FLOOD_EVERY) {
            self.flood().await.context("in a flood")?;
        }

        let mut requests = self.choose_requests();
        if self.setup.retry_window == RetryWindow::Short {
            requests.retain(|request| !matches!(request, Request::Fetch));
        }
        requests.push(if self.rng.random() { Request::Count } else { Request::Read });
        self.send_new(requests).await?;
        self.use_queue().await.context("with a late first attempt")?;
        pause(&mut self.rng).await;

        let retry = self.writes[self.rng.random_range(0..self.writes.len())].clone();
        let before = self.send_and_check(vec![Request::Count]).await?;
        self.send_and_check(vec![retry]).await.context("a late retry")?;
        let after = self.send_and_check(vec![Request::Count]).await?;
        ensure!(before == after, "a late retry has changed {before:?} to {after:?}");
        Ok(())
    }

    /// Passes many keys through the pool, and then publishes the app's first ones again.
    async fn flood(&mut self) -> Result<()> {
        for _ in 0..FLOOD_PUBLISHES {
            let keys = self.app.registration(FLOOD_FACTOR * self.setup.keys_max);
            let request = self.publish(replacing(keys));
            self.send_new(vec![request]).await?;
        }

        let keys = self.app.first_keys();
        let request = self.publish(replacing(keys));
        self.send_new(vec![request]).await
    }

    fn choose_requests(&mut self) -> Vec<Request> {
        match self.rng.random_range(0..20) {
            0..3 => vec![Request::Remove(self.next_time())],
            3 => {
                self.app.reinstall();
                vec![self.registration(3)]
            }
            _ if !self.checker.has_device() && self.rng.random_ratio(1, 3) => {
                let refill = self.app.registration(1);
                vec![self.publish(refill)]
            }
            // Two publishes cross, each of which can register the device.
            _ if !self.checker.has_device() => vec![self.registration(1), self.registration(2)],
            4 => {
                let keys = self.app.registration(self.setup.keys_max);
                vec![self.publish(replacing(keys)), Request::Fetch]
            }
            5..8 => {
                let refill = self.refill();
                vec![refill.clone(), refill, Request::Fetch]
            }
            8..14 => vec![self.refill(), Request::Fetch],
            14 => {
                let keys = self.app.first_keys();
                vec![self.publish(keys), Request::Fetch]
            }
            _ => vec![Request::Fetch; 3],
        }
    }

    fn registration(&mut self, count: usize) -> Request {
        let time = self.next_time().max(self.registers_from);
        let keys = PublishKeys { time, replace_identity_key: true, ..self.app.registration(count) };
        Request::Publish { keys: keys.into(), author: self.app.identity_key() }
    }

    /// Queues a write, or perhaps sends the one that is queued.
    ///
    /// The queue has room for only one. With two, the first could be refused and yet be acceptable
    /// after the second, so that an attempt which had timed out would take effect unseen.
    async fn use_queue(&mut self) -> Result<()> {
        if self.queued.is_none() && self.checker.has_device() {
            let is_removal = self.rng.random_ratio(1, 4);
            let write = if is_removal { Request::Remove(self.next_time()) } else { self.refill() };
            self.register_after(&write);
            self.queued = Some(write);
        } else if let Some(write) = self.queued.take_if(|_| self.rng.random()) {
            // An app that is still installed repeats its upload after a refusal.
            match &write {
                Request::Publish { author, .. } if *author == self.app.identity_key() => {
                    self.send_new(vec![write]).await?;
                }
                _ => drop(self.send_and_check(vec![write]).await?),
            }
        }
        Ok(())
    }

    fn register_after(&mut self, write: &Request) {
        if let Request::Publish { keys, .. } = write {
            self.registers_from = self.registers_from.max(keys.time.next());
        }
    }

    fn refill(&mut self) -> Request {
        let keys = self.app.refill();
        self.publish(keys)
    }

    fn publish(&mut self, keys: PublishKeys) -> Request {
        let keys = PublishKeys { time: self.next_time(), ..keys };
        Request::Publish { keys: keys.into(), author: self.app.identity_key() }
    }

    fn next_time(&mut self) -> TimestampMs {
        let skew_ms = SKEWS_MS[self.rng.random_range(0..SKEWS_MS.len())];
        let shown = (self.setup.clock)().0.saturating_add_signed(skew_ms);
        TimestampMs(if self.rng.random() { shown } else { shown - shown % 1000 })
    }

    /// Sends concurrent `requests`, and then repeats the writes that were refused as stale.
    async fn send_new(&mut self, requests: Vec<Request>) -> Result<()> {
        let replies = self.send_and_check(requests.clone()).await?;
        let is_alone = requests.iter().filter(|request| request.is_write()).count() == 1;

        for (request, mut reply) in requests.into_iter().zip(replies) {
            // Only another write can make the time in an error too early.
            for _ in 0..if is_alone { 1 } else { 2 } {
                let Some(mut time) = reply.time_to_repeat() else { break };
                if let Request::Publish { keys, .. } = &request
                    && keys.replace_identity_key
                {
                    ensure!(time > keys.time, "the time in an error is too early: {reply:?}");
                    time = time.max(self.registers_from);
                }
                reply = self.send_and_check(vec![request.at(time)]).await?.remove(0);
            }
            ensure!(reply.time_to_repeat().is_none(), "the time in an error is refused: {reply:?}");
        }
        Ok(())
    }

    async fn send_and_check(&mut self, requests: Vec<Request>) -> Result<Vec<Reply>> {
        let sending = requests.iter().map(|request| self.send(request));
        let replies = try_join_all(Vec::from_iter(sending)).await?;
        self.checker.check(&requests, &replies)?;

        for (request, reply) in requests.into_iter().zip(&replies) {
            if matches!(reply, Reply::Refused(_)) {
                self.register_after(&request);
            }
            if request.is_write() {
                self.writes.push_front(request);
            }
        }
        self.writes.truncate(WRITES_KEPT);
        Ok(replies)
    }

    /// Sends `request` until a quorum has answered it.
    async fn send(&self, request: &Request) -> Result<Reply> {
        let mut rng = StdRng::from_rng(&mut *self.network_rng.lock());
        let mut call = self.call(request, &mut rng)?;
        call.idempotency_key = Some(format!("{:032x}", rng.random::<u128>()).parse()?);
        call.allows_stale = matches!(request, Request::Count | Request::Fetch) && rng.random();
        // An open node limits each name that a caller gives, while a backend's key has no limit.
        let caller = CallerId::new(format!("backend-{}", rng.random::<u64>()))?;

        let mut follows_unknown = false;
        loop {
            let nodes = (self.setup.connect)(&caller, Bearer::Backend, &mut rng)?.unrecorded();
            match timeout(CALL_TIMEOUT, nodes.call::<Value>(&call)).await {
                // The user's shard has no quorum.
                Ok(Ok(answer))
                    if answer.reply["results"][0]["problem"]["status"].as_u64() >= Some(500) => {}
                Ok(Ok(answer)) if answer.reply["as_of"].is_null() => {
                    return self.parse(request, answer.reply);
                }
                Ok(Ok(_)) => ensure!(call.allows_stale, "{} got a stale reply", call.path),
                Ok(Err(error)) => {
                    follows_unknown |= error.attempts().may_be_applied();
                    if let Some(problem) = final_refusal(&error) {
                        ensure!(REFUSALS.contains(&problem.code), "{}: {problem}", call.path);
                        let time = problem.extensions.time;
                        let follows_unknown = follows_unknown && request.is_write();
                        return Ok(Reply::Refused(Refusal { time, follows_unknown }));
                    }
                }
                Err(_) => follows_unknown = true,
            }
            pause(&mut rng).await;
        }
    }

    fn call(&self, request: &Request, rng: &mut StdRng) -> Result<Call> {
        let keys = path::keys(&self.user, self.device);
        let (method, path, body) = match request {
            Request::Publish { keys: body, .. } => (Method::Post, keys, serde_json::to_vec(body)?),
            Request::Count => (Method::Get, keys, Vec::new()),
            Request::Read => {
                let read = ReadUsers { users: vec![self.user.clone()], counts: true };
                (Method::Post, path::USERS.to_owned(), serde_json::to_vec(&read)?)
            }
            Request::Fetch => {
                let fetch = Fetch {
                    devices: rng.random::<bool>().then(|| vec![self.device, UNKNOWN_DEVICE.into()]),
                    kinds: self.app.kinds().to_vec(),
                    require_opk: false,
                    skip_unknown_devices: true,
                };
                (Method::Post, path::user_bundles(&self.user), serde_json::to_vec(&fetch)?)
            }
            Request::Remove(time) => {
                (Method::Delete, path::remove_device(&self.user, self.device, *time), Vec::new())
            }
        };
        Ok(Call::new(method, path, body.into(), Credentials::Token))
    }

    fn parse(&self, request: &Request, body: Value) -> Result<Reply> {
        Ok(match request {
            Request::Publish { .. } => {
                let Published { superseded, .. } = from_value(body)?;
                ensure!(superseded.is_empty(), "a publish was applied in part: {superseded:?}");
                Reply::Published
            }
            Request::Count => Reply::counted(from_value(body)?),
            Request::Read => {
                let Users { results } = from_value(body)?;
                let [result] = &results[..] else { bail!("a read got {} users", results.len()) };
                let device = match &result.outcome {
                    ReadOutcome::Found(user) => user.devices.first(),
                    ReadOutcome::Problem(problem) if problem.code == Code::UnknownUser => None,
                    ReadOutcome::Problem(problem) => bail!("a read got {problem}"),
                };
                Reply::read(device.and_then(|device| device.pools.as_deref()))
            }
            Request::Remove(_) => Reply::Removed,
            Request::Fetch => {
                let Fetched { bundles, .. } = from_value(body)?;
                let [bundle] = &bundles[..] else { bail!("a fetch got {} bundles", bundles.len()) };
                ensure!(bundle.device_name.as_deref() == self.device.name(), "another device");
                ensure!(self.app.has_made(bundle), "the app has not made all of {bundle:?}");
                let issued = self.app.kinds().iter().filter_map(|kind| bundle.issued(*kind));
                Reply::Fetched(issued.map(|prekey| prekey.id.0).collect())
            }
        })
    }
}

fn replacing(mut keys: PublishKeys) -> PublishKeys {
    keys.pools.iter_mut().for_each(|pool| pool.replace = true);
    keys
}

async fn pause(rng: &mut StdRng) {
    sleep(Duration::from_millis(rng.random_range(1..=PAUSE_MAX_MS))).await;
}
