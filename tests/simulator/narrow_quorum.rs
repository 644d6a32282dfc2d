//! Leaves new entries to a leader and one follower, and then takes one of the two away.
//!
//! A follower answers a write as soon as it and the leader have the entry on disk (see
//! `early_commit.rs` in the Raft crate). A mistake there shows only if no third voter has the
//! entry, which faults at random times hardly ever bring about. So the other voters are held up, a
//! user is written through that follower and read everywhere, and one of these things happens:
//!
//! - **One of the two loses its power,** perhaps after its disk has hung for a while. The other is cut
//!   off, until the rest have elected a leader and acknowledged a write.
//! - **The follower's packets are late,** so it answers long before the leader learns of the commit.

use std::time::Duration;

use oncekey_harness::simulate::NARROW_QUORUM;
use oncekey_types::{NodeId, ShardId, UserId};
use rand::{RngExt as _, rngs::StdRng, seq::IndexedRandom as _};

use crate::{
    damage::Damage,
    network::{Host, LinkFault},
    workload::Focus,
    world::World,
};

/// How long the writes go on, besides [`WRITING_ROUND_TRIPS`]. Nobody counts as lost so soon.
const WRITING: Duration = Duration::from_millis(200);
const WRITING_ROUND_TRIPS: u32 = 2;
/// How long they go on while packets are late, and how late those are at most.
const LATE_FOR: Duration = Duration::from_millis(1_500);
const LATE_MAX: Duration = Duration::from_millis(200);
/// How long the power is off.
const DOWN: Duration = Duration::from_millis(50);
/// How long the writes go on after the survivor is back.
const REJOINING: Duration = Duration::from_secs(1);
/// The longest wait for a write of a new leader is this plus [`ELECTION_ROUND_TRIPS`].
const ELECTION_MAX: Duration = Duration::from_secs(3);
const ELECTION_ROUND_TRIPS: u32 = 14;

pub(crate) struct NarrowQuorum {
    user: UserId,
    phase: Phase,
    damages: Vec<Damage>,
    until: Duration,
}

#[derive(Clone, Copy)]
enum Phase {
    Late,
    Writing {
        victim: NodeId,
        survivor: NodeId,
        third: NodeId,
    },
    /// The victim and the third voter have yet to acknowledge a write.
    Electing {
        victim: NodeId,
        third: NodeId,
    },
    /// The survivor is back, perhaps with entries that the new leader has replaced.
    Rejoining,
}

impl NarrowQuorum {
    /// Holds up all but one follower of the leader of `user`. Returns `None` if there is none.
    pub(crate) fn begin(world: &World, user: UserId, rng: &mut StdRng) -> Option<Self> {
        let (shard, leader) = leader_of(world, &user)?;
        let status = world.node(leader)?.status();
        let mut others = status.shards.into_iter().find(|replica| replica.shard == shard)?.voters;
        others.retain(|voter| *voter != leader);
        let follower = *others.choose(rng)?;
        others.retain(|voter| *voter != follower);
        let third = *others.first()?;

        let mut damages = Vec::new();
        let (phase, lasts) = if rng.random_ratio(1, 3) {
            let late = LinkFault::Late(Host::Node(leader), Host::Node(follower), LATE_MAX);
            damages.push(Damage::Link(late));
            damages.extend(others.into_iter().map(Damage::LogHangs));
            (Phase::Late, LATE_FOR)
        } else {
            let (victim, survivor) =
                if rng.random() { (leader, follower) } else { (follower, leader) };
            let cut = |other| Damage::Link(LinkFault::Cut(Host::Node(leader), Host::Node(other)));
            damages.extend(others.into_iter().map(cut));
            damages.extend(rng.random_ratio(3, 4).then_some(Damage::LogHangs(victim)));
            let lasts = WRITING + WRITING_ROUND_TRIPS * world.plan.round_trip(leader, follower);
            (Phase::Writing { victim, survivor, third }, lasts)
        };

        world.event(NARROW_QUORUM, Some(follower), "");
        damages.iter().for_each(|damage| damage.begin(world));
        *world.shared.focus.lock() = Some(Focus::new(user.clone(), follower));
        Some(Self { user, phase, damages, until: world.now() + lasts })
    }

    /// Returns whether the fault goes on. `seed` chooses what a disk keeps in a power cut.
    pub(crate) fn step(&mut self, world: &mut World, seed: u64) -> bool {
        let is_over = world.now() >= self.until;
        match self.phase {
            Phase::Writing { victim, survivor, third } if is_over && world.lacking() == 0 => {
                world.power_cut(victim, DOWN, seed, "in a narrow quorum");
                self.repair(world);
                let outage = Damage::Link(LinkFault::Outage(Host::Node(survivor)));
                outage.begin(world);
                self.damages.push(outage);

                *world.shared.focus.lock() = Some(Focus::new(self.user.clone(), third));
                self.phase = Phase::Electing { victim, third };
                self.until += ELECTION_MAX + ELECTION_ROUND_TRIPS * world.round_trip_max();
                true
            }
            Phase::Electing { victim, third } => {
                let is_written = |focus: &Focus| focus.is_written;
                if is_over || world.shared.focus.lock().as_ref().is_some_and(is_written) {
                    // Only a write through a follower is announced.
                    let leader = leader_of(world, &self.user).map(|(_, leader)| leader);
                    let writer = if leader == Some(third) { victim } else { third };
                    *world.shared.focus.lock() = Some(Focus::new(self.user.clone(), writer));
                    self.repair(world);
                    self.phase = Phase::Rejoining;
                    self.until = world.now() + REJOINING;
                }
                true
            }
            Phase::Late | Phase::Writing { .. } | Phase::Rejoining => !is_over,
        }
    }

    pub(crate) fn end(mut self, world: &World) {
        self.repair(world);
        *world.shared.focus.lock() = None;
    }

    fn repair(&mut self, world: &World) {
        self.damages.drain(..).for_each(|damage| damage.repair(world));
    }
}

fn leader_of(world: &World, user: &UserId) -> Option<(ShardId, NodeId)> {
    let shard = world.node(*world.living().first()?)?.shard_of(user);
    Some((shard, world.leader_of(Some(shard))?))
}
