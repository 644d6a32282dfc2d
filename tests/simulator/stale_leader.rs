//! Keeps a leader from learning that it was replaced, while a follower still sends it reads.
//!
//! A follower's vote may confirm its leader for a read (see `leadership.rs` in the Raft crate). A
//! mistake there shows only if a new leader has acknowledged a write, and a follower asks the old
//! one afterwards. Faults at random times hardly ever get that far.

use std::time::Duration;

use oncekey_harness::simulate::{STALE_LEADER_ASKED, STALE_MINORITY};
use oncekey_types::{NodeId, ShardId, UserId};
use rand::{RngExt as _, rngs::StdRng, seq::IndexedRandom as _};

use crate::{
    network::{Host, LinkFault},
    workload::Focus,
    world::World,
};

/// The longest wait for a write of the new leader, besides so many round trips.
const ELECTION_MAX: Duration = Duration::from_secs(2);
const ELECTION_ROUND_TRIPS: u32 = 10;
/// How long the reads go on after that write.
const READING: Duration = Duration::from_millis(700);

pub(crate) struct StaleLeader {
    shard: ShardId,
    leader: NodeId,
    /// The follower that is cut off together with the leader, if the two are no majority.
    follower: Option<NodeId>,
    faults: Vec<LinkFault>,
    /// Whether the new leader has acknowledged a write.
    is_replaced: bool,
    until: Duration,
}

impl StaleLeader {
    /// Cuts off the leader of `user`. Returns `None` if there is none.
    pub(crate) fn begin(world: &World, user: &UserId, rng: &mut StdRng) -> Option<Self> {
        let shard = world.node(*world.living().first()?)?.shard_of(user);
        let leader = world.leader_of(Some(shard))?;
        let status = world.node(leader)?.status();
        let replica = status.shards.into_iter().find(|replica| replica.shard == shard)?;

        let mut minority = replica.learners;
        if replica.voters.len() > 3 {
            minority.extend(replica.voters.into_iter().filter(|voter| *voter != leader));
        }
        let follower = minority.choose(rng).copied().filter(|_| rng.random_ratio(3, 4));

        let until = world.now() + ELECTION_MAX + ELECTION_ROUND_TRIPS * world.round_trip_max();
        let mut stale =
            Self { shard, leader, follower, faults: Vec::new(), is_replaced: false, until };
        stale.cut_off(world);

        let stale_nodes = stale.nodes().collect();
        *world.shared.focus.lock() = Some(Focus::new(user.clone(), stale_nodes));
        Some(stale)
    }

    /// A leader that is alone cannot dial, so its heartbeats never get an answer. The others'
    /// requests are only held back, and reach it as soon as they are released.
    fn cut_off(&mut self, world: &World) {
        let mut others = world.members();
        others.retain(|other| self.nodes().all(|node| node != *other));

        let leader = Host::Node(self.leader);
        for other in others.into_iter().map(Host::Node) {
            let faults = match self.follower.map(Host::Node) {
                Some(follower) => [LinkFault::Cut(leader, other), LinkFault::Cut(follower, other)],
                None => [LinkFault::CannotDial(leader, other), LinkFault::Held(leader, other)],
            };
            faults.into_iter().for_each(|fault| self.add(world, fault));
        }
    }

    /// Returns whether the fault goes on.
    pub(crate) fn step(&mut self, world: &mut World) -> bool {
        let is_written = world.shared.focus.lock().as_ref().is_some_and(|focus| focus.is_written);
        if is_written && !self.is_replaced {
            self.is_replaced = true;
            self.until = world.now() + READING;
            match self.follower {
                Some(follower) => world.event(STALE_MINORITY, Some(follower), ""),
                None => self.lose_new_leader(world),
            }
        }
        world.now() < self.until
    }

    /// Kills the new leader, and lets its followers find the old one, which still says that it leads.
    fn lose_new_leader(&mut self, world: &mut World) {
        let is_new_leader =
            |node: &NodeId| *node != self.leader && world.leads(*node, Some(self.shard));
        let Some(new_leader) = world.living().into_iter().find(is_new_leader) else { return };
        if world.lacking() > 0 {
            return;
        }

        world.kill(new_leader, READING, "it has replaced a stale leader");
        self.add(world, LinkFault::Cut(Host::Node(self.leader), Host::Node(new_leader)));
        for held in self.faults.extract_if(.., |fault| matches!(fault, LinkFault::Held(..))) {
            world.network.end(held);
        }
        world.event(STALE_LEADER_ASKED, Some(self.leader), "");
    }

    pub(crate) fn end(self, world: &World) {
        self.faults.into_iter().for_each(|fault| world.network.end(fault));
        *world.shared.focus.lock() = None;
    }

    fn nodes(&self) -> impl Iterator<Item = NodeId> + use<> {
        [self.leader].into_iter().chain(self.follower)
    }

    fn add(&mut self, world: &World, fault: LinkFault) {
        tracing::info!(at = ?world.now(), %fault, "a leader is kept stale");
        world.network.begin(fault);
        self.faults.push(fault);
    }
}
