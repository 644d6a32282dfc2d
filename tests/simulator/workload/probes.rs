//! Callers that each ask one node for keys of one user, to see whether that node keeps the promise.
//! While faults last, each node also gets uploads that are larger than a packet.
//!
//! A probe asks at regular times, whether or not its last fetch has an answer, so a fetch that
//! hangs does not hide that the node serves again.

use std::{sync::Arc, time::Duration};

use anyhow::Result;
use bytes::Bytes;
use oncekey_api::{bundle::Fetched, cluster::Cluster, path};
use oncekey_client::{
    http::{Backoff, HttpTransport},
    internal::{AttemptFailure, Call, Method, PoolRefill},
};
use oncekey_harness::{Recorded, accounts::Bearer};
use oncekey_types::{CallerId, DeviceId, NodeId, UserHash, UserId};
use parking_lot::Mutex;
use rand::RngExt as _;
use serde::de::IgnoredAny;
use tokio::{task::JoinSet, time::sleep};

use super::{Clients, Shared, Stage, call, caller_of, fetch, is_committed, probed::Claim};
use crate::{
    clock::now,
    keys::Publisher,
    network::Host,
    node::{ADMIN, PUBLIC},
};

/// Longer than a node waits for a quorum, so that the node decides when a fetch has failed.
const FETCH_TIMEOUT: Duration = Duration::from_secs(15);
const READY_TIMEOUT: Duration = Duration::from_millis(200);
/// Time without a key after which a probe also asks whether its node is ready, and for its alarms.
const SUSPECT_AFTER: Duration = Duration::from_millis(2_500);
/// A pool is filled up to this many keys, which last for a few seconds.
const POOL_KEYS: u32 = 64;
const REFILL_EVERY: Duration = Duration::from_secs(2);
/// So many one-time prekeys fill more than one packet between nodes.
const UPLOAD_KEYS: usize = 16;

impl Clients {
    /// Probes every member, from the end of the passing faults until the end of the run. Each of
    /// the `owners` has the only device of a user from [`users`](super::probed::users).
    pub(super) async fn probe_all(self, owners: Vec<Publisher>, uploader: Publisher) -> Result<()> {
        while self.shared.stage() == Stage::Faults {
            sleep(Duration::from_millis(50)).await;
        }
        let mut tasks = JoinSet::new();
        tasks.spawn(self.clone().probe_uploads(uploader));
        for owner in owners {
            let user = owner.device.user();
            for node in self.shared.members.lock().clone() {
                tasks.spawn(self.clone().probe(node, user.clone()));
            }
            tasks.spawn(self.clone().refill(owner));
        }
        tasks.join_all().await.into_iter().collect()
    }

    /// Registers the device whose keys the probes upload. Its writes are not recorded, because
    /// nobody waits for their outcomes, and nobody fetches its keys.
    pub(super) async fn register_uploader(&self) -> Result<Publisher> {
        let user = UserId::new("uploader")?;
        *self.shared.uploader.lock() = Some(UserHash::of(&user));
        let mut uploader = Publisher::new(user, DeviceId(1), true, self.rng("uploader's keys"));

        let caller = caller_of(&uploader)?;
        let register = uploader.register(1)?;
        let mut rng = self.rng("uploader");
        while self
            .nodes(&caller, &mut rng)?
            .unrecorded()
            .call::<IgnoredAny>(&register)
            .await
            .is_err()
        {
            sleep(self.shared.stage().probe_every()).await;
        }
        Ok(uploader)
    }

    /// Sends uploads to each member while faults last.
    async fn probe_uploads(self, mut uploader: Publisher) -> Result<()> {
        let user = uploader.device.user().clone();
        let caller = CallerId::new(user.as_str())?;
        let mut uploading = JoinSet::new();

        while self.shared.stage() != Stage::Ending {
            sleep(self.shared.stage().probe_every()).await;
            if self.shared.stage() != Stage::Lasting {
                continue;
            }

            let upload = uploader.replenish(PoolRefill { keys: UPLOAD_KEYS, replace: true })?;
            let members = self.shared.members.lock().clone();
            for node in members.into_iter().filter(|node| !self.shared.is_avoided(*node)) {
                let endpoint = format!("{}:{PUBLIC}", Host::Node(node));
                let public = self.only(endpoint, FETCH_TIMEOUT, &caller)?;
                let probe = (node, UserHash::of(&user));
                let shared = Arc::clone(&self.shared);
                let upload = upload.clone();
                uploading.spawn(async move {
                    if public.call::<IgnoredAny>(&upload).await.is_ok() {
                        shared.probes.lock().entry(probe).or_default().served = now();
                    }
                });
            }
        }
        Ok(())
    }

    async fn probe(self, node: NodeId, user: UserId) -> Result<()> {
        let (caller, hash) = (CallerId::new(format!("probe-{node}-{user}"))?, UserHash::of(&user));
        let mut rng = self.rng(caller.as_str());
        let balancer =
            self.only(format!("{}:{PUBLIC}", Host::Node(node)), READY_TIMEOUT, &caller)?;
        let admin =
            self.only(format!("{}:{ADMIN}", Host::loopback(node)), READY_TIMEOUT, &caller)?;
        // Fetches without an outcome are sent again instead of new ones, so that few are left at
        // the end.
        let undecided = Arc::new(Mutex::new(Vec::<(CallerId, Call)>::new()));
        let mut asking = JoinSet::new();
        sleep(self.shared.stage().probe_every().mul_f64(rng.random())).await;
        for request in (0..).take_while(|_| self.shared.stage() != Stage::Ending) {
            if self.shared.is_avoided(node) {
                sleep(self.shared.stage().probe_every()).await;
                continue;
            }

            // Each fetch has a sender of its own, so that the limit on callers withholds no key.
            let again = undecided.lock().pop();
            let (sender, fetch) = match again {
                Some(again) => again,
                None => (
                    CallerId::new(format!("{caller}-{request}"))?,
                    fetch(&user, &format!("p{request}"), None)?,
                ),
            };
            let public =
                self.only(format!("{}:{PUBLIC}", Host::Node(node)), FETCH_TIMEOUT, &sender)?;
            let public = Recorded::new(public, self.recorder.clone(), sender.clone());
            let undecided = Arc::clone(&undecided);
            let shared = Arc::clone(&self.shared);
            asking.spawn(async move {
                match public.call::<Fetched>(&fetch).await {
                    Ok(answer) if is_committed(&answer.reply) => {
                        shared.probes.lock().entry((node, hash)).or_default().served = now();
                    }
                    _ => undecided.lock().push((sender, fetch)),
                }
            });
            if now() > self.shared.probed(node, hash).served + SUSPECT_AFTER {
                let shared = Arc::clone(&self.shared);
                let listeners = Listeners { public: balancer.clone(), admin: admin.clone() };
                asking.spawn(ask_for_health(listeners, shared, node, user.clone()));
            }
            sleep(self.shared.stage().probe_every()).await;
        }
        asking.join_all().await;
        let undecided = std::mem::take(&mut *undecided.lock());
        for (sender, fetch) in undecided {
            self.decide(&sender, &mut rng, &fetch, is_committed).await?;
        }
        Ok(())
    }

    /// A transport that sends each call to one node, and repeats it only after a lost connection.
    pub(super) fn only(
        &self,
        endpoint: String,
        timeout: Duration,
        caller: &CallerId,
    ) -> Result<HttpTransport> {
        let mut config = self.config(&[endpoint], caller.clone())?;
        (config.attempt_timeout, config.deadline) = (timeout, timeout);
        // A call ends when its next attempt would be after the deadline.
        let never = Duration::from_secs(u32::MAX.into());
        config.backoff = Backoff { first: never, cap: never };
        Ok(self.probing.with_config(self.authorize(config, Bearer::User(caller.as_str()))))
    }

    /// Keeps the pool filled, and reads it at the end.
    async fn refill(self, mut owner: Publisher) -> Result<()> {
        let (user, id) = (owner.device.user().clone(), owner.device.address().device());
        let mut rng = self.rng(&format!("refill {user}"));
        while self.shared.stage() != Stage::Ending {
            let count = self.count(&user, id, &mut rng).await?;
            if count <= POOL_KEYS / 2 {
                let keys = (POOL_KEYS - count).try_into()?;
                let refill = owner.replenish(PoolRefill { keys, replace: false })?;
                self.write(&owner, &mut rng, &refill).await?;
            }
            sleep(REFILL_EVERY).await;
        }
        Ok(())
    }
}

/// The transports to the two listeners of one node.
struct Listeners {
    public: HttpTransport,
    admin: HttpTransport,
}

/// Notes what `node` says about its health while it hands out no key of `user`.
async fn ask_for_health(listeners: Listeners, shared: Arc<Shared>, node: NodeId, user: UserId) {
    let Listeners { public, admin } = listeners;
    let get = |path: &str| call(Method::Get, path.to_owned(), Bytes::new());
    let probe = (node, UserHash::of(&user));
    let asked = now();
    if let Some(is_ready) = passes(&admin, &get(path::READYZ)).await {
        let mut probes = shared.probes.lock();
        let ready = &mut probes.entry(probe).or_default().ready;
        *ready = Some(Claim::after(*ready, is_ready, asked));
    }
    let asked = now();
    if let Some(is_healthy) = passes(&public, &get(path::HEALTHZ)).await {
        let mut probes = shared.probes.lock();
        let healthy = &mut probes.entry(probe).or_default().healthy;
        *healthy = Some(Claim::after(*healthy, is_healthy, asked));
    }
    let asked = now();
    if let Ok(answer) = admin.call::<Cluster>(&get(path::CLUSTER)).await {
        let mut probes = shared.probes.lock();
        let claim = &mut probes.entry(probe).or_default().without_alarms;
        *claim = Some(Claim::after(*claim, answer.reply.alarms.is_empty(), asked));
    }
}

/// Whether a node passes a `check`, or `None` if it does not say.
async fn passes(listener: &HttpTransport, check: &Call) -> Option<bool> {
    match listener.call::<IgnoredAny>(check).await {
        Ok(_) => Some(true),
        Err(error) => {
            let failure = error.attempts().iter().last()?.failure.as_ref()?;
            matches!(failure, AttemptFailure::Problem(_)).then_some(false)
        }
    }
}
