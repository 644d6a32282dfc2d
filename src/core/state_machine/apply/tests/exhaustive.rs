//! Model checks of the real state machine: they visit every state that a few commands can reach, in
//! any order.
//!
//! Each shard is one atomic state machine, because Raft makes it one. There are far fewer states of
//! one shard than of the whole model, so each command is applied to each state of a shard only
//! once.

mod split;
mod tlog;

use std::{
    collections::HashMap,
    fmt::Debug,
    hash::Hash,
    ops::Index,
    panic::{AssertUnwindSafe, catch_unwind},
    rc::Rc,
};

use ahash::RandomState;
use indexmap::IndexMap;
use oncekey_types::{LogIndex, TimestampMs};

use super::{invariants, replicas::Replicas, shard::Shard};
use crate::{
    IdempotencyIndex,
    apply::Bounds,
    command::{Batch, Command},
    outcome::Outcome,
};

/// Visits all states that can be reached from `first`, and returns them. `next` checks a state and
/// returns the steps from it. If that panics, the test fails with a shortest way to the state.
fn explore<W: Clone + Eq + Hash, S: Copy + Debug>(
    first: W,
    mut next: impl FnMut(&W) -> Vec<(S, W)>,
) -> Vec<W> {
    // Each has the position of the state before it, and the step from there.
    let mut found = IndexMap::<W, Option<(usize, S)>, RandomState>::from_iter([(first, None)]);
    let mut position = 0;
    while let Some((world, last)) = found.get_index(position) {
        let Ok(steps) = catch_unwind(AssertUnwindSafe(|| next(world))) else {
            let back = std::iter::successors(*last, |(before, _)| found[*before]);
            let mut way: Vec<_> = back.map(|(_, step)| step).collect();
            way.reverse();
            panic!("that happened after {way:?}");
        };
        for (step, world) in steps {
            found.entry(world).or_insert(Some((position, step)));
        }
        position += 1;
    }
    found.into_keys().collect()
}

/// Names a state of a shard.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
struct Id(usize);

/// The state after an entry, and the outcomes of its commands.
type Applied = (Id, Rc<[Outcome]>);

/// The states of shards that were seen. `E` names a log entry, and `F` is what a model wants to
/// know about a state.
struct States<'a, E, F> {
    /// By digest.
    known: IndexMap<[u8; 32], (Replicas, F)>,
    applied: HashMap<(Id, E), Applied, RandomState>,
    /// Called once for each state.
    inspect: &'a dyn Fn(&Replicas) -> F,
}

impl<'a, E: Copy + Eq + Hash, F> States<'a, E, F> {
    fn new(inspect: &'a dyn Fn(&Replicas) -> F) -> Self {
        Self { known: IndexMap::new(), applied: HashMap::default(), inspect }
    }

    fn add(&mut self, replicas: Replicas) -> Id {
        let entry = self.known.entry(replicas.digest());
        let id = Id(entry.index());
        entry.or_insert_with(|| {
            replicas.check_snapshot();
            invariants::check_records(&replicas.leader, &Bounds::STANDARD);
            let facts = (self.inspect)(&replicas);
            (replicas, facts)
        });
        id
    }

    fn replicas(&self, id: Id) -> &Replicas {
        &self.known[id.0].0
    }

    /// The state after `entry`, and its outcomes. `content` makes the time and the commands of the
    /// entry.
    fn apply(
        &mut self,
        id: Id,
        entry: E,
        content: impl FnOnce(&Self) -> (TimestampMs, Vec<Command>),
    ) -> Applied {
        if let Some(known) = self.applied.get(&(id, entry)) {
            return known.clone();
        }
        let (time, commands) = content(self);
        let batch = Batch {
            time,
            wall: TimestampMs(0),
            policy: Shard::new().policy,
            version: Default::default(),
            commands,
        };
        let mut replicas = self.replicas(id).clone();
        let idempotency_index = &mut IdempotencyIndex::of(&replicas.leader).unwrap();
        // Records keep the index only to report it, and real ones would make equal states differ.
        let applied = replicas.apply(LogIndex(1), &batch, &Bounds::STANDARD, idempotency_index);
        let next = if applied.changes.0.is_empty() { id } else { self.add(replicas) };
        self.applied.entry((id, entry)).or_insert((next, applied.outcomes.into())).clone()
    }
}

impl<E, F> Index<Id> for States<'_, E, F> {
    type Output = F;

    fn index(&self, id: Id) -> &F {
        &self.known[id.0].1
    }
}

/// The time of an entry that leaves the log time as it is.
const NO_TIME: TimestampMs = TimestampMs(0);

/// Positions in an array of the two shards of a split.
const SOURCE: usize = 0;
const TARGET: usize = 1;
