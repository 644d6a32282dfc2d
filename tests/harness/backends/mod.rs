//! Backends that publish, count, fetch and remove for their users. Simulation and chaos have some.
//!
//! Each user has one backend, which works in steps. A step sends a few requests at once, each until
//! it has an outcome, and some order of them must explain all replies (`model`). Then the backend
//! retries an earlier write, which must change nothing. Attempts that timed out may arrive at any
//! time, and must change nothing either.
//!
//! Now and then a write waits in a retry queue for some steps, so its first attempt arrives after
//! later writes. An app also sends its very first keys again, even after thousands of others.

mod app;
mod model;

use std::{collections::VecDeque, sync::Arc, time::Duration};

use anyhow::{Context as _, Result, bail, ensure};
use futures_util::future::try_join_all;
use oncekey_api::{
    Code,
    bundle::{Fetch, Fetched},
    keys::PublishKeys,
    path,
};
use oncekey_client::internal::{Call, Credentials, Method};
use oncekey_types::{CallerId, DeviceId, PreKeyKind, TimestampMs, UserId};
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
use model::{Checker, Reply, Request};

const DEVICE: DeviceId = DeviceId(1);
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
/// What a request can get if its device is gone, or is no longer the installation that made it. The
/// model says whether it must be refused.
const REFUSALS: [Code; 4] =
    [Code::UnknownDevice, Code::StaleWrite, Code::InvalidSignature, Code::InvalidKey];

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
                app: App::new(protocol, (self.clock)(), rng.random()),
                checker: Checker::new(),
                writes: VecDeque::new(),
                queued: None,
                was_removed_late: false,
                last_time: TimestampMs(0),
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
    app: App,
    checker: Checker,
    /// The latest publishes and removals, newest first.
    writes: VecDeque<Request>,
    /// A write that has its time, and has not been sent yet.
    queued: Option<Request>,
    /// Whether a removal from the queue has dropped the keys of later publishes.
    was_removed_late: bool,
    last_time: TimestampMs,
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
        requests.push(Request::Count);
        self.send_and_check(requests).await?;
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
            self.send_and_check(vec![request]).await?;
        }

        let keys = self.app.first_keys();
        let request = self.publish(replacing(keys));
        self.send_and_check(vec![request]).await.map(drop)
    }

    /// Chooses requests that succeed in any order.
    fn choose_requests(&mut self) -> Vec<Request> {
        match self.rng.random_range(0..20) {
            0..3 => vec![Request::Remove(self.next_time())],
            3 => {
                self.app.reinstall();
                let keys = PublishKeys { replace_identity_key: true, ..self.app.registration(3) };
                vec![self.publish(keys)]
            }
            _ if !self.checker.has_device() => self.registrations(),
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

    /// Two publishes that cross, each of which can register the device.
    ///
    /// After a late removal they replace the pools. The publishes that the removal has undone have
    /// later times than it, so an attempt that had timed out could otherwise add their keys unseen.
    fn registrations(&mut self) -> Vec<Request> {
        let must_replace = std::mem::take(&mut self.was_removed_late);
        let registration = |count| {
            let keys = self.app.registration(count);
            self.publish(if must_replace { replacing(keys) } else { keys })
        };
        [1, 2].map(registration).into()
    }

    /// Queues a write, or perhaps sends the one that is queued.
    ///
    /// The queue has room for only one. With two, the first could be refused and yet be acceptable
    /// after the second, so that an attempt which had timed out would take effect unseen.
    async fn use_queue(&mut self) -> Result<()> {
        if self.queued.is_none() && self.checker.has_device() {
            let is_removal = self.rng.random_ratio(1, 4);
            let write = if is_removal { Request::Remove(self.next_time()) } else { self.refill() };
            self.queued = Some(write);
        } else if let Some(write) = self.queued.take_if(|_| self.rng.random()) {
            self.was_removed_late |= matches!(write, Request::Remove(_));
            self.send_and_check(vec![write]).await?;
        }
        Ok(())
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
        self.last_time = self.last_time.next().max((self.setup.clock)());
        self.last_time
    }

    async fn send_and_check(&mut self, requests: Vec<Request>) -> Result<Vec<Reply>> {
        let sending = requests.iter().map(|request| self.send(request));
        let replies = try_join_all(Vec::from_iter(sending)).await?;
        self.checker.check(&requests, &replies)?;

        for request in requests {
            if matches!(request, Request::Publish { .. } | Request::Remove(_)) {
                self.writes.push_front(request);
            }
        }
        self.writes.truncate(WRITES_KEPT);
        Ok(replies)
    }

    /// Sends `request` until a quorum has answered it.
    async fn send(&self, request: &Request) -> Result<Reply> {
        let mut rng = StdRng::from_rng(&mut *self.network_rng.lock());
        let mut call = self.call(request)?;
        call.idempotency_key = Some(rng.random::<u64>().to_string().parse()?);
        // An open node limits each name that a caller gives, while a backend's key has no limit.
        let caller = CallerId::new(format!("backend-{}", rng.random::<u64>()))?;

        loop {
            let nodes = (self.setup.connect)(&caller, Bearer::Backend, &mut rng)?.unrecorded();
            match timeout(CALL_TIMEOUT, nodes.call::<Value>(&call)).await {
                Ok(Ok(answer)) if answer.reply["as_of"].is_null() => {
                    return self.parse(request, answer.reply);
                }
                Ok(Err(error)) => {
                    if let Some(problem) = final_refusal(&error) {
                        ensure!(REFUSALS.contains(&problem.code), "{}: {problem}", call.path);
                        return Ok(Reply::Refused);
                    }
                }
                _ => {}
            }
            pause(&mut rng).await;
        }
    }

    fn call(&self, request: &Request) -> Result<Call> {
        let keys = path::keys(&self.user, DEVICE);
        let (method, path, body) = match request {
            Request::Publish { keys: body, .. } => (Method::Post, keys, serde_json::to_vec(body)?),
            Request::Count => (Method::Get, keys, Vec::new()),
            Request::Fetch => {
                let fetch = Fetch { kinds: self.app.kinds().to_vec(), ..Fetch::default() };
                (Method::Post, path::user_bundles(&self.user), serde_json::to_vec(&fetch)?)
            }
            Request::Remove(time) => {
                (Method::Delete, path::remove_device(&self.user, DEVICE, *time), Vec::new())
            }
        };
        Ok(Call::new(method, path, body.into(), Credentials::Token))
    }

    fn parse(&self, request: &Request, body: Value) -> Result<Reply> {
        Ok(match request {
            Request::Publish { .. } => Reply::published(&from_value(body)?),
            Request::Count => Reply::counted(from_value(body)?),
            Request::Remove(_) => Reply::Removed,
            Request::Fetch => {
                let Fetched { bundles, .. } = from_value(body)?;
                let [bundle] = &bundles[..] else { bail!("a fetch got {} bundles", bundles.len()) };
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
