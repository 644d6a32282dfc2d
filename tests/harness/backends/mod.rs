//! Backends that publish, count, fetch and remove for their users. Simulation and chaos have some.
//!
//! Each user has one backend, which works in steps. A step sends a few requests at once, each until
//! it has an outcome, and some order of them must explain all replies (`model`). Then the backend
//! retries an earlier write, which must get its first reply and change nothing. Attempts that timed
//! out may arrive at any time, and must change nothing either.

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
use oncekey_types::{CallerId, DeviceId, UserId};
use parking_lot::Mutex;
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};
use serde_json::{Value, from_value};
use tokio::time::{sleep, timeout};

use crate::{
    conversations::Violation,
    history::{Recorder, record::BACKEND_STEP},
    large::{Clock, Connect},
};
pub use app::{App, Protocol};
use model::{Checker, Reply, Request};

const DEVICE: DeviceId = DeviceId(1);
/// Longest pause between two steps, and before a call without an outcome is sent again.
const PAUSE_MAX_MS: u64 = 300;
/// The transport would wait so long for an upload that hangs that the retry window could end.
const CALL_TIMEOUT: Duration = Duration::from_secs(15);
/// A delayed retry repeats one of so many latest writes.
const WRITES_KEPT: usize = 8;

pub struct Backends {
    pub connect: Arc<Connect>,
    pub clock: Clock,
    pub recorder: Recorder,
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
    writes: VecDeque<Answered>,
    rng: StdRng,
    /// Concurrent requests draw their nodes and pauses from it.
    network_rng: Mutex<StdRng>,
}

struct Answered {
    request: Request,
    idempotency_key: u64,
    reply: Reply,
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
        let mut requests = self.choose_requests();
        requests.push(Request::Count);
        self.send_and_check(requests).await?;
        pause(&mut self.rng).await;

        let write = &self.writes[self.rng.random_range(0..self.writes.len())];
        let Answered { request, idempotency_key, reply } = write;
        let again = self.send(request, *idempotency_key).await.context("a delayed retry")?;
        ensure!(again == *reply, "a retry got {again:?}, and its first attempt {reply:?}");
        self.send_and_check(vec![Request::Count]).await.context("after a delayed retry")
    }

    /// Chooses requests that succeed in any order. A refusal is not remembered, so a late attempt
    /// of a refused request could still take effect.
    fn choose_requests(&mut self) -> Vec<Request> {
        match self.rng.random_range(0..20) {
            0..3 => vec![Request::Remove],
            3 => {
                self.app.reinstall();
                let keys = PublishKeys { replace_identity_key: true, ..self.app.registration(3) };
                vec![Request::Publish(keys)]
            }
            _ if !self.checker.has_device() => {
                [1, 2].map(|count| Request::Publish(self.app.registration(count))).into()
            }
            4 => {
                let mut keys = self.app.registration(self.setup.keys_max);
                keys.pools.iter_mut().for_each(|pool| pool.replace = true);
                vec![Request::Publish(keys), Request::Fetch]
            }
            5..8 => {
                let publish = Request::Publish(self.app.refill());
                vec![publish.clone(), publish, Request::Fetch]
            }
            8..14 => vec![Request::Publish(self.app.refill()), Request::Fetch],
            _ => vec![Request::Fetch; 3],
        }
    }

    async fn send_and_check(&mut self, requests: Vec<Request>) -> Result<()> {
        let keys: Vec<u64> = requests.iter().map(|_| self.rng.random()).collect();
        let sending = requests.iter().zip(&keys).map(|(request, key)| self.send(request, *key));
        let replies = try_join_all(Vec::from_iter(sending)).await?;
        self.checker.check(&requests, &replies)?;

        for ((request, idempotency_key), reply) in requests.into_iter().zip(keys).zip(replies) {
            if matches!(request, Request::Publish(_) | Request::Remove) {
                self.writes.push_front(Answered { request, idempotency_key, reply });
            }
        }
        self.writes.truncate(WRITES_KEPT);
        Ok(())
    }

    /// Sends `request` until a quorum has answered it.
    async fn send(&self, request: &Request, idempotency_key: u64) -> Result<Reply> {
        let mut call = self.call(request)?;
        call.idempotency_key = Some(idempotency_key.to_string().parse()?);
        let caller = CallerId::new(self.user.as_str())?;
        let mut rng = StdRng::from_rng(&mut *self.network_rng.lock());
        loop {
            let nodes = (self.setup.connect)(&caller, &self.user, &mut rng)?.unrecorded();
            match timeout(CALL_TIMEOUT, nodes.call::<Value>(&call)).await {
                Ok(Ok(answer)) if answer.reply["as_of"].is_null() => {
                    return self.parse(request, answer.reply);
                }
                Ok(Err(error)) => {
                    if let Some(problem) = error.refusal() {
                        ensure!(problem.code == Code::UnknownDevice, "{}: {problem}", call.path);
                        return Ok(Reply::UnknownDevice);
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
            Request::Publish(body) => (Method::Post, keys, serde_json::to_vec(body)?),
            Request::Count => (Method::Get, keys, Vec::new()),
            Request::Fetch => {
                let fetch = Fetch { kinds: self.app.kinds().to_vec(), ..Fetch::default() };
                (Method::Post, path::user_bundles(&self.user), serde_json::to_vec(&fetch)?)
            }
            Request::Remove => (Method::Delete, path::device(&self.user, DEVICE), Vec::new()),
        };
        Ok(Call::new(method, path, body.into(), Credentials::Token))
    }

    fn parse(&self, request: &Request, body: Value) -> Result<Reply> {
        Ok(match request {
            Request::Publish(_) => Reply::published(&from_value(body)?),
            Request::Count => Reply::counted(from_value(body)?),
            Request::Remove => Reply::Removed,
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

async fn pause(rng: &mut StdRng) {
    sleep(Duration::from_millis(rng.random_range(1..=PAUSE_MAX_MS))).await;
}
