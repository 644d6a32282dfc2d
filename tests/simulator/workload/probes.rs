//! Callers that each ask one node for keys of one user, to see whether that node keeps the promise.
//!
//! A probe asks at regular times, whether or not its last fetch has an answer, so a fetch that
//! hangs does not hide that the node serves again.

use std::{sync::Arc, time::Duration};

use anyhow::Result;
use bytes::Bytes;
use oncekey_api::{
    bundle::Fetched,
    cluster::{Cluster, Health},
    path,
};
use oncekey_client::{
    http::{Backoff, HttpTransport},
    internal::{AttemptFailure, Call, Method, PoolRefill},
};
use oncekey_harness::{Recorded, accounts::Bearer};
use oncekey_types::{CallerId, NodeId, UserHash, UserId};
use parking_lot::Mutex;
use rand::RngExt as _;
use tokio::{task::JoinSet, time::sleep};

use super::{Clients, Shared, Stage, call, fetch, is_committed, probed::Claim};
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

impl Clients {
    /// Probes every member, from the end of the passing faults until the end of the run. Each of
    /// the `owners` has the only device of a user from [`users`](super::probed::users).
    pub(super) async fn probe_all(self, owners: Vec<Publisher>) -> Result<()> {
        while self.shared.stage() == Stage::Faults {
            sleep(Duration::from_millis(50)).await;
        }
        let mut tasks = JoinSet::new();
        for owner in owners {
            let user = owner.device.user();
            for node in self.shared.members.lock().clone() {
                tasks.spawn(self.clone().probe(node, user.clone()));
            }
            tasks.spawn(self.clone().refill(owner));
        }
        tasks.join_all().await.into_iter().collect()
    }

    async fn probe(self, node: NodeId, user: UserId) -> Result<()> {
        let (caller, hash) = (CallerId::new(format!("probe-{node}-{user}"))?, UserHash::of(&user));
        let mut rng = self.rng(caller.as_str());
        let public = self.only(format!("{}:{PUBLIC}", Host::Node(node)), FETCH_TIMEOUT, &caller)?;
        let public = Recorded::new(public, self.recorder.clone(), caller.clone());
        let admin =
            self.only(format!("{}:{ADMIN}", Host::loopback(node)), READY_TIMEOUT, &caller)?;
        // Fetches without an outcome are sent again instead of new ones, so that few are left at
        // the end.
        let undecided = Arc::new(Mutex::new(Vec::<Call>::new()));
        let mut asking = JoinSet::new();
        sleep(self.shared.stage().probe_every().mul_f64(rng.random())).await;
        for request in (0..).take_while(|_| self.shared.stage() != Stage::Ending) {
            let again = undecided.lock().pop();
            let fetch = again.map_or_else(|| fetch(&user, &format!("p{request}"), None), Ok)?;
            let (public, undecided) = (public.clone(), Arc::clone(&undecided));
            let shared = Arc::clone(&self.shared);
            asking.spawn(async move {
                match public.call::<Fetched>(&fetch).await {
                    Ok(answer) if is_committed(&answer.reply) => {
                        shared.probes.lock().entry((node, hash)).or_default().served = now();
                    }
                    _ => undecided.lock().push(fetch),
                }
            });
            if now() > self.shared.probed(node, hash).served + SUSPECT_AFTER {
                let shared = Arc::clone(&self.shared);
                asking.spawn(ask_for_health(admin.clone(), shared, node, user.clone()));
            }
            sleep(self.shared.stage().probe_every()).await;
        }
        asking.join_all().await;
        let undecided = std::mem::take(&mut *undecided.lock());
        for fetch in undecided {
            self.decide(&caller, &mut rng, &fetch, is_committed).await?;
        }
        Ok(())
    }

    /// A transport that sends each call to one node, and repeats it only after a lost connection.
    fn only(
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

/// Notes what `node` says about its health while it hands out no key of `user`.
async fn ask_for_health(admin: HttpTransport, shared: Arc<Shared>, node: NodeId, user: UserId) {
    let get = |path: &str| call(Method::Get, path.to_owned(), Bytes::new());
    let probe = (node, UserHash::of(&user));
    let asked = now();
    if let Some(is_ready) = is_ready(&admin, &get(path::READYZ)).await {
        let mut probes = shared.probes.lock();
        let ready = &mut probes.entry(probe).or_default().ready;
        *ready = Some(Claim::after(*ready, is_ready, asked));
    }
    let asked = now();
    if let Ok(answer) = admin.call::<Cluster>(&get(path::CLUSTER)).await {
        let mut probes = shared.probes.lock();
        let claim = &mut probes.entry(probe).or_default().without_alarms;
        *claim = Some(Claim::after(*claim, answer.reply.alarms.is_empty(), asked));
    }
}

/// None if the node does not say.
async fn is_ready(admin: &HttpTransport, readyz: &Call) -> Option<bool> {
    match admin.call::<Health>(readyz).await {
        Ok(_) => Some(true),
        Err(error) => {
            let failure = error.attempts().iter().last()?.failure.as_ref()?;
            matches!(failure, AttemptFailure::Problem(_)).then_some(false)
        }
    }
}
