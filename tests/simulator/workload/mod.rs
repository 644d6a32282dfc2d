//! The clients of a run: devices that publish, callers that fetch, backends, and messengers.
//!
//! A call without an outcome is sent again, under the same idempotency key or with the same time,
//! until it has one. In the end, every pool is drained as far as its rationing allows, and read.
//!
//! The nodes have the default limits. So callers keep changing their names, as if they were many.

mod messengers;
mod operator;
mod probed;
mod probes;
mod readers;

use std::{
    collections::BTreeMap,
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU16, AtomicUsize, Ordering},
    },
    time::Duration,
};

use anyhow::{Context as _, Result, bail, ensure};
use bytes::Bytes;
use futures_util::future::try_join_all;
use oncekey_api::{
    Code,
    bundle::{Bundle, Fetch, Fetched},
    keys::KeyCounts,
    path,
    user::User,
};
use oncekey_client::{
    config::TlogPolicy,
    http::{HttpConfig, HttpTransport},
    internal::{Call, Credentials, Device, Method, PoolRefill},
};
use oncekey_harness::{
    Recorded,
    accounts::{self, Accounts, Bearer},
    backends::Backends,
    conversations::Conversations,
    history::{History, Recorder, record},
    large::{Connect, LargeUser},
    leaving,
    workload::{RetryWindow, fetch_call, final_refusal},
};
use oncekey_types::{CallerId, DeviceId, NodeId, PreKeyKind, UnixSeconds, UserHash, UserId};
use parking_lot::Mutex;
use rand::{
    RngExt as _,
    rngs::StdRng,
    seq::{IndexedRandom as _, SliceRandom as _},
};
use serde::de::{DeserializeOwned, IgnoredAny};
use tokio::{
    task::JoinSet,
    time::{sleep, timeout},
};

use crate::{
    clock::{EPOCH_MS, now, wall_clock},
    keys::Publisher,
    network::{Host, Sockets},
    node::{ADMIN, PUBLIC},
    plan::{self, Plan},
};
pub(crate) use probed::{Claim, Probed};

/// Time for one attempt if the nodes are near each other; short, so that a caller of a dead node
/// soon asks another.
const ATTEMPT_TIMEOUT: Duration = Duration::from_millis(700);
/// Round trips between distant nodes that an attempt may take besides.
const ATTEMPT_ROUND_TRIPS: u32 = 6;
/// What it may take besides at the start, when a large state is uploaded, perhaps over narrow
/// links.
const UPLOAD_TIME: Duration = Duration::from_secs(1);
/// A call has the time of so many attempts.
const ATTEMPTS: u32 = 4;
/// Longest pause before a call without an outcome is sent again.
const PAUSE_MAX_MS: u64 = 60;
/// A caller takes a new name after so many fetches. That is enough for it to exceed its limit at
/// some devices.
const FETCHES_PER_NAME: usize = 16;
/// The most publishes that a device holds back.
const DELAYED_MAX: usize = 4;

/// What the clients do.
#[derive(Clone, Copy, PartialEq, Eq, Default)]
pub(crate) enum Stage {
    /// All devices and callers work while faults come and go.
    #[default]
    Faults,
    /// They finish their open calls. The probes ask seldom, because this stage is long.
    Lasting,
    /// The probes ask often, so the logs are purged while replicas catch up.
    Recovery,
    /// The probes finish their open calls, and the pools are drained.
    Ending,
}

impl Stage {
    /// Time between two fetches of a probe.
    pub(crate) fn probe_every(self) -> Duration {
        Duration::from_millis(if self == Self::Recovery { 150 } else { 500 })
    }
}

/// A user who is read at every node and in every round, because a fault is aimed at the shard.
pub(crate) struct Focus {
    user: UserId,
    /// The node through which the user is written.
    writer: NodeId,
    /// Whether that node has acknowledged a write since.
    pub(crate) is_written: bool,
}

impl Focus {
    pub(crate) fn new(user: UserId, writer: NodeId) -> Self {
        Self { user, writer, is_written: false }
    }
}

/// What the clients and the driver of the run share.
#[derive(Default)]
pub(crate) struct Shared {
    stage: Mutex<Stage>,
    pub(crate) registered: AtomicBool,
    /// Every pool is drained and read.
    pub(crate) drained: AtomicBool,
    pub(crate) in_flight: AtomicUsize,
    pub(crate) members: Mutex<Vec<NodeId>>,
    /// The members to which clients send no requests.
    pub(crate) avoided: Mutex<Vec<NodeId>>,
    pub(crate) probed_users: Mutex<Vec<UserHash>>,
    /// The users whose keys are [read](readers) while they change.
    pub(crate) read_users: Mutex<Vec<UserId>>,
    pub(crate) focus: Mutex<Option<Focus>>,
    /// The user whose keys the probes upload.
    pub(crate) uploader: Mutex<Option<UserHash>>,
    probes: Mutex<BTreeMap<(NodeId, UserHash), Probed>>,
    /// The registered installation of each device that publishes, which signs its reads.
    devices: Mutex<BTreeMap<(UserId, DeviceId), Arc<Device>>>,
    /// A machine that the operator has yet to admit.
    pub(crate) newcomer: Mutex<Option<Newcomer>>,
    /// The machines that the operator has yet to drain.
    pub(crate) to_drain: Mutex<Vec<NodeId>>,
    /// The number of shards that the operator is to ask for.
    pub(crate) shards_requested: AtomicU16,
    /// The history so far, as in a file.
    history: Arc<Mutex<Vec<u8>>>,
}

impl Shared {
    pub(crate) fn new(history: Arc<Mutex<Vec<u8>>>) -> Self {
        Self { history, ..Self::default() }
    }

    pub(crate) fn stage(&self) -> Stage {
        *self.stage.lock()
    }

    pub(crate) fn enter(&self, stage: Stage) {
        *self.stage.lock() = stage;
    }

    pub(crate) fn is_avoided(&self, node: NodeId) -> bool {
        self.avoided.lock().contains(&node)
    }

    pub(crate) fn is_probed(&self, node: NodeId) -> bool {
        let uploader = *self.uploader.lock();
        self.probes.lock().keys().any(|(probed, user)| *probed == node && Some(*user) != uploader)
    }

    pub(crate) fn probed(&self, node: NodeId, user: UserHash) -> Probed {
        self.probes.lock().get(&(node, user)).copied().unwrap_or_default()
    }
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Newcomer {
    pub(crate) new: NodeId,
    pub(crate) replaces: Option<NodeId>,
}

#[derive(Clone)]
struct Clients {
    plan: Plan,
    shared: Arc<Shared>,
    recorder: Recorder,
    nodes: HttpTransport,
    /// The probes have connections of their own, which no earlier fault has left hanging.
    probing: HttpTransport,
    /// The large user's. A transport stands for one link, on which a request may wait minutes
    /// behind uploads that hang.
    uploading: HttpTransport,
    policy: Arc<TlogPolicy>,
    /// None if the nodes are open.
    accounts: Option<Accounts>,
}

pub(crate) async fn run(
    plan: Plan,
    key_stores: PathBuf,
    sockets: Sockets,
    shared: Arc<Shared>,
    recorder: Recorder,
    policy: TlogPolicy,
    accounts: Option<Accounts>,
) -> Result<()> {
    let first = format!("{}:{ADMIN}", Host::loopback(NodeId(1)));
    let config = HttpConfig::new(vec![first.parse()?], CallerId::new("clients")?)?;
    let transport = || HttpTransport::with_dial(config.clone(), Arc::new(sockets.clone()));
    let backends_link = transport();
    let clients = Clients {
        plan,
        shared: Arc::clone(&shared),
        recorder,
        nodes: transport(),
        probing: transport(),
        uploading: transport(),
        policy: Arc::new(policy),
        accounts,
    };
    let named = |name: &str, count| -> Result<Vec<_>, _> {
        (0..count).map(|number| UserId::new(format!("{name}-{number}"))).collect()
    };
    let (users, quiet) = (named("user", plan.users)?, named("quiet", plan.quiet_users)?);
    let probed = probed::users("probed", plan.shards_max)?;
    *shared.probed_users.lock() = probed.iter().map(UserHash::of).collect();
    let read_users = probed::users("read", plan.shards_first + 1)?;
    shared.read_users.lock().clone_from(&read_users);

    let conversations = Conversations {
        environment: clients.messengers(sockets),
        folder: key_stores,
        recorder: clients.recorder.clone(),
        seed: clients.rng("conversations").random(),
    };

    if plan.retry_window == RetryWindow::Short {
        clients.recorder.event(record::SHORT_RETRY_WINDOW, None, "");
    }
    if plan.is_authenticated {
        clients.recorder.event(record::AUTHENTICATED, None, "");
    }
    clients.form().await?;
    let (owners, probed_owners, read_owners, uploader, _, large) = tokio::try_join!(
        clients.register_all(&users, plan.devices),
        clients.register_all(&probed, 1),
        clients.register_all(&read_users, 1),
        clients.register_uploader(),
        clients.register_all(&quiet, 1),
        clients.register_large(),
    )?;
    let conversations = conversations.start().await?;
    shared.registered.store(true, Ordering::Relaxed);

    let mut tasks = JoinSet::new();
    for owner in owners {
        tasks.spawn(clients.clone().publish(owner));
    }
    for owner in read_owners {
        tasks.spawn(clients.clone().write_and_read(owner));
    }
    for caller in 0..plan.callers {
        tasks.spawn(clients.clone().call_for_bundles(caller, users.clone(), quiet.clone()));
    }
    tasks.spawn(conversations);
    tasks.spawn(clients.clone().send_large(large));
    tasks.spawn(clients.clone().erase_users());
    tasks.spawn(Clients { nodes: backends_link, ..clients.clone() }.run_backends());
    tasks.spawn(clients.clone().admit());
    tasks.spawn(clients.clone().drain_nodes());
    tasks.spawn(clients.clone().split());
    tasks.spawn(clients.clone().raise_replicas());
    tasks.spawn(clients.clone().change_regions());
    tasks.spawn(clients.clone().probe_all(probed_owners, uploader));
    while let Some(ended) = tasks.join_next().await {
        ended??;
    }
    let read = async |user| clients.count(user, DeviceId(1), &mut clients.rng("read")).await;
    tokio::try_join!(
        try_join_all(users.iter().map(|user| clients.drain(user))),
        try_join_all(probed.iter().chain(&quiet).map(read)),
    )?;
    // Only now does the history show all users who have moved.
    clients.decide_late_attempts().await?;
    shared.drained.store(true, Ordering::Relaxed);
    Ok(())
}

impl Clients {
    fn is_ending(&self) -> bool {
        self.shared.stage() != Stage::Faults
    }

    fn config(&self, endpoints: &[String], caller: CallerId) -> Result<HttpConfig> {
        let endpoints = endpoints.iter().map(|address| format!("http://{address}").parse());
        let mut config = HttpConfig::new(endpoints.collect::<Result<_, _>>()?, caller)?;
        config.attempt_timeout = ATTEMPT_TIMEOUT + ATTEMPT_ROUND_TRIPS * self.plan.round_trip_max();
        if !self.shared.registered.load(Ordering::Relaxed) {
            config.attempt_timeout += UPLOAD_TIME;
        }
        config.deadline = ATTEMPTS * config.attempt_timeout;
        // To check answers without a quorum, too.
        config.prefer_quorum = false;
        Ok(config)
    }

    fn authorize(&self, config: HttpConfig, bearer: Bearer<'_>) -> HttpConfig {
        accounts::authorize(config, self.accounts.as_ref(), bearer)
    }

    /// Adds the signature of `device` to `call`, if the nodes verify signatures.
    fn signed(&self, call: Call, device: &Device) -> Call {
        if !self.plan.is_authenticated {
            return call;
        }
        Call { credentials: Credentials::Signature(device.signer(wall_clock())), ..call }
    }

    /// The nodes for a caller who is a user, or a device with the name `user/id`.
    fn nodes(&self, caller: &CallerId, rng: &mut StdRng) -> Result<Recorded> {
        let name = caller.as_str();
        let user = name.split_once('/').map_or(name, |(user, _)| user);
        self.nodes_for(caller, Bearer::User(user), rng)
    }

    /// Nodes in an order that changes from call to call.
    fn nodes_for(
        &self,
        caller: &CallerId,
        bearer: Bearer<'_>,
        rng: &mut StdRng,
    ) -> Result<Recorded> {
        let public = |id: &NodeId| format!("{}:{PUBLIC}", Host::Node(*id));
        let mut members = self.shared.members.lock().clone();
        members.retain(|member| !self.shared.is_avoided(*member));
        let mut endpoints: Vec<_> = members.iter().map(public).collect();
        endpoints.shuffle(rng);
        let mut config = self.config(&endpoints, caller.clone())?;
        config.nearest_first = rng.random();
        let nodes = self.nodes.with_config(self.authorize(config, bearer));
        Ok(Recorded::new(nodes, self.recorder.clone(), caller.clone()))
    }

    /// Sends `call` until its outcome is known.
    async fn decide<R: DeserializeOwned + Send>(
        &self,
        caller: &CallerId,
        rng: &mut StdRng,
        call: &Call,
        is_decided: impl Fn(&R) -> bool,
    ) -> Result<Option<R>> {
        loop {
            match self.nodes(caller, rng)?.call::<R>(call).await {
                Ok(answer) if is_decided(&answer.reply) => return Ok(Some(answer.reply)),
                Err(error) if final_refusal(&error).is_some() => return Ok(None),
                Ok(_) | Err(_) => {}
            }
            sleep(Duration::from_millis(rng.random_range(1..=PAUSE_MAX_MS))).await;
        }
    }

    async fn write(&self, device: &Publisher, rng: &mut StdRng, call: &Call) -> Result<()> {
        let caller = caller_of(device)?;
        let reply = self.decide::<IgnoredAny>(&caller, rng, call, |_| true).await?;
        reply.map(drop).with_context(|| format!("a write of {caller} was refused"))
    }

    /// Sends a write of `device` that would undo a later one, and so must be refused. It is not
    /// recorded, so the checkers notice any effect.
    async fn write_stale(&self, device: &Publisher, rng: &mut StdRng, call: &Call) -> Result<()> {
        let caller = caller_of(device)?;
        let result = self.nodes(&caller, rng)?.unrecorded().call::<IgnoredAny>(call).await;
        let Err(error) = result else { bail!("a stale write of {caller} was accepted") };
        let is_stale = final_refusal(&error).is_none_or(|problem| problem.code == Code::StaleWrite);
        ensure!(is_stale, "a stale write of {caller} got {error}");
        Ok(())
    }

    async fn register(&self, device: &mut Publisher, rng: &mut StdRng) -> Result<()> {
        let register = device.register(rng.random_range(1..=12))?;
        self.write(device, rng, &register).await?;

        let device = Arc::clone(&device.device);
        let address = (device.user().clone(), device.address().device());
        self.shared.devices.lock().insert(address, device);
        Ok(())
    }

    /// Registers so many `devices` of each user for the first time.
    async fn register_all(&self, users: &[UserId], devices: u32) -> Result<Vec<Publisher>> {
        let start = async |(user, id): (&UserId, u32)| {
            // Devices that are not on the list of their user get no one-time prekeys fetched.
            let (has_account, keys) = (devices == 1, self.rng(&format!("device {user} {id}")));
            let mut device = Publisher::new(user.clone(), DeviceId(id), has_account, keys);
            self.register(&mut device, &mut self.rng(&format!("register {user} {id}"))).await?;
            Ok(device)
        };
        let all = users.iter().flat_map(|user| (1..=devices).map(move |id| (user, id)));
        try_join_all(all.map(start)).await
    }

    /// Keeps a device's pool filled. It holds some publishes back, so that their first attempts
    /// arrive after later writes, and in any order.
    async fn publish(self, mut device: Publisher) -> Result<()> {
        let (user, id) = (device.device.user().clone(), device.device.address().device());
        let mut rng = self.rng(&format!("own {user} {id}"));
        let mut delayed: Vec<(Call, Delayed)> = Vec::new();
        while !self.is_ending() {
            sleep(Duration::from_millis(rng.random_range(100..=700))).await;
            match rng.random_range(0..40) {
                // Only a device that is alone has the account key, to list its new identity. And
                // only an open node lets it change both of its keys at once.
                0 if self.plan.devices == 1 && !self.plan.is_authenticated => {
                    device.reinstall();
                    self.register(&mut device, &mut rng).await?;
                    for (call, _) in delayed.drain(..) {
                        self.write_stale(&device, &mut rng, &call).await?;
                    }
                }
                1..=2 => {
                    let rotation = device.rotate()?;
                    self.write(&device, &mut rng, &rotation).await?;
                    overtake(&mut delayed, Delayed::Rotation);
                }
                3 if device.list.is_some() => {
                    let put = call(Method::Put, path::device_list(&user), device.change_list()?);
                    self.write(&device, &mut rng, &self.signed(put, &device.device)).await?;
                }
                4..=5 if delayed.len() < DELAYED_MAX => {
                    delayed.push((device.rotate()?, Delayed::Rotation))
                }
                6..=9 if delayed.len() < DELAYED_MAX => {
                    let keys = rng.random_range(1..=4);
                    let refill = device.replenish(PoolRefill { keys, replace: false })?;
                    delayed.push((refill, Delayed::Refill));
                }
                10..=14 if !delayed.is_empty() => {
                    let position = rng.random_range(0..delayed.len());
                    match delayed.remove(position) {
                        (late, Delayed::Stale) => {
                            self.write_stale(&device, &mut rng, &late).await?
                        }
                        (late, Delayed::Refill) => self.write(&device, &mut rng, &late).await?,
                        (late, Delayed::Rotation) => {
                            self.write(&device, &mut rng, &late).await?;
                            overtake(&mut delayed[..position], Delayed::Rotation);
                        }
                    }
                }
                _ if self.count(&user, id, &mut rng).await? < 8 => {
                    let keys = rng.random_range(1..=16);
                    let replace = rng.random_ratio(1, 5);
                    let refill = device.replenish(PoolRefill { keys, replace })?;
                    self.write(&device, &mut rng, &refill).await?;
                    if replace {
                        overtake(&mut delayed, Delayed::Refill);
                    }
                }
                _ => {}
            }
        }
        let Some(list) = device.list else { return Ok(()) };
        // The newest list gets into the transparency log.
        let call = call(Method::Get, path::user(&user), Bytes::new());
        let is_logged = |shown: &User| {
            let now = UnixSeconds(EPOCH_MS / 1000 + now().as_secs());
            let proof =
                shown.tlog.as_ref().and_then(|proof| proof.verify(&user, &self.policy, now).ok());
            proof.and_then(|proven| proven.listed).is_some_and(|listed| listed.seq == list.seq())
        };
        self.decide(&CallerId::new("auditor")?, &mut rng, &call, is_logged).await?;
        Ok(())
    }

    /// Reads the device's pools, and returns the number of X25519 prekeys.
    async fn count(&self, user: &UserId, id: DeviceId, rng: &mut StdRng) -> Result<u32> {
        let caller = CallerId::new(format!("{user}/{id}"))?;
        let device = self.shared.devices.lock().get(&(user.clone(), id)).cloned();
        let device = device.with_context(|| format!("{caller} is not registered"))?;
        let call = call(Method::Get, path::keys_with_ids(user, id), Bytes::new());
        let call = self.signed(call, &device);
        let counts = self.decide::<KeyCounts>(&caller, rng, &call, |_| true).await?;
        let counts = counts.with_context(|| format!("a read of {caller} was refused"))?;
        Ok(counts.pool(PreKeyKind::X25519).count)
    }

    /// Fetches, sometimes twice under one key, sometimes without waiting for the answer; those are
    /// sent again at the end.
    async fn call_for_bundles(
        self,
        number: usize,
        users: Vec<UserId>,
        quiet: Vec<UserId>,
    ) -> Result<()> {
        let mut rng = self.rng(&format!("caller {number}"));
        let mut abandoned = Vec::new();
        for request in 0.. {
            if self.is_ending() {
                break;
            }
            let caller = CallerId::new(format!("caller-{number}-{}", request / FETCHES_PER_NAME))?;
            let think = rng.random_range(0..=self.plan.think_max_ms);
            sleep(Duration::from_millis(think)).await;
            let quiet = quiet.choose(&mut rng).filter(|_| rng.random_ratio(1, 6));
            let user = quiet.unwrap_or(&users[rng.random_range(0..users.len())]);
            let devices = (quiet.is_none() && rng.random_ratio(1, 8))
                .then(|| vec![DeviceId(rng.random_range(1..=self.plan.devices))]);
            let fetch = fetch(user, &format!("c{number}-{request}"), devices)?;
            let _flight = Flight::new(&self.shared);
            // The first is sent twice, so that even the shortest run checks retries.
            match if request == 0 { 1 } else { rng.random_range(0..30) } {
                0 => {
                    let patience = Duration::from_millis(rng.random_range(1..=40));
                    let nodes = self.nodes(&caller, &mut rng)?;
                    let answer = timeout(patience, nodes.call::<Fetched>(&fetch)).await;
                    if !matches!(answer, Ok(Ok(answer)) if is_committed(&answer.reply)) {
                        abandoned.push((caller, fetch));
                    }
                }
                1 => {
                    self.decide(&caller, &mut rng, &fetch, is_committed).await?;
                    self.decide(&caller, &mut rng, &fetch, is_committed).await?;
                }
                _ => drop(self.decide(&caller, &mut rng, &fetch, is_committed).await?),
            }
        }
        for (caller, fetch) in abandoned {
            self.decide(&caller, &mut rng, &fetch, is_committed).await?;
        }
        Ok(())
    }

    fn connect(&self) -> Arc<Connect> {
        let clients = self.clone();
        Arc::new(move |caller: &CallerId, bearer: Bearer<'_>, rng: &mut StdRng| {
            clients.nodes_for(caller, bearer, rng)
        })
    }

    async fn erase_users(self) -> Result<()> {
        let seed = self.rng("leaving").random();
        let Plan { retry_window, is_authenticated, .. } = self.plan;
        let (connect, is_stopped) = (self.connect(), || self.is_ending());
        leaving::come_and_go(connect, wall_clock, retry_window, is_authenticated, seed, is_stopped)
            .await
    }

    async fn run_backends(self) -> Result<()> {
        let backends = Backends {
            connect: self.connect(),
            clock: wall_clock,
            recorder: self.recorder.clone(),
            retry_window: self.plan.retry_window,
            keys_max: if self.plan.has_large_rounds() { 100 } else { 5 },
            seed: self.rng("backends").random(),
        };
        backends.run(|| self.is_ending()).await
    }

    async fn register_large(&self) -> Result<LargeUser> {
        let on_own_link = Self { nodes: self.uploading.clone(), ..self.clone() };
        let mut large = LargeUser::register(
            self.plan.large_devices,
            on_own_link.connect(),
            wall_clock,
            self.plan.seed,
        )
        .await?;
        large.fill(self.plan.state_bytes).await?;
        Ok(large)
    }

    async fn send_large(self, mut large: LargeUser) -> Result<()> {
        let mut rng = self.rng("large");
        let mut is_due = true;
        while !self.is_ending() {
            if is_due && self.plan.has_large_rounds() {
                large.round().await?;
            }
            // About every four seconds, because a round takes long to simulate.
            is_due = rng.random_ratio(1, 40);
            sleep(Duration::from_millis(100)).await;
        }
        large.settle().await
    }

    /// Sends the fetches again that a split has left [undecided](History::undecided).
    async fn decide_late_attempts(&self) -> Result<()> {
        let history = History::read(self.shared.history.lock().as_slice())?;
        let again = history.undecided().map(async |operation| {
            let record::Call::Fetch { user, request, devices, .. } = &operation.call else {
                bail!("{operation} has no outcome");
            };
            let (caller, fetch) =
                (operation.client.parse()?, fetch(user, request.as_str(), devices.clone())?);
            self.decide(&caller, &mut self.rng(&operation.to_string()), &fetch, is_committed).await
        });
        try_join_all(again).await.map(drop)
    }

    /// Takes all keys of `user` that are not withheld, and reads what is left.
    async fn drain(&self, user: &UserId) -> Result<()> {
        let mut rng = self.rng(&format!("drain {user}"));
        for request in 0.. {
            let caller = CallerId::new(format!("drain-{request}"))?;
            let fetch = fetch(user, &format!("{user}-{request}"), None)?;
            let Some(fetched) = self.decide(&caller, &mut rng, &fetch, is_committed).await? else {
                bail!("the pools of {user} cannot be drained");
            };
            let issued = |bundle: &Bundle| bundle.issued(PreKeyKind::X25519).is_some();
            if !fetched.bundles.iter().any(issued) {
                break;
            }
        }
        for device in 1..=self.plan.devices {
            self.count(user, DeviceId(device), &mut rng).await?;
        }
        Ok(())
    }

    fn rng(&self, part: &str) -> StdRng {
        plan::rng(self.plan.seed, part)
    }
}

/// A fetch on its way.
struct Flight(Arc<Shared>);

impl Flight {
    fn new(shared: &Arc<Shared>) -> Self {
        shared.in_flight.fetch_add(1, Ordering::Relaxed);
        Self(Arc::clone(shared))
    }
}

impl Drop for Flight {
    fn drop(&mut self) {
        self.0.in_flight.fetch_sub(1, Ordering::Relaxed);
    }
}

/// What a publish that is held back would do if it arrived now.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Delayed {
    Rotation,
    Refill,
    /// It would undo a later write.
    Stale,
}

/// Notes that the `earlier` publishes of this `kind` would undo a write that has just succeeded.
fn overtake(earlier: &mut [(Call, Delayed)], kind: Delayed) {
    for (_, delayed) in earlier.iter_mut().filter(|(_, delayed)| *delayed == kind) {
        *delayed = Delayed::Stale;
    }
}

fn caller_of(publisher: &Publisher) -> Result<CallerId> {
    let device = &publisher.device;
    Ok(CallerId::new(format!("{}/{}", device.user(), device.address().device()))?)
}

fn is_committed(fetched: &Fetched) -> bool {
    fetched.as_of.is_none()
}

fn fetch(user: &UserId, request: &str, devices: Option<Vec<DeviceId>>) -> Result<Call> {
    let devices = devices.map(|devices| devices.into_iter().map(Into::into).collect());
    fetch_call(user, &request.parse()?, &Fetch { devices, ..Fetch::default() })
}

fn call(method: Method, path: String, body: Bytes) -> Call {
    Call::new(method, path, body, Credentials::Token)
}
