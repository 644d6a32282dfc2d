//! The simulated world: hosts, the network between them, and what can be done to them.
//!
//! A machine whose process was killed refuses connections; a machine without power is silent.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, UNIX_EPOCH},
};

use anyhow::{Result, anyhow};
use oncekey_harness::{
    history::{
        Recorder,
        record::{At, KILL, POWER_CUT, Replica, START},
    },
    simulate::{DIED_IN_TRANSIT, NODE_ADDED, SPLIT},
};
use oncekey_raft::{GroupAlarm, Node};
use oncekey_types::{NodeId, ShardId};
use parking_lot::Mutex;
use turmoil::Sim;

use crate::{
    auth::Auth,
    clock::{EPOCH_MS, TICK},
    corruption::{Phase, StateFault},
    log::Messages,
    network::{Host, SimNetwork},
    node::Machine,
    plan::Plan,
    splits::Splits,
    trace::Trace,
    witness::Witness,
    workload::{self, Newcomer, Shared},
};

pub(crate) struct World {
    sim: Sim<'static>,
    pub(crate) plan: Plan,
    pub(crate) recorder: Recorder,
    pub(crate) shared: Arc<Shared>,
    pub(crate) trace: Trace,
    pub(crate) splits: Splits,
    /// The shards that the operator has asked for, or that fit the nodes since one was added.
    pub(crate) shards_wanted: u16,
    machines: BTreeMap<NodeId, Arc<Machine>>,
    /// Machines without a process.
    down: BTreeMap<NodeId, Down>,
    /// Machines that never come back.
    gone: BTreeSet<NodeId>,
    /// Machines that lost their state and have not served since.
    stateless: BTreeSet<NodeId>,
    /// The time of the simulation between two steps, for the history.
    now_ns: Arc<AtomicU64>,
    pub(crate) network: SimNetwork,
    messages: Messages,
    pub(crate) witness: Arc<Witness>,
    auth: Option<Arc<Auth>>,
}

#[derive(Clone, Copy)]
struct Down {
    until: Duration,
    powerless: bool,
}

impl World {
    /// A cluster about to form, and its clients.
    pub(crate) fn new(
        plan: Plan,
        key_stores: PathBuf,
        history: Arc<Mutex<Vec<u8>>>,
        messages: Messages,
    ) -> Result<Self> {
        let trace = Trace::default();
        let network = SimNetwork::new(plan, trace.clone());
        let mut sim = turmoil::Builder::new()
            .rng_seed(plan.seed)
            .epoch(UNIX_EPOCH + Duration::from_millis(EPOCH_MS))
            .simulation_duration(Duration::MAX)
            .tick_duration(TICK)
            .enable_random_order()
            .build();
        let now_ns = Arc::new(AtomicU64::new(0));
        let recorder = recorder(plan, Arc::clone(&history), Arc::clone(&now_ns));
        let witness = Witness::new()?;
        {
            let (witness, sockets) = (Arc::clone(&witness), network.of(Host::Witness));
            sim.host(Host::Witness.to_string(), move || Arc::clone(&witness).run(sockets.clone()));
        }
        let auth = Auth::create(plan, &key_stores)?;
        let machine =
            |id| Machine::new(id, plan, network.clone(), Arc::clone(&witness), auth.clone());
        let machines: BTreeMap<_, _> =
            (1..=plan.nodes).map(|id| (NodeId(id), machine(id))).collect();
        let shared = Arc::new(Shared::new(history));
        *shared.members.lock() = machines.keys().copied().collect();
        for machine in machines.values() {
            add_host(&mut sim, machine);
        }
        {
            let (network, shared, recorder) =
                (network.of(Host::Clients), Arc::clone(&shared), recorder.clone());
            let policy = witness.for_clients()?;
            let accounts = auth.as_ref().map(|auth| auth.accounts.clone());
            sim.client(Host::Clients.to_string(), async move {
                workload::run(plan, key_stores, network, shared, recorder, policy, accounts)
                    .await?;
                Ok(())
            });
        }
        let mut world = Self {
            sim,
            plan,
            recorder,
            shared,
            trace,
            splits: Splits::default(),
            shards_wanted: plan.shards_first,
            machines,
            down: BTreeMap::new(),
            gone: BTreeSet::new(),
            stateless: BTreeSet::new(),
            now_ns,
            network,
            messages,
            witness,
            auth,
        };
        for id in world.machines.keys().copied().collect::<Vec<_>>() {
            world.start(id);
        }
        Ok(world)
    }

    pub(crate) fn now(&self) -> Duration {
        self.sim.elapsed()
    }

    pub(crate) fn step(&mut self) -> Result<()> {
        self.sim.step().map_err(|error| anyhow!("a client broke down: {error}"))?;
        self.network.step(self.now());
        let now = u64::try_from(self.now().as_nanos()).unwrap_or(u64::MAX);
        self.now_ns.store(now, Ordering::Relaxed);
        self.observe_splits();
        Ok(())
    }

    fn observe_splits(&mut self) {
        let filled = self.splits.filled();
        for node in self.machines.values().filter_map(|machine| machine.node()) {
            self.splits.observe(&node);
        }
        // The splits at the start have neither users nor faults.
        for shard in filled.max(self.plan.shards_first)..self.splits.filled() {
            self.event(SPLIT, None, &format!("shard {shard} has all its users"));
        }
    }

    /// Makes the operator ask for this many `shards`.
    pub(crate) fn request_shards(&mut self, shards: u16) {
        self.shards_wanted = shards;
        self.shared.shards_requested.store(shards, Ordering::Relaxed);
        self.event("split_requested", None, &format!("{shards} shards"));
    }

    /// What keeps the cluster from having the wanted shards, if anything does.
    pub(crate) fn unfinished_split(&self) -> Option<String> {
        self.members().into_iter().find_map(|id| {
            let node = self.node(id)?;
            let (has, wanted, status) =
                (node.shards().count(), self.shards_wanted, node.split_status());
            (status.is_some() || has != usize::from(wanted))
                .then(|| format!("node-{id} has {has} of {wanted} shards and reports {status:?}"))
        })
    }

    /// The members, down or not.
    pub(crate) fn members(&self) -> Vec<NodeId> {
        self.machines.keys().filter(|id| !self.gone.contains(id)).copied().collect()
    }

    pub(crate) fn living(&self) -> Vec<NodeId> {
        self.members().into_iter().filter(|id| !self.down.contains_key(id)).collect()
    }

    /// Members that are down, or need another's state before they serve.
    pub(crate) fn lacking(&self) -> usize {
        self.stateless.iter().chain(self.down.keys()).collect::<BTreeSet<_>>().len()
    }

    /// Whether every member serves, and knows of these members and of no other voters.
    pub(crate) fn is_whole(&self) -> bool {
        let members = self.members();
        let is_settled = |id: &NodeId| {
            self.node(*id).map(|node| node.status()).is_some_and(|status| {
                let mut voters = status.shards.iter().flat_map(|shard| &shard.voters);
                status.members.keys().eq(&members) && voters.all(|voter| members.contains(voter))
            })
        };
        members.iter().all(is_settled)
            && self.shared.newcomer.lock().is_none()
            && !self.has_state_fault()
    }

    /// Whether the state of some machine may be wrong.
    pub(crate) fn has_state_fault(&self) -> bool {
        self.machines.values().any(|machine| *machine.state_fault.lock() != Phase::Intact)
    }

    /// Whether the node waits for the snapshot of a shard whose records it no longer has.
    pub(crate) fn lacks_records(&self, id: NodeId) -> bool {
        let Some(node) = self.node(id) else { return false };
        let waiting = node.status().group_alarms.into_iter().filter(|report| {
            matches!(report.alarm, GroupAlarm::StateDeleted | GroupAlarm::ReplicaDamaged(_))
        });
        let mut shards = waiting.flat_map(|report| report.shards);
        shards.any(|shard| node.local_replicas().all(|replica| replica.shard != shard))
    }

    pub(crate) fn has_diverged(&self, id: NodeId) -> bool {
        self.machine(id).is_some_and(|machine| machine.state_fault.lock().is_diverged())
    }

    pub(crate) fn inject_state_fault(&mut self, id: NodeId, fault: StateFault) {
        self.event(fault.event(), Some(id), "");
        if let Some(machine) = self.machine(id) {
            *machine.state_fault.lock() = Phase::Due(fault);
        }
    }

    /// Whether a machine that is gone may still be a voter.
    pub(crate) fn is_replacing(&self) -> bool {
        !self.gone.is_empty() && !self.is_whole()
    }

    pub(crate) fn machine(&self, id: NodeId) -> Option<&Arc<Machine>> {
        self.machines.get(&id)
    }

    /// The node, if its process runs and has started.
    pub(crate) fn node(&self, id: NodeId) -> Option<Node> {
        self.machines.get(&id)?.node()
    }

    pub(crate) fn has_working_disks(&self, id: NodeId) -> bool {
        self.machine(id).is_some_and(|machine| {
            *machine.log_hangs.borrow() + *machine.state_hangs.borrow() == 0
                && *machine.state_fault.lock() == Phase::Intact
        })
    }

    /// Whether the disk of a running node has room for new keys.
    pub(crate) fn has_room(&self, id: NodeId) -> bool {
        self.node(id).is_some_and(|node| !node.disk_space().is_in_reserve())
    }

    /// When the running process of a node has last logged a warning or an error.
    pub(crate) fn warned_at(&self, id: NodeId) -> Option<Duration> {
        self.messages.warned_at(self.machine(id)?.runtime()?)
    }

    /// The longest round trip between two members, on average.
    pub(crate) fn round_trip_max(&self) -> Duration {
        let members = self.members();
        let pairs = members.iter().flat_map(|a| members.iter().map(move |b| (*a, *b)));
        let round_trips = pairs.filter(|(a, b)| a < b).map(|(a, b)| self.plan.round_trip(a, b));
        round_trips.max().unwrap_or_default() + Duration::from_millis(self.plan.jitter_max_ms)
    }

    /// The living members that lead a shard, as they see it.
    pub(crate) fn leaders(&self) -> Vec<NodeId> {
        let leads = |id: &NodeId| {
            let shards = self.node(*id).map(|node| node.status().shards).unwrap_or_default();
            shards.iter().any(|shard| shard.leader == Some(*id) && shard.in_contact)
        };
        self.living().into_iter().filter(leads).collect()
    }

    /// The living member that leads `shard`, or without one the membership group, as it sees it.
    pub(crate) fn leader_of(&self, shard: Option<ShardId>) -> Option<NodeId> {
        self.living().into_iter().find(|id| self.leads(*id, shard))
    }

    /// Whether the node `id` thinks that it leads `shard`, or without one the membership group.
    pub(crate) fn leads(&self, id: NodeId, shard: Option<ShardId>) -> bool {
        let leader = |node: Node| match shard {
            Some(shard) => {
                node.status().shards.iter().find(|replica| replica.shard == shard)?.leader
            }
            None => node.membership_leader(),
        };
        self.node(id).and_then(leader) == Some(id)
    }

    /// Starts the processes that are due, and takes those down that ended by themselves. Returns
    /// them, with the reason.
    pub(crate) fn restart_due(&mut self) -> Vec<(NodeId, String)> {
        let now = self.now();
        let due: Vec<_> =
            self.down.iter().filter(|(_, down)| down.until <= now).map(|(id, _)| *id).collect();
        for id in due {
            self.restart(id);
        }
        for id in self.living() {
            if self.machine(id).is_some_and(|machine| *machine.state_fault.lock() == Phase::GivenUp)
            {
                self.lose_state(id, Duration::from_millis(100));
            }
        }
        let machines = &self.machines;
        self.stateless
            .retain(|id| machines.get(id).is_some_and(|machine| machine.node().is_none()));
        let exit = |id: NodeId| Some((id, self.machines.get(&id)?.exit()?));
        self.living().into_iter().filter_map(exit).collect()
    }

    /// Kills a process; its machine keeps running.
    pub(crate) fn kill(&mut self, id: NodeId, back_after: Duration, note: &str) {
        let Some(machine) = self.machines.get(&id).cloned() else { return };
        self.event(KILL, Some(id), note);
        machine.disks.kill();
        machine.forget();
        // The host keeps running without a process, so that it refuses connections.
        self.sim.bounce(machine.host().to_string());
        self.take_down(id, back_after, false);
    }

    /// Ends a process and takes its state; its log is left to it.
    pub(crate) fn lose_state(&mut self, id: NodeId, back_after: Duration) {
        self.event("state_lost", Some(id), "");
        self.kill(id, back_after, "its state is lost");
        if let Some(machine) = self.machine(id) {
            machine.disks.state.delete();
            *machine.state_fault.lock() = Phase::Injected(StateFault::Unreadable);
            self.stateless.insert(id);
        }
    }

    /// Cuts the power of a machine; `seed` chooses what its disks keep.
    pub(crate) fn power_cut(&mut self, id: NodeId, back_after: Duration, seed: u64, note: &str) {
        let Some(machine) = self.machines.get(&id).cloned() else { return };
        self.event(POWER_CUT, Some(id), note);
        self.network.power_off(machine.host());
        machine.disks.power_cut(seed);
        machine.forget();
        self.sim.crash(machine.host().to_string());
        self.take_down(id, back_after, true);
    }

    fn take_down(&mut self, id: NodeId, back_after: Duration, powerless: bool) {
        if self.splits.has_users_in_transit() {
            self.event(DIED_IN_TRANSIT, Some(id), "");
        }
        self.down.insert(id, Down { until: self.now().saturating_add(back_after), powerless });
    }

    fn restart(&mut self, id: NodeId) {
        let Some(down) = self.down.remove(&id) else { return };
        let Some(machine) = self.machines.get(&id).cloned() else { return };
        if down.powerless {
            self.network.power_on(machine.host());
            self.sim.bounce(machine.host().to_string());
        }
        self.start(id);
    }

    fn start(&mut self, id: NodeId) {
        let Some(machine) = self.machines.get(&id).cloned() else { return };
        self.event(START, Some(id), &machine.public());
        machine.start();
    }

    pub(crate) fn restart_all(&mut self) {
        for id in self.down.keys().copied().collect::<Vec<_>>() {
            self.restart(id);
        }
    }

    /// Puts a new machine in the place of `old`, whose disk is lost, as soon as the operator gets
    /// it done. `false` while another one is on its way, or `old` may have the last intact copy of
    /// a state.
    pub(crate) fn replace(&mut self, old: NodeId) -> bool {
        if self.shared.newcomer.lock().is_some() || self.has_state_fault() {
            return false;
        }
        self.lose_for_good(old);
        let new = self.add_machine(Some(old));
        self.event("membership", Some(old), &format!("replaced by node {new}"));
        true
    }

    /// Takes a machine and its disk away.
    pub(crate) fn lose_for_good(&mut self, id: NodeId) {
        self.power_cut(id, Duration::ZERO, 0, "for good");
        self.down.remove(&id);
        self.gone.insert(id);
        *self.shared.members.lock() = self.members();
    }

    /// Adds a node if there are fewer than replicas, unless another one is on its way.
    pub(crate) fn add_missing_node(&mut self) {
        let is_short = self.members().len() < self.plan.replicas.into();
        if is_short && self.shared.newcomer.lock().is_none() {
            self.add_machine(None);
        }
    }

    /// Adds a node, so that the cluster splits by itself. `false` while another one is on its way.
    pub(crate) fn grow(&mut self) -> bool {
        if self.shared.newcomer.lock().is_some() {
            return false;
        }
        let new = self.add_machine(None);
        self.shards_wanted = self.plan.shards_max;
        self.event(NODE_ADDED, Some(new), "");
        true
    }

    fn add_machine(&mut self, replaces: Option<NodeId>) -> NodeId {
        let id = self.machines.keys().last().map_or(1, |last| last.0 + 1);
        let (network, witness) = (self.network.clone(), Arc::clone(&self.witness));
        let machine = Machine::new(id, self.plan, network, witness, self.auth.clone());
        let new = machine.id;
        add_host(&mut self.sim, &machine);
        self.machines.insert(new, machine);
        *self.shared.newcomer.lock() = Some(Newcomer { new, replaces });
        *self.shared.members.lock() = self.members();
        self.start(new);
        new
    }

    /// Notes in the history and in the trace that something was done.
    pub(crate) fn event(&self, kind: &str, node: Option<NodeId>, note: &str) {
        tracing::info!(at = ?self.now(), kind, ?node, note, "fault");
        let name = node.map_or(0, |node| node.0);
        self.trace.add(self.now(), name, format!("{kind} {note}").as_bytes());
        self.recorder.event(kind, node, note);
    }

    /// Records what every replica holds, and says whether all have applied the same entries.
    pub(crate) fn compare_replicas(&self) -> Result<bool> {
        let mut applied = BTreeMap::new();
        let mut have_converged = true;
        for id in self.members() {
            let Some(node) = self.node(id) else { return Ok(false) };
            for (shard, index, digest) in node.digests()? {
                have_converged &= *applied.entry(shard).or_insert(index) == index;
                self.recorder.replica(Replica {
                    at_ns: At::START,
                    node: id,
                    shard,
                    applied: index,
                    state: hex::encode(digest),
                });
            }
        }
        Ok(have_converged)
    }
}

fn add_host(sim: &mut Sim<'static>, machine: &Arc<Machine>) {
    let machine = Arc::clone(machine);
    sim.host(machine.host().to_string(), move || Arc::clone(&machine).run());
}

/// Records by the time of the simulation, which never goes back.
fn recorder(plan: Plan, history: Arc<Mutex<Vec<u8>>>, now_ns: Arc<AtomicU64>) -> Recorder {
    let clock = move || {
        let between = Duration::from_nanos(now_ns.load(Ordering::Relaxed));
        let now = turmoil::sim_elapsed().map_or(between, |now| now.max(between));
        let now = u64::try_from(now.as_nanos()).unwrap_or(u64::MAX);
        Duration::from_nanos(now_ns.fetch_max(now, Ordering::Relaxed).max(now))
    };
    Recorder::new(SharedBuffer(history), clock, "simulation", Some(plan.seed))
}

struct SharedBuffer(Arc<Mutex<Vec<u8>>>);

impl std::io::Write for SharedBuffer {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        self.0.lock().extend_from_slice(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}
