//! Sends a front's requests to the current primary, as a careful application would.
//!
//! If the primary fails or is silent, the nearest replica gives a bundle without one-time prekeys,
//! as a node of Oncekey does. Only clients retry.

use std::{sync::Arc, time::Duration};

use anyhow::{Result, bail};
use tokio::{
    sync::{Mutex, Semaphore, watch},
    time::{sleep, timeout},
};

use super::member::{Agent, Member};
use crate::rivals::{
    connections::Connect,
    store::{Fetch, Found, Store, Taken, Upload},
};

const CONNECTIONS: usize = 10;
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The shortest that a node has here: `http.fetch_timeout_ms` and six round trips of 120 ms.
const FETCH_TIMEOUT: Duration = Duration::from_millis(2720);
/// A fetch that has waited longer for a connection might take a key just before its timeout.
const QUEUE_TIMEOUT: Duration = Duration::from_millis(500);
/// Long enough to connect to the farthest replica and to read from it.
const REPLICA_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) struct Routing<S> {
    primary: watch::Receiver<Arc<Primary<S>>>,
    replicas: Vec<Replica<S>>,
}

impl<S: Connect> Routing<S> {
    /// The nearest of the `members` and of their `agents` comes first.
    pub(super) async fn start(members: Vec<Member>, agents: Vec<Agent>) -> Self {
        let replica = |member: &Member| Replica { port: member.store, store: Mutex::default() };
        let replicas = members.iter().map(replica).collect();

        let first = Primary::discover(&members, &agents, None).await;
        let (changes, primary) = watch::channel(first);
        tokio::spawn(async move {
            loop {
                let current = changes.borrow().name;
                changes.send_replace(Primary::discover(&members, &agents, Some(current)).await);
            }
        });
        Self { primary, replicas }
    }

    fn primary(&self) -> Arc<Primary<S>> {
        Arc::clone(&self.primary.borrow())
    }
}

impl<S: Connect> Store for Routing<S> {
    async fn register(&self, device: &str, record: Vec<u8>, uploads: Vec<Upload>) -> Result<()> {
        self.primary().store.register(device, record, uploads).await
    }

    async fn update(&self, device: &str, record: Vec<u8>) -> Result<()> {
        self.primary().store.update(device, record).await
    }

    async fn read(&self, device: &str, pools: Option<&[String; 2]>) -> Result<Found> {
        self.primary().store.read(device, pools).await
    }

    async fn add(&self, uploads: Vec<Upload>) -> Result<()> {
        self.primary().store.add(uploads).await
    }

    async fn take(&self, fetch: Fetch<'_>) -> Result<Taken> {
        if let Ok(Ok(taken)) = timeout(FETCH_TIMEOUT, self.primary().take(fetch)).await {
            return Ok(taken);
        }

        for replica in &self.replicas {
            let found = timeout(REPLICA_TIMEOUT, replica.read(fetch.device)).await;
            if let Ok(Ok(Found { record: Some(record), .. })) = found {
                return Ok(Taken { record, keys: Vec::new() });
            }
        }
        bail!("no replica answers")
    }
}

struct Primary<S> {
    name: u16,
    store: S,
    permits: Arc<Semaphore>,
}

impl<S: Connect> Primary<S> {
    /// Waits until the nearest agent that answers names another primary than `old`, and connects.
    async fn discover(members: &[Member], agents: &[Agent], old: Option<u16>) -> Arc<Self> {
        loop {
            let name = named_primary(agents).await;
            if name != old
                && let Some(member) = members.iter().find(|member| Some(member.name) == name)
                && let Ok(store) = S::connect(member.store, CONNECTIONS).await
            {
                let permits = Arc::new(Semaphore::new(CONNECTIONS));
                return Arc::new(Self { name: member.name, store, permits });
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// A fetch keeps its permit until the store answers, even after a timeout. Otherwise later ones
    /// would queue on its connection, and take keys when nobody waits for them any more.
    async fn take(self: Arc<Self>, fetch: Fetch<'_>) -> Result<Taken> {
        if S::IS_MULTIPLEXED {
            return self.store.take(fetch).await;
        }

        let permit = timeout(QUEUE_TIMEOUT, Arc::clone(&self.permits).acquire_owned()).await??;
        let device = fetch.device.to_owned();
        let pools = fetch.pools.to_vec();
        let key = fetch.idempotency_key.to_owned();

        let task = tokio::spawn(async move {
            let _permit = permit;
            self.store.take(Fetch { device: &device, pools: &pools, idempotency_key: &key }).await
        });
        task.await?
    }
}

async fn named_primary(agents: &[Agent]) -> Option<u16> {
    for agent in agents {
        if let Ok(name) = agent.primary().await {
            return name;
        }
    }
    None
}

struct Replica<S> {
    port: u16,
    /// The connection is opened on first use, and again after an error.
    store: Mutex<Option<Arc<S>>>,
}

impl<S: Connect> Replica<S> {
    async fn read(&self, device: &str) -> Result<Found> {
        let store = match &mut *self.store.lock().await {
            Some(store) => Arc::clone(store),
            closed => Arc::clone(closed.insert(Arc::new(S::connect(self.port, 1).await?))),
        };

        let found = store.read(device, None).await;
        if found.is_err() {
            *self.store.lock().await = None;
        }
        found
    }
}
