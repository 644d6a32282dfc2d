//! Keeps a leader from learning that it was replaced, while a follower still sends it reads.
//!
//! A follower's vote may confirm its leader for a read (see `read_index.rs` in the Raft crate). A
//! mistake there shows only if a new leader has acknowledged a write, and a follower asks the old
//! one afterwards. Faults at random times hardly ever get that far, so there are two on purpose:
//!
//! - **A minority** of the leader and one follower is cut off. That follower keeps its vote, but the
//!   two are no quorum.
//! - **A follower votes for a new leader** and stores its entries. But it cannot dial that node, so
//!   it hears no claim to lead from it, and still sends its requests to the old leader. That one
//!   cannot dial anybody, so no reply to a heartbeat tells it of the new vote. After a write, the
//!   new leader is cut off, so that the follower's replica stays behind.

use std::time::Duration;

use oncekey_harness::simulate::{STALE_LEADER, STALE_MINORITY};
use oncekey_types::{NodeId, ShardId, UserId};
use rand::{RngExt as _, rngs::StdRng, seq::IndexedRandom as _};

use crate::{
    network::{Host, LinkFault},
    workload::Focus,
    world::World,
};

/// The longest wait for a write of the new leader is this plus [`ELECTION_ROUND_TRIPS`].
const ELECTION_MAX: Duration = Duration::from_secs(2);
const ELECTION_ROUND_TRIPS: u32 = 10;
/// How long the reads go on after that write.
const READING: Duration = Duration::from_millis(700);

pub(crate) struct StaleLeader {
    user: UserId,
    shard: ShardId,
    leader: NodeId,
    phase: Phase,
    faults: Vec<LinkFault>,
    until: Duration,
}

#[derive(Clone, Copy)]
enum Phase {
    /// The followers elect a new leader.
    Electing,
    /// The majority has yet to acknowledge a write.
    Minority,
    /// This new leader has yet to acknowledge a write.
    Replaced(NodeId),
    Reading,
}

impl StaleLeader {
    /// Cuts off the leader of `user`. Returns `None` if there is none.
    pub(crate) fn begin(world: &World, user: UserId, rng: &mut StdRng) -> Option<Self> {
        let shard = world.node(*world.living().first()?)?.shard_of(&user);
        let leader = world.leader_of(Some(shard))?;
        let status = world.node(leader)?.status();
        let replica = status.shards.into_iter().find(|replica| replica.shard == shard)?;

        let mut too_few = replica.learners;
        if replica.voters.len() > 3 {
            too_few.extend(replica.voters.into_iter().filter(|voter| *voter != leader));
        }

        let until = world.now() + ELECTION_MAX + ELECTION_ROUND_TRIPS * world.round_trip_max();
        let phase = Phase::Electing;
        let mut stale = Self { user, shard, leader, phase, faults: Vec::new(), until };
        match too_few.choose(rng).filter(|_| rng.random_ratio(3, 4)) {
            Some(&follower) => stale.cut_off_with(world, follower),
            None => stale.silence(world),
        }
        Some(stale)
    }

    /// Returns whether the fault goes on.
    pub(crate) fn step(&mut self, world: &World) -> bool {
        let is_written = world.shared.focus.lock().as_ref().is_some_and(|focus| focus.is_written);
        match self.phase {
            Phase::Electing => self.hide_successor(world),
            Phase::Minority if is_written => self.read(world, STALE_MINORITY),
            Phase::Replaced(successor) if is_written => {
                self.add(world, LinkFault::Outage(Host::Node(successor)));
                let is_held = |fault: &mut LinkFault| matches!(fault, LinkFault::Held(..));
                self.faults.extract_if(.., is_held).for_each(|held| world.network.end(held));
                self.read(world, STALE_LEADER);
            }
            Phase::Minority | Phase::Replaced(_) | Phase::Reading => {}
        }
        world.now() < self.until
    }

    pub(crate) fn end(self, world: &World) {
        self.faults.into_iter().for_each(|fault| world.network.end(fault));
        *world.shared.focus.lock() = None;
    }

    fn cut_off_with(&mut self, world: &World, follower: NodeId) {
        let minority = [self.leader, follower];
        let majority = others(world, &minority);
        for &other in &majority {
            for node in minority {
                self.add(world, LinkFault::Cut(Host::Node(node), Host::Node(other)));
            }
        }

        let focus = majority.first().map(|&writer| Focus::new(self.user.clone(), writer));
        *world.shared.focus.lock() = focus;
        self.phase = Phase::Minority;
    }

    /// The others' packets to the leader are held back until the write. Otherwise they would see
    /// that it is alive, and elect nobody.
    fn silence(&mut self, world: &World) {
        let leader = Host::Node(self.leader);
        for other in others(world, &[self.leader]).into_iter().map(Host::Node) {
            self.add(world, LinkFault::CannotDial(leader, other));
            self.add(world, LinkFault::Held(leader, other));
        }
    }

    fn hide_successor(&mut self, world: &World) {
        let mut candidates = others(world, &[self.leader]).into_iter();
        let Some(successor) = candidates.find(|id| world.leads(*id, Some(self.shard))) else {
            return;
        };

        self.add(world, LinkFault::Undiallable(Host::Node(successor)));
        self.add(world, LinkFault::Cut(Host::Node(self.leader), Host::Node(successor)));
        *world.shared.focus.lock() = Some(Focus::new(self.user.clone(), successor));
        self.phase = Phase::Replaced(successor);
    }

    /// Gives the reads some time after the write, and notes the `event` in the history.
    fn read(&mut self, world: &World, event: &str) {
        world.event(event, Some(self.leader), "");
        self.phase = Phase::Reading;
        self.until = world.now() + READING;
    }

    fn add(&mut self, world: &World, fault: LinkFault) {
        tracing::info!(at = ?world.now(), %fault, "a leader is kept stale");
        world.network.begin(fault);
        self.faults.push(fault);
    }
}

fn others(world: &World, nodes: &[NodeId]) -> Vec<NodeId> {
    world.members().into_iter().filter(|member| !nodes.contains(member)).collect()
}
