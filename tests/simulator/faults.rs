//! Which faults come and go, and when.
//!
//! All is drawn from the seed and from the state of the world, so a run repeats. Leaders die while
//! fetches are in flight. Most of the time, a majority of the nodes runs.
//!
//! A split is short, and begins only while all nodes answer, so faults at random times would seldom
//! meet one. Some faults therefore follow a step of a split, and hit one of the leaders that take
//! part in it.

use std::{collections::BTreeSet, ops::RangeInclusive, sync::atomic::Ordering, time::Duration};

use oncekey_harness::{
    simulate::{DIED_WITHOUT_STATE, RELAPSE},
    workload::RetryWindow,
};
use oncekey_types::NodeId;
use rand::{RngExt as _, rngs::StdRng, seq::IndexedRandom as _};

use crate::{
    clock::TICK,
    corruption::StateFault,
    damage::{Damage, IN_RESERVE_BYTES},
    narrow_quorum::NarrowQuorum,
    network::{Host, LinkFault},
    plan::{self, Kind, Plan},
    splits::Splits,
    stale_leader::StaleLeader,
    world::World,
};

/// Longest time that a process is gone.
const DOWN_MAX_MS: u64 = 900;
/// Longest time that most other faults last.
const FAULT_MAX_MS: u64 = 1_500;
/// Longest time of one in four, so that nodes also react to faults that they take seconds to
/// notice.
const LONG_FAULT_MAX_MS: u64 = 6_000;
/// Time until a node is cut off from the quorum, and until it is again.
const OUTAGE_EVERY_MS: RangeInclusive<u64> = 10_000..=40_000;
/// How long that lasts: longer than a node waits for a quorum before it answers that it has none.
const OUTAGE_MS: RangeInclusive<u64> = 4_000..=7_000;
/// Time until a leader loses its state, and until one does again.
const LOSS_EVERY_MS: RangeInclusive<u64> = 8_000..=14_000;
/// How long it is cut off before that, in which it logs what may never be committed.
const LOSS_AFTER_MS: RangeInclusive<u64> = 20..=200;
/// How long it is down then: shortly, so that the others are not far ahead of its log.
const LOSS_DOWN_MS: RangeInclusive<u64> = 20..=150;
/// Time until a fault is aimed at the leader of a user, and until one is again.
const AIMED_EVERY_MS: RangeInclusive<u64> = 4_000..=12_000;
/// How long no other fault begins before that, so that the shard can elect a new leader in time.
const CALM: Duration = Duration::from_secs(1);
/// Time until the state of a node becomes wrong, and until that of one does again.
const STATE_FAULT_EVERY_MS: RangeInclusive<u64> = 1_000..=14_000;
/// How long a disk is too small for two copies, from a fault after which its node may need a
/// snapshot.
const TIGHT_FOR: Duration = Duration::from_secs(10);
/// A node that has deleted its old state dies in one of so many steps.
const DIES_WITHOUT_STATE_EVERY: u32 = 20;
/// Changing operations of a disk within which it is made to stop.
const OPERATIONS_MAX: u64 = 12;

/// One in so many nodes that were killed or cut off die again while they catch up.
const RELAPSE_EVERY: u32 = 3;
/// Such a node dies in one of so many steps in which its log has writes waiting.
const RELAPSES_WHILE_WRITING_EVERY: u32 = 6;
/// It is spared if that has not happened so long after its return.
const RELAPSE_WITHIN: Duration = Duration::from_secs(3);

/// A fault follows one in so many steps of a split.
const STRIKE_EVERY: u32 = 2;
/// Longest time between the step and the fault, besides a round trip. With near nodes, a round
/// takes about so long.
const STRIKE_AFTER_MAX_MS: u64 = 30;

/// The ways in which a leader dies, and how often each is chosen.
const DEATHS: [(Kind, u32); 3] = [(Kind::Kill, 2), (Kind::PowerCut, 1), (Kind::DiskStops, 1)];
/// The faults that kill nobody, and how often each is chosen.
const DISTURBANCES: [(Kind, u32); 14] = [
    (Kind::CutLink, 3),
    (Kind::OneWay, 2),
    (Kind::Isolation, 2),
    (Kind::CannotDial, 1),
    (Kind::Undiallable, 1),
    (Kind::ConnectionsHang, 1),
    (Kind::LargePacketsLost, 2),
    (Kind::Delay, 3),
    (Kind::Pause, 2),
    (Kind::SlowDisk, 2),
    (Kind::DiskNearlyFull, 1),
    (Kind::LogHangs, 1),
    (Kind::StateHangs, 1),
    (Kind::WrongClock, 2),
];

pub(crate) struct Faults {
    rng: StdRng,
    plan: Plan,
    next_kill: Duration,
    next_fault: Duration,
    next_replacement: Duration,
    next_outage: Duration,
    /// Which node was last kept from the others, and until when.
    outage: Option<(NodeId, Duration)>,
    next_state_fault: Duration,
    /// The last node whose disk was made tight, until it has died without its state.
    tight: Option<NodeId>,
    /// The node that is to die while it catches up, and when it returns.
    relapsing: Option<(NodeId, Duration)>,
    next_loss: Duration,
    /// The node that is about to lose its state, and when.
    losing: Option<(NodeId, Duration)>,
    /// What is to be repaired, and when.
    damages: Vec<(Duration, Damage)>,
    /// Machines whose disk stops soon.
    stopping: BTreeSet<NodeId>,
    next_growth: Duration,
    /// The splits at the last step.
    splits: Splits,
    /// When the next fault is aimed at a split.
    next_strike: Option<Duration>,
    next_aimed: Duration,
    aimed: Option<Aimed>,
}

/// A fault of several steps, which is aimed at the leader of one user.
enum Aimed {
    StaleLeader(StaleLeader),
    NarrowQuorum(NarrowQuorum),
}

impl Aimed {
    fn end(self, world: &World) {
        match self {
            Self::StaleLeader(fault) => fault.end(world),
            Self::NarrowQuorum(fault) => fault.end(world),
        }
    }
}

impl Faults {
    pub(crate) fn new(world: &World) -> Self {
        let (plan, now) = (world.plan, world.now());
        let mut rng = plan::rng(plan.seed, "faults");
        let mut within = |ms| now + Duration::from_millis(rng.random_range(ms));
        Self {
            next_outage: within(OUTAGE_EVERY_MS),
            outage: None,
            next_loss: within(LOSS_EVERY_MS),
            tight: None,
            relapsing: None,
            losing: None,
            next_state_fault: within(STATE_FAULT_EVERY_MS),
            next_kill: within(0..=plan.kill_every_max_ms),
            next_fault: within(0..=plan.fault_every_max_ms),
            next_aimed: within(AIMED_EVERY_MS),
            aimed: None,
            next_replacement: now + plan.safety.mul_f64(rng.random_range(0.1..0.9)),
            next_growth: now + plan.safety.mul_f64(rng.random_range(0.0..0.4)),
            splits: world.splits,
            next_strike: None,
            rng,
            plan,
            damages: Vec::new(),
            stopping: BTreeSet::new(),
        }
    }

    pub(crate) fn step(&mut self, world: &mut World) {
        let now = world.now();
        self.repair(world, now);
        self.grow(world, now);
        self.follow_split(world, now);
        self.follow_deletion(world);
        self.follow_return(world, now);
        if self.plan.has(Kind::StaleLeader) || self.plan.has(Kind::NarrowQuorum) {
            self.aim_at_leaders(world, now);
        }
        if now >= self.next_kill && self.kill_a_leader(world) {
            self.next_kill = now + self.draw_ms(300..=self.plan.kill_every_max_ms);
        }
        if now >= self.next_fault {
            if let Some(id) = world.members().choose(&mut self.rng).copied() {
                self.disturb(world, id);
            }
            self.next_fault = now + self.draw_ms(100..=self.plan.fault_every_max_ms);
        }
        if self.plan.has(Kind::Outage) && now >= self.next_outage {
            self.next_outage = now + self.draw_ms(OUTAGE_EVERY_MS);
            if let Some(id) = world.living().choose(&mut self.rng).copied() {
                let until = now + self.draw_ms(OUTAGE_MS);
                self.outage = Some((id, until));
                self.plan_relapse(id, until);
                self.shorten_logs(world, id, until);
                self.tighten_disk(world, id);
                self.begin(world, Damage::Link(LinkFault::Outage(Host::Node(id))), until);
            }
        }
        if self.plan.has(Kind::StateLost) {
            self.lose_states(world, now);
        }
        if self.plan.has(Kind::StateFault)
            && now >= self.next_state_fault
            && world.is_whole()
            && let Some(id) = world.living().choose(&mut self.rng).copied()
            && let Some(fault) = StateFault::ALL.choose(&mut self.rng)
        {
            world.inject_state_fault(id, *fault);
            self.tighten_disk(world, id);
            self.next_state_fault = now + self.draw_ms(STATE_FAULT_EVERY_MS);
        }
        if self.plan.has(Kind::Replacement)
            && now >= self.next_replacement
            && world.lacking() == 0
            && let Some(old) = world.members().choose(&mut self.rng).copied()
        {
            self.replace(world, old);
        }
    }

    /// A process that ended by itself: why it should not have, if so. Its power is cut, as its disk
    /// has stopped.
    pub(crate) fn ended(&mut self, world: &mut World, id: NodeId, why: &str) -> Option<String> {
        let planned = self.stopping.remove(&id);
        let (back_after, seed) = (self.draw_ms(50..=DOWN_MAX_MS), self.rng.random());
        if planned {
            world.event("disk_stopped", Some(id), "");
        }
        world.power_cut(id, back_after, seed, &format!("its disk stopped: {why}"));
        (!planned).then(|| format!("node {id} ended by itself: {why}"))
    }

    pub(crate) fn end(&mut self, world: &mut World) {
        self.repair(world, Duration::MAX);
        if let Some(aimed) = self.aimed.take() {
            aimed.end(world);
        }
        world.restart_all();
        world.event("heal", None, "everything");
    }

    /// Makes the operator add a node, or ask for more shards once the last ones are there.
    fn grow(&mut self, world: &mut World, now: Duration) {
        let (has, most) =
            (world.shards_wanted, self.plan.shards_max - u16::from(self.plan.splits_last));
        if now < self.next_growth || has >= most || world.splits.filled() < has {
            return;
        }
        if self.plan.split_after_ms.is_some() {
            world.grow();
        } else {
            world.request_shards(most.min(has + self.rng.random_range(1..=2)));
            self.next_growth = now + self.plan.safety.mul_f64(self.rng.random_range(0.0..0.4));
        }
    }

    /// Aims a fault at a leader of the split, shortly after some of its steps.
    fn follow_split(&mut self, world: &mut World, now: Duration) {
        let has_stepped = std::mem::replace(&mut self.splits, world.splits) != world.splits;
        if has_stepped && self.next_strike.is_none() && self.rng.random_ratio(1, STRIKE_EVERY) {
            let longest = self.draw_ms(0..=STRIKE_AFTER_MAX_MS) + self.plan.round_trip_max();
            self.next_strike = Some(now + longest.mul_f64(self.rng.random()));
        }
        let Some(split) = self.next_strike.take_if(|at| *at <= now).and(world.splits.newest())
        else {
            return;
        };
        let group = [Some(split.source), Some(split.target), None].choose(&mut self.rng).copied();
        // A target may have no leader yet.
        let victim = world.leader_of(group.flatten());
        let Some(victim) = victim.or_else(|| world.living().choose(&mut self.rng).copied()) else {
            return;
        };
        let is_to_be_replaced =
            self.plan.has(Kind::Replacement) && self.next_replacement != Duration::MAX;
        match self.rng.random_range(0..8) {
            0 if is_to_be_replaced && world.lacking() == 0 => self.replace(world, victim),
            1 if self.plan.has(Kind::StateLost) && self.losing.is_none() => {
                self.losing = Some((victim, now));
            }
            0..=4 if self.may_kill(world) => self.kill(world, victim),
            _ => self.disturb(world, victim),
        }
    }

    /// Starts, advances and ends an [`Aimed`] fault. Kills and most other faults wait meanwhile.
    fn aim_at_leaders(&mut self, world: &mut World, now: Duration) {
        let is_over = |aimed: &mut Aimed| match aimed {
            Aimed::StaleLeader(fault) => !fault.step(world),
            Aimed::NarrowQuorum(fault) => !fault.step(world, self.rng.random()),
        };
        if let Some(over) = self.aimed.take_if(is_over) {
            over.end(world);
        }
        if self.plan.is_narrow {
            self.next_aimed = now;
        }

        if self.aimed.is_none() && now >= self.next_aimed {
            self.next_aimed = now + self.draw_ms(AIMED_EVERY_MS);
            let kind = self.draw_kind(&[(Kind::StaleLeader, 1), (Kind::NarrowQuorum, 1)]);
            let user = world.shared.read_users.lock().choose(&mut self.rng).cloned();
            let rng = &mut self.rng;
            self.aimed = user.and_then(|user| match kind? {
                Kind::StaleLeader => StaleLeader::begin(world, user, rng).map(Aimed::StaleLeader),
                _ => NarrowQuorum::begin(world, user, rng).map(Aimed::NarrowQuorum),
            });
        }

        if self.aimed.is_some() || now + CALM >= self.next_aimed {
            self.next_kill = self.next_kill.max(now + TICK);
            self.next_fault = self.next_fault.max(now + TICK);
        }
    }

    /// Most times, leaves the other nodes no room for the log that `absent` misses.
    fn shorten_logs(&mut self, world: &World, absent: NodeId, until: Duration) {
        if self.rng.random_ratio(2, 3) {
            for other in world.members().into_iter().filter(|other| *other != absent) {
                self.begin(world, Damage::DiskNearlyFull(other, IN_RESERVE_BYTES), until);
            }
        }
    }

    /// Every other time, makes the node `id` delete its old state before it fetches a snapshot.
    fn tighten_disk(&mut self, world: &World, id: NodeId) {
        if self.rng.random() {
            self.tight = Some(id);
            self.begin(world, Damage::TightDisk(id), world.now() + TIGHT_FOR);
        }
    }

    /// Cuts the power of a node between the deletion of its old state and the arrival of the copy.
    fn follow_deletion(&mut self, world: &mut World) {
        if let Some(id) = self.tight
            && self.rng.random_ratio(1, DIES_WITHOUT_STATE_EVERY)
            && world.lacks_records(id)
        {
            self.tight = None;
            self.stopping.remove(&id);
            world.event(DIED_WITHOUT_STATE, Some(id), "");
            world.power_cut(id, self.draw_ms(20..=DOWN_MAX_MS), self.rng.random(), "");
        }
    }

    /// Sometimes lets the node `id`, which `returns` at that time, die while it catches up.
    fn plan_relapse(&mut self, id: NodeId, returns: Duration) {
        if self.relapsing.is_none() && self.rng.random_ratio(1, RELAPSE_EVERY) {
            self.relapsing = Some((id, returns));
        }
    }

    /// Takes a node down that has just returned, between two writes to its log. Other kills hit
    /// leaders, whose logs have little waiting.
    fn follow_return(&mut self, world: &mut World, now: Duration) {
        self.relapsing.take_if(|(_, returns)| now > *returns + RELAPSE_WITHIN);
        let Some((id, _)) = self.relapsing.filter(|(_, returns)| now >= *returns) else { return };

        let is_due = self.rng.random_ratio(1, RELAPSES_WHILE_WRITING_EVERY)
            && self.may_kill(world)
            && world.node(id).is_some_and(|node| node.status().wal.queued_bytes > 0);
        if is_due {
            self.relapsing = None;
            world.event(RELAPSE, Some(id), "");
            self.kill(world, id);
        }
    }

    /// Replaces `old`, unless another machine is on its way. A run has one replacement.
    fn replace(&mut self, world: &mut World, old: NodeId) {
        if world.replace(old) {
            self.stopping.remove(&old);
            self.next_replacement = Duration::MAX;
        }
    }

    fn may_kill(&self, world: &World) -> bool {
        let minority = (world.members().len() - 1) / 2;
        world.lacking() < minority && self.stopping.len() < minority
    }

    /// Takes down a leader while a fetch is on its way; `false` when that cannot be done now.
    fn kill_a_leader(&mut self, world: &mut World) -> bool {
        if !is_busy(world) || !self.may_kill(world) {
            return false;
        }
        let mut leaders = world.leaders();
        // It is to find out that it does not lead any more.
        let apart = self.outage.filter(|(_, until)| world.now() < *until).map(|(id, _)| id);
        leaders.retain(|leader| Some(*leader) != apart);
        let Some(leader) = leaders.choose(&mut self.rng).copied() else { return false };
        self.kill(world, leader);
        true
    }

    /// Takes down `victim` in one of the ways that this run has, if it has any.
    fn kill(&mut self, world: &mut World, victim: NodeId) {
        let Some(death) = self.draw_kind(&DEATHS) else { return };
        let back_after = self.draw_ms(20..=DOWN_MAX_MS);
        self.stopping.remove(&victim);
        self.plan_relapse(victim, world.now() + back_after);
        match death {
            Kind::Kill => world.kill(victim, back_after, ""),
            Kind::PowerCut if self.rng.random_ratio(1, 5) => {
                world.event("power_cut_all", None, "");
                self.stopping.clear();
                for id in world.living() {
                    let back_after = self.draw_ms(20..=DOWN_MAX_MS);
                    world.power_cut(id, back_after, self.rng.random(), "all");
                }
            }
            Kind::PowerCut => world.power_cut(victim, back_after, self.rng.random(), ""),
            _ => {
                let Some(machine) = world.machine(victim) else { return };
                let log = &machine.disks.log;
                log.crash_at(log.operations() + self.rng.random_range(0..OPERATIONS_MAX));
                self.stopping.insert(victim);
            }
        }
    }

    /// One fault of the node `id` that does not kill it.
    fn disturb(&mut self, world: &World, id: NodeId) {
        let Some(kind) = self.draw_kind(&DISTURBANCES) else { return };
        let Some(other) = self.other(world, id) else { return };
        let is_freeze = self.plan.retry_window == RetryWindow::Short && self.rng.random_ratio(1, 3);
        let longest = if self.rng.random_ratio(1, 4) { LONG_FAULT_MAX_MS } else { FAULT_MAX_MS };
        let (kind, lasts) = match is_freeze {
            true => (Kind::Pause, self.draw_ms(RetryWindow::FREEZE_MS)),
            false => (kind, self.draw_ms(50..=longest)),
        };
        let mut until = world.now() + lasts;
        match kind {
            Kind::ConnectionsHang => {
                world.network.hang_connections(Host::Node(id), other);
                world.event("connections_hang", Some(id), &format!("with {other}"));
            }
            // A process that is not run for a while sends and receives nothing, and then its clock
            // has gone on. turmoil cannot stop a host, so the clock jumps at the beginning.
            Kind::Pause => world.machine(id).into_iter().for_each(|machine| machine.jump(lasts)),
            // Until the faults end: with most clocks wrong, the witness's cosignatures look
            // expired.
            Kind::WrongClock => until = Duration::MAX,
            _ => {}
        }
        if let Some(damage) = Damage::draw(world, kind, id, other, &mut self.rng) {
            self.begin(world, damage, until);
        }
    }

    /// Cuts a leader off from the other nodes and takes its state a moment later. All must serve,
    /// so that there is a state to fetch.
    fn lose_states(&mut self, world: &mut World, now: Duration) {
        if let Some((leader, at)) = self.losing {
            if now < at {
                return;
            }
            self.losing = None;
            if world.is_whole() && world.living().contains(&leader) {
                self.stopping.remove(&leader);
                world.lose_state(leader, self.draw_ms(LOSS_DOWN_MS));
            }
            return;
        }
        if now < self.next_loss || !is_busy(world) || !world.is_whole() {
            return;
        }
        let Some(leader) = world.leaders().choose(&mut self.rng).copied() else { return };
        let at = now + self.draw_ms(LOSS_AFTER_MS);
        self.begin(world, Damage::Link(LinkFault::Outage(Host::Node(leader))), at);
        self.losing = Some((leader, at));
        self.next_loss = at + self.draw_ms(LOSS_EVERY_MS);
    }

    /// Another host, seldom that of the clients.
    fn other(&mut self, world: &World, id: NodeId) -> Option<Host> {
        if self.rng.random_ratio(1, 6) {
            return Some(Host::Clients);
        }
        let others: Vec<_> = world.members().into_iter().filter(|other| *other != id).collect();
        others.choose(&mut self.rng).copied().map(Host::Node)
    }

    fn begin(&mut self, world: &World, damage: Damage, until: Duration) {
        damage.begin(world);
        self.damages.push((until, damage));
    }

    /// Repairs what is due at `now`.
    fn repair(&mut self, world: &World, now: Duration) {
        for (_, damage) in self.damages.extract_if(.., |(until, _)| *until <= now) {
            damage.repair(world);
        }
    }

    /// None if this run has none of the `kinds`.
    fn draw_kind(&mut self, kinds: &[(Kind, u32)]) -> Option<Kind> {
        let weight = |(kind, weight): &(Kind, u32)| if self.plan.has(*kind) { *weight } else { 0 };
        kinds.choose_weighted(&mut self.rng, weight).ok().map(|(kind, _)| *kind)
    }

    fn draw_ms(&mut self, range: RangeInclusive<u64>) -> Duration {
        Duration::from_millis(self.rng.random_range(range))
    }
}

fn is_busy(world: &World) -> bool {
    world.shared.in_flight.load(Ordering::Relaxed) > 0
}
