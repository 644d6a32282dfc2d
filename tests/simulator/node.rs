//! A node of the simulation: a machine with disks, clock and network, and the server that runs on
//! it.

use std::{
    convert::Infallible,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering},
    },
    time::Duration,
};

use oncekey_harness::workload::RetryWindow;
use oncekey_raft::{
    Environment, Node,
    environment::{Blocking, Clock, Disks, Plaintext, Resource},
};
use oncekey_server::{Config, Overrides, Server};
use oncekey_storage::SimDisks;
use oncekey_types::{NodeId, TimestampMs};
use parking_lot::Mutex;
use rand::{RngExt as _, rngs::StdRng};
use tokio::{
    runtime::{self, Handle},
    sync::{Notify, watch},
    time::sleep,
};

use crate::{
    auth::Auth,
    clock::{EPOCH_MS, now},
    corruption::{self, Phase},
    network::{Host, SimNetwork},
    plan::{self, Plan},
    witness::Witness,
};

pub(crate) const PUBLIC: u16 = 8000;
pub(crate) const ADMIN: u16 = 9000;
const PEER: u16 = 7000;

pub(crate) struct Machine {
    pub(crate) id: NodeId,
    plan: Plan,
    network: SimNetwork,
    witness: Arc<Witness>,
    auth: Option<Arc<Auth>>,
    pub(crate) disks: SimDisks,
    pub(crate) state_fault: Mutex<Phase>,
    /// How far the wall clock is from the time of the simulation, in milliseconds.
    pub(crate) clock_offset_ms: AtomicI64,
    /// Longest time that the disk takes now, in milliseconds.
    pub(crate) disk_max_ms: AtomicU64,
    disk_rng: Mutex<StdRng>,
    /// The number of faults that make the disk of the log hang now.
    pub(crate) log_hangs: watch::Sender<u32>,
    pub(crate) state_hangs: watch::Sender<u32>,
    powered: AtomicBool,
    power: Notify,
    jump: Mutex<Option<Duration>>,
    jumps: Notify,
    process: Mutex<Process>,
}

#[derive(Default)]
struct Process {
    node: Option<Node>,
    runtime: Option<runtime::Id>,
    /// Why it ended by itself.
    exit: Option<String>,
}

impl Machine {
    pub(crate) fn new(
        id: u64,
        plan: Plan,
        network: SimNetwork,
        witness: Arc<Witness>,
        auth: Option<Arc<Auth>>,
    ) -> Arc<Self> {
        Arc::new(Self {
            id: NodeId(id),
            plan,
            network,
            witness,
            auth,
            state_fault: Mutex::default(),
            disks: SimDisks::new(),
            clock_offset_ms: AtomicI64::new(0),
            disk_max_ms: AtomicU64::new(plan.disk_max_ms),
            disk_rng: Mutex::new(plan::rng(plan.seed, &format!("disk {id}"))),
            log_hangs: watch::Sender::new(0),
            state_hangs: watch::Sender::new(0),
            powered: AtomicBool::new(false),
            power: Notify::new(),
            jump: Mutex::default(),
            jumps: Notify::new(),
            process: Mutex::default(),
        })
    }

    pub(crate) fn host(&self) -> Host {
        Host::Node(self.id)
    }

    /// Where clients find it.
    pub(crate) fn public(&self) -> String {
        format!("{}:{PUBLIC}", self.host())
    }

    /// Starts a process, unless there is one.
    pub(crate) fn start(&self) {
        self.powered.store(true, Ordering::Relaxed);
        self.power.notify_one();
    }

    /// Forgets the process, which is gone.
    pub(crate) fn forget(&self) {
        self.powered.store(false, Ordering::Relaxed);
        *self.process.lock() = Process::default();
    }

    pub(crate) fn node(&self) -> Option<Node> {
        self.process.lock().node.clone()
    }

    pub(crate) fn runtime(&self) -> Option<runtime::Id> {
        self.process.lock().runtime
    }

    /// Why the process ended by itself, if it did.
    pub(crate) fn exit(&self) -> Option<String> {
        self.process.lock().exit.clone()
    }

    /// Moves the process's own clock on at once, as if it had not been run for so long.
    pub(crate) fn jump(&self, time: Duration) {
        *self.jump.lock() = Some(time);
        self.jumps.notify_one();
    }

    /// What runs on the host: one process after the other.
    pub(crate) async fn run(self: Arc<Self>) -> turmoil::Result {
        loop {
            while !self.powered.load(Ordering::Relaxed) {
                self.power.notified().await;
            }
            let exit = tokio::select! {
                exit = self.process() => exit,
                never = self.keep_jumping() => match never {},
            };
            self.powered.store(false, Ordering::Relaxed);
            self.process.lock().exit = Some(exit);
        }
    }

    /// Serves until the node fails; says why.
    async fn process(self: &Arc<Self>) -> String {
        self.process.lock().runtime = Some(Handle::current().id());
        let config = match self.config() {
            Ok(config) => config,
            Err(error) => return error.to_string(),
        };
        let server = match Server::start(config).await {
            Ok(server) => server,
            Err(error) => return error.to_string(),
        };
        self.process.lock().node = Some(server.node().clone());
        let node = server.node().clone();
        let never = async { corruption::run(&node, &self.disks.state, &self.state_fault).await };
        match server.run_until(never).await {
            Ok(()) => "it was asked to end".to_owned(),
            Err(error) => error.to_string(),
        }
    }

    async fn keep_jumping(&self) -> Infallible {
        loop {
            self.jumps.notified().await;
            let jump = self.jump.lock().take();
            if let Some(jump) = jump {
                tokio::time::advance(jump).await;
            }
        }
    }

    /// Simulated disks, network and clock.
    fn environment(self: &Arc<Self>) -> Environment {
        let (disk, clock) = (Arc::clone(self), Arc::clone(self));
        Environment {
            spans: None,
            network: Arc::new(self.network.of(self.host())),
            peer_security: Arc::new(Plaintext),
            disks: Disks::Simulated(self.disks.clone()),
            blocking: Blocking::Inline(Arc::new(move |resource| {
                Box::pin(Arc::clone(&disk).wait_for(resource))
            })),
            clock: Clock::new(move || clock.wall_clock()),
        }
    }

    /// Takes as long as one piece of work on `resource` does.
    async fn wait_for(self: Arc<Self>, resource: Resource) {
        let max = self.disk_max_ms.load(Ordering::Relaxed);
        let takes = Duration::from_millis(self.disk_rng.lock().random_range(0..=max));
        sleep(takes).await;
        let hangs = match resource {
            Resource::Log => &self.log_hangs,
            Resource::State => &self.state_hangs,
            Resource::Processor => return,
        };
        drop(hangs.subscribe().wait_for(|faults| *faults == 0).await);
    }

    fn wall_clock(&self) -> TimestampMs {
        let elapsed = u64::try_from(now().as_millis()).unwrap_or(u64::MAX);
        let offset = self.clock_offset_ms.load(Ordering::Relaxed);
        TimestampMs((EPOCH_MS + elapsed).saturating_add_signed(offset))
    }

    fn config(self: &Arc<Self>) -> anyhow::Result<Config> {
        let others = (1..=self.plan.nodes).map(NodeId).filter(|id| *id != self.id);
        let others: Vec<_> = others.map(|id| format!("\"{}:{PEER}\"", Host::Node(id))).collect();
        let settings = Overrides::default()
            .set("node.id", self.id.to_string())
            .set("node.region", self.plan.region(self.id.0))
            .set("node.data_dir", "/simulated")
            .set("cluster.name", "simulation")
            .set("cluster.join", format!("[{}]", others.join(", ")))
            .set("advertise.peer", format!("{}:{PEER}", self.host()))
            .set("advertise.public", self.public())
            .set("listen.public", format!("127.0.0.1:{PUBLIC}"))
            .set("listen.admin", format!("127.0.0.1:{ADMIN}"))
            .set("listen.peer", format!("127.0.0.1:{PEER}"));
        let settings = match &self.auth {
            Some(auth) => {
                let hosts = self.plan.stable_names(PUBLIC);
                auth.configure(settings).set("auth.allowed_hosts", format!("{hosts:?}"))
            }
            None => settings.set("auth.mode", "open"),
        };
        let mut config = Config::from_sources(None, [], &settings)?;
        // Of a simulated network; the configuration takes the loopback address for the only safe
        // one. The admin listener keeps that address, so that the operator needs no certificate.
        let any = |port| SocketAddr::new(IpAddr::V4(Ipv4Addr::UNSPECIFIED), port);
        (config.public, config.node.peer_listen) = (any(PUBLIC), any(PEER));
        config.node.wal_segment_bytes = self.plan.segment_bytes();
        config.node.state_cache_bytes = 1 << 20;
        config.node.log_entries_max = self.plan.log_entries_max;
        if let Some(after_ms) = self.plan.split_after_ms {
            config.node.timing.split_after_ms = after_ms;
        }
        if let Some(after_ms) = self.plan.repair_after_ms {
            config.node.timing.repair_after_ms = after_ms;
        }
        if self.plan.retry_window == RetryWindow::Short {
            config.node.policy.retry_window_ms = RetryWindow::SHORT_MS.into();
        }
        config.tlog = Some(self.witness.for_nodes()?);
        config.node.environment = self.environment();
        Ok(config)
    }
}
