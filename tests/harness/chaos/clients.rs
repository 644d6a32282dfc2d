//! The clients of a round: users who publish, callers who fetch, backends, and messengers.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, SystemTime},
};

use anyhow::{Context, Result};
use oncekey_client::{
    Config,
    config::TlogPolicy,
    handshake::{Client, NewDevice, SqliteKeyStore},
    http::{self, Endpoint, HttpTransport},
    internal::Device,
};
use oncekey_local::wait::{self, Seen};
use oncekey_types::{CallerId, DeviceId, TimestampMs, UserId, limits};
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng, seq::SliceRandom as _};
use tokio::task::JoinSet;

use crate::{
    Cluster,
    accounts::{Accounts, Bearer, authorize},
    backends::Backends,
    bob::{self, Bob},
    conversations::{Conversations, Environment},
    large::{Connect, LargeUser},
    leaving,
    workload::{self, Fetcher, Load, RetryWindow, Workload},
};

/// Keys that a device keeps in its pool.
const POOL: usize = 120;
/// Callers of each user, and their pause between two fetches.
const CALLERS: usize = 4;
const PAUSE_MS: u64 = 4;
/// One more than the default limit gives a caller keys for.
const FETCHES_PER_NAME: usize = 7;
/// Longest pause of a device between two writes.
const WRITE_PAUSE_MAX_MS: u64 = 700;
const SIGN_PAUSE: Duration = Duration::from_secs(3);
/// Between two rounds of the largest requests.
const LARGE_PAUSE: Duration = Duration::from_secs(4);
/// Time for undecided calls to get an outcome.
const SETTLE_LIMIT: Duration = Duration::from_secs(600);
/// Time for a step of a conversation after the last fault.
const STEP_LIMIT: Duration = Duration::from_secs(240);

pub(super) struct Clients {
    users: Vec<(Arc<Bob>, Fetcher)>,
    /// Changes her device list all the time.
    carol: Arc<Client>,
    /// Checks it against the transparency log.
    auditor: Client,
    workloads: Vec<Workload>,
    writers: JoinSet<Result<()>>,
    is_stopped: Arc<AtomicBool>,
}

impl Clients {
    pub(super) async fn start(
        cluster: &Cluster,
        users: usize,
        retry_window: RetryWindow,
        is_mixed: bool,
        seed: u64,
    ) -> Result<Self> {
        let mut rng = StdRng::seed_from_u64(seed);
        let device = |name: &str| -> Result<_> {
            let new = NewDevice::new(name.parse()?, 1).with_new_account();
            let nodes = crate::nodes(cluster, &cluster.endpoints(), name)?;
            // The checks of these clients count only prekeys for X25519.
            let tlog_policy = cluster.tlog_policy()?;
            let config = Config { tlog_policy, one_time_kem_prekeys: 0, ..Config::default() };
            Ok(Client::create(SqliteKeyStore::in_memory()?, nodes, new)?.with_config(config))
        };
        let carol = Arc::new(device("carol")?);
        carol.publish(1).await?;
        let mut clients = Self {
            users: Vec::new(),
            carol: Arc::clone(&carol),
            auditor: device("auditor")?,
            workloads: Vec::new(),
            writers: JoinSet::new(),
            is_stopped: Arc::default(),
        };
        let is_stopped = Arc::clone(&clients.is_stopped);
        clients.writers.spawn(sign(carol, is_stopped));
        let messengers = Messengers::new(cluster, Arc::clone(&clients.is_stopped))?;
        let conversations = Conversations {
            environment: Box::new(messengers),
            folder: cluster.dir().join("messengers"),
            recorder: cluster.recorder().clone(),
            seed,
        };
        let conversations = tokio::time::timeout(STEP_LIMIT, conversations.start()).await;
        let conversations = conversations.context("the messengers cannot register")??;
        let devices = limits::DEVICES_PER_USER_MAX.try_into()?;
        let large = LargeUser::register(devices, connect(cluster), clock, rng.random()).await?;
        for user in 0..users {
            let devices = 1 + u32::try_from(user % 2)?;
            let bob = Arc::new(Bob::publish(cluster, &format!("bob-{user}"), devices, POOL).await?);
            let mut fetcher = bob.fetcher(&cluster.endpoints())?;
            fetcher.timeout = SETTLE_LIMIT;
            let load = Load {
                fetches_per_name: Some(FETCHES_PER_NAME),
                ..Load::endless(format!("caller-{user}"), CALLERS, PAUSE_MS)
            };
            clients.workloads.push(Workload::start(&fetcher, &load));
            for device in 0..bob.devices.len() {
                let is_stopped = Arc::clone(&clients.is_stopped);
                clients.writers.spawn(write(Arc::clone(&bob), device, is_stopped, rng.random()));
            }
            clients.users.push((bob, fetcher));
        }
        clients.writers.spawn(conversations);
        // Late, because the devices above give up if their first upload waits too long.
        clients.writers.spawn(send_large(large, Arc::clone(&clients.is_stopped)));

        // The other clients check the rules of a finalized cluster.
        if is_mixed {
            return Ok(clients);
        }
        let is_stopped = Arc::clone(&clients.is_stopped);
        let is_stopped = move || is_stopped.load(Ordering::SeqCst);
        let backends = Backends {
            connect: connect(cluster),
            clock,
            recorder: cluster.recorder().clone(),
            retry_window,
            keys_max: POOL,
            seed: rng.random(),
        };
        clients.writers.spawn(backends.run(is_stopped.clone()));
        clients.writers.spawn(leaving::come_and_go(
            connect(cluster),
            clock,
            retry_window,
            cluster.issuer().is_some(),
            rng.random(),
            is_stopped,
        ));
        Ok(clients)
    }

    pub(super) fn any_user(&self, rng: &mut StdRng) -> &UserId {
        &self.users[rng.random_range(0..self.users.len())].0.user
    }

    /// Waits until `count` more fetches are decided.
    pub(super) async fn progress(&self, count: usize, limit: Duration) -> Result<()> {
        workload::decide(&self.workloads, count, limit).await
    }

    /// Ends the load, sends undecided calls again and counts all pools.
    pub(super) async fn settle(mut self) -> Result<()> {
        self.is_stopped.store(true, Ordering::SeqCst);
        self.workloads.iter().for_each(Workload::stop);
        let all = async {
            while let Some(writer) = self.writers.join_next().await {
                writer.context("a device panicked")??;
            }
            for workload in self.workloads {
                workload.finish().await?;
            }
            for (bob, fetcher) in &self.users {
                // A write without an answer is sent again before any other.
                bob.replenish(0).await?;
                bob.settle_without_draining(fetcher).await?;
            }
            let what = "Carol's device list in the transparency log";
            wait::until(SETTLE_LIMIT, what, async || {
                let fetched = self.auditor.fetch(self.carol.user(), &Default::default()).await?;
                Ok(Seen::when(fetched.unconfirmed_since.is_none(), || "not yet".to_owned()))
            })
            .await?;
            anyhow::Ok(())
        };
        let settled = tokio::time::timeout(SETTLE_LIMIT, all).await;
        settled.context("some calls got no outcome in time")?
    }
}

struct Messengers {
    endpoints: Vec<Endpoint>,
    accounts: Option<Accounts>,
    tlog_policy: Option<TlogPolicy>,
    /// A round stops its clients only after it has repaired all faults.
    is_stopped: Arc<AtomicBool>,
}

impl Messengers {
    fn new(cluster: &Cluster, is_stopped: Arc<AtomicBool>) -> Result<Self> {
        let endpoints = cluster.endpoints().into_iter().map(|endpoint| endpoint.parse());
        let endpoints = endpoints.collect::<Result<_, _>>()?;
        let accounts = Accounts::of(cluster);
        Ok(Self { endpoints, accounts, tlog_policy: cluster.tlog_policy()?, is_stopped })
    }
}

impl Environment for Messengers {
    fn nodes(&self, user: &str, rng: &mut StdRng) -> Result<HttpTransport> {
        let mut endpoints = self.endpoints.clone();
        endpoints.shuffle(rng);
        let config = http::HttpConfig::new(endpoints, user.parse()?)?;
        Ok(HttpTransport::new(authorize(config, self.accounts.as_ref(), Bearer::User(user))))
    }

    fn config(&self) -> Config {
        Config { tlog_policy: self.tlog_policy.clone(), ..Config::default() }
    }

    fn is_ending(&self) -> bool {
        self.is_stopped.load(Ordering::SeqCst)
    }

    fn step_limit(&self) -> Option<Duration> {
        self.is_ending().then_some(STEP_LIMIT)
    }
}

fn connect(cluster: &Cluster) -> Arc<Connect> {
    let (endpoints, recorder) = (cluster.endpoints(), cluster.recorder().clone());
    let accounts = Accounts::of(cluster);
    Arc::new(move |caller: &CallerId, bearer: Bearer<'_>, rng: &mut StdRng| {
        let mut endpoints = endpoints.clone();
        endpoints.shuffle(rng);
        let configure = |config| authorize(config, accounts.as_ref(), bearer);
        bob::recorded(&endpoints, caller.as_str(), &recorder, configure)
    })
}

pub(super) fn clock() -> TimestampMs {
    TimestampMs(0).plus(SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default())
}

async fn send_large(mut large: LargeUser, stop: Arc<AtomicBool>) -> Result<()> {
    while !stop.load(Ordering::SeqCst) {
        large.round().await?;
        tokio::time::sleep(LARGE_PAUSE).await;
    }
    large.settle().await
}

/// Lists another new device every few seconds. A user may sign only some lists at once.
async fn sign(carol: Arc<Client>, stop: Arc<AtomicBool>) -> Result<()> {
    while !stop.load(Ordering::SeqCst) {
        let (user, id) = (carol.user().clone(), DeviceId(2));
        let new = Device::generate(user, id, None, &mut rand::rng()).listed(TimestampMs(0));
        if let Err(error) = carol.add_device(new).await
            && !error.is_retryable()
        {
            return Err(error).context("the device list of Carol");
        }
        tokio::time::sleep(SIGN_PAUSE).await;
    }
    Ok(())
}

/// Keeps the keys of a device fresh.
async fn write(bob: Arc<Bob>, device: usize, stop: Arc<AtomicBool>, seed: u64) -> Result<()> {
    let mut rng = StdRng::seed_from_u64(seed);
    let client = &bob.devices[device];
    while !stop.load(Ordering::SeqCst) {
        let result = match rng.random_range(0..8) {
            0 => client.rotate().await.map(drop),
            1 => client.status().await.map(drop),
            _ => client.replenish(POOL).await.map(drop),
        };
        if let Err(error) = result
            && !error.is_retryable()
        {
            return Err(error).with_context(|| format!("device {} of {}", device + 1, bob.user));
        }
        let pause = rng.random_range(50..WRITE_PAUSE_MAX_MS);
        tokio::time::sleep(Duration::from_millis(pause)).await;
    }
    Ok(())
}
