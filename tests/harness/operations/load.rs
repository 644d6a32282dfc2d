//! Clients that fetch all the time, as an application does: with the defaults of the client library, and again
//! under the same idempotency key after an error.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

use anyhow::{Context, Result};
use oncekey_api::bundle::{Fetch, Fetched};
use oncekey_client::{Client, NewDevice, SqliteKeyStore, Transport as _, http::HttpTransport};
use oncekey_local::wait::{self, Seen};
use oncekey_types::{IdempotencyKey, PreKeyKind, UserId};
use parking_lot::Mutex;
use tokio::task::JoinSet;

use crate::{Cluster, nodes, workload::fetch_call};

const CALLERS: usize = 8;
/// Between two fetches of a caller.
const PAUSE: Duration = Duration::from_millis(50);
/// Before a fetch that failed is sent again.
const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// Users whose keys are fetched; enough for every shard to have some.
const USERS: usize = 16;
/// One-time prekeys that each of them has at the start of an operation.
const POOL: usize = 800;
const LIMIT: Duration = Duration::from_secs(60);

/// What clients saw during an operation.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Noticed {
    pub(super) fetches: u64,
    /// Bundles without a one-time prekey.
    pub(super) without_key: u64,
    /// Calls of the client library that ended with an error.
    pub(super) errors: u64,
    /// From the first call of a fetch to its answer.
    pub(super) longest: Duration,
}

pub(super) struct Load {
    shared: Arc<Shared>,
    callers: JoinSet<Result<()>>,
    devices: Vec<Client<HttpTransport>>,
}

struct Shared {
    users: Vec<UserId>,
    /// How the callers reach the cluster now, one each.
    nodes: Mutex<Vec<HttpTransport>>,
    noticed: Mutex<Noticed>,
    is_stopped: AtomicBool,
}

impl Load {
    pub(super) async fn start(cluster: &Cluster) -> Result<Self> {
        let names: Vec<_> = (0..USERS).map(|number| format!("user-{number}")).collect();
        let mut devices = Vec::new();
        for name in &names {
            let new = NewDevice::new(name.parse()?, 1);
            let device = Client::create(
                SqliteKeyStore::in_memory()?,
                nodes(cluster, &cluster.endpoints(), name)?,
                new,
            )?;
            device.publish(POOL).await?;
            devices.push(device);
        }
        let shared = Arc::new(Shared {
            users: names.iter().map(|name| name.parse()).collect::<Result<_, _>>()?,
            nodes: Mutex::new(callers(cluster)?),
            noticed: Mutex::default(),
            is_stopped: AtomicBool::new(false),
        });
        let mut callers = JoinSet::new();
        for number in 0..CALLERS {
            callers.spawn(Arc::clone(&shared).call(number));
        }
        Ok(Self { shared, callers, devices })
    }

    /// Sends the clients to `cluster`, at the addresses that it has now.
    pub(super) fn follow(&mut self, cluster: &Cluster) -> Result<()> {
        *self.shared.nodes.lock() = callers(cluster)?;
        for device in std::mem::take(&mut self.devices) {
            let nodes = nodes(cluster, &cluster.endpoints(), device.user().as_str())?;
            self.devices.push(device.with_transport(nodes));
        }
        Ok(())
    }

    /// Fills all pools.
    pub(super) async fn refill(&self) -> Result<()> {
        for device in &self.devices {
            device.replenish(POOL).await?;
        }
        Ok(())
    }

    /// What was noticed since the last call. Waits until every fetch that runs now is answered.
    pub(super) async fn noticed(&self) -> Result<Noticed> {
        let fetches = || self.shared.noticed.lock().fetches;
        // A caller that waits answers for less than all others together.
        let goal = fetches() + 40 * u64::try_from(CALLERS)?;
        wait::until(LIMIT, "the clients to be served again", async || {
            let fetches = fetches();
            Ok(Seen::when(fetches >= goal, || format!("{fetches} of {goal} fetches")))
        })
        .await?;
        Ok(std::mem::take(&mut self.shared.noticed.lock()))
    }

    pub(super) async fn finish(mut self) -> Result<()> {
        self.shared.is_stopped.store(true, Ordering::Relaxed);
        while let Some(caller) = self.callers.join_next().await {
            caller.context("a caller panicked")??;
        }
        Ok(())
    }
}

impl Shared {
    async fn call(self: Arc<Self>, caller: usize) -> Result<()> {
        for number in 0.. {
            if self.is_stopped.load(Ordering::Relaxed) {
                break;
            }
            let user = &self.users[(caller + number) % self.users.len()];
            let request = IdempotencyKey::new(format!("{caller}-{number}"))?;
            let call = fetch_call(user, &request, &Fetch::default())?;
            let (began, mut errors) = (Instant::now(), 0);
            let fetched = loop {
                let nodes = self.nodes.lock()[caller].clone();
                match nodes.call::<Fetched>(&call).await {
                    Ok(answer) => break answer.reply,
                    Err(_) => errors += 1,
                }
                tokio::time::sleep(RETRY_PAUSE).await;
            };
            let without =
                |bundle: &&oncekey_api::bundle::Bundle| bundle.issued(PreKeyKind::X25519).is_none();
            let without_key = u64::try_from(fetched.bundles.iter().filter(without).count())?;
            self.note(without_key, errors, began.elapsed());
            tokio::time::sleep(PAUSE).await;
        }
        Ok(())
    }

    fn note(&self, without_key: u64, errors: u64, took: Duration) {
        let mut noticed = self.noticed.lock();
        noticed.fetches += 1;
        noticed.without_key += without_key;
        noticed.errors += errors;
        noticed.longest = noticed.longest.max(took);
    }
}

fn callers(cluster: &Cluster) -> Result<Vec<HttpTransport>> {
    let endpoints = cluster.endpoints();
    (0..CALLERS).map(|number| nodes(cluster, &endpoints, &format!("caller-{number}"))).collect()
}
