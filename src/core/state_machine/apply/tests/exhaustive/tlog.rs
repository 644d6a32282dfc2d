//! The transparency log, while a user changes its device list, is reset, and moves to another
//! shard.
//!
//! A slow leader of the first shard may stall or crash between any two of its steps. Meanwhile
//! other leaders take whole rounds, or crash before they dequeue. The log must never go back, and
//! must have the user's current list whenever the owner's queue does not have the user.

use oncekey_tlog::vrf;
use oncekey_types::{HashRange, ShardId};

use super::{super::shard::*, *};
use crate::{
    command::{Credentials, ListVersion, PublishKeys, Release, RemoveDevice, TlogList, TlogStep},
    outcome::Refusal,
    query::{Query, QueryResult, TlogQuery},
    split::PART_BYTES,
};

/// How often lists are sequenced. Each time makes a new state, so there must be an end.
const STEPS_MAX: u64 = 6;
/// The end of the hashes that move.
const END: u64 = HashRange::ALL.end - 1;

/// The commands that lead to each version of bob's list. The third and the fourth are, but for the
/// reset, the same as the first and the second.
fn changes() -> [Vec<Command>; 4] {
    // The times are fixed, so that the same change always leads to the same state.
    let register = |time| PublishKeys { time: TimestampMs(time), ..registration(1, &[]) }.into();
    let removal = RemoveDevice { time: TimestampMs(2), ..removal(1, Credentials::OPERATOR) };
    let reset = vec![removal.into(), register(3)];
    [vec![register(1)], vec![put_list(1, &[1])], reset, vec![put_list(1, &[1])]]
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct World {
    shards: [Id; 2],
    log: Id,
    /// The current version of the list.
    version: usize,
    slow: Round,
}

/// What a leader has read, and not used yet.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Default)]
struct Round {
    /// The step counter, which it reads before the first queue; none after it has sequenced.
    step: Option<u64>,
    queues: [Option<Queue>; 2],
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct Queue {
    /// The version of bob's list, if he is in the queue.
    version: Option<usize>,
    end: u64,
}

#[derive(Clone, Copy, Debug)]
enum Step {
    Change,
    Move,
    WholeRound,
    RoundWithoutDequeue,
    SlowCrashes,
    SlowReads(#[expect(dead_code, reason = "it is for the message")] usize),
    SlowSequences,
    SlowDequeues(#[expect(dead_code, reason = "it is for the message")] usize),
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum ShardEntry {
    Change(usize),
    Release { adopted: u64 },
    Ingest { view: Id },
    Dequeue { end: u64 },
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum LogEntry {
    Sequence { step: u64, versions: [Option<usize>; 2] },
    Publish,
}

struct ShardFacts {
    owns_bob: bool,
    queue: Queue,
    is_queue_empty: bool,
}

struct LogFacts {
    step: u64,
    size: u64,
    /// The version that the log proves.
    version: Option<usize>,
}

/// Each version of bob's list.
struct Lists(Vec<TlogList>);

impl Lists {
    fn new() -> Self {
        let key = vrf::SecretKey::from_seed(&[1; 64]);
        let mut shard = Shard::new();
        let lists = changes().map(|commands| {
            shard.batch(commands);
            let view = shard.view().unwrap();
            let listed =
                view.device_list.map_or(ListVersion::default().listed, |list| list.listed());
            TlogList::new(&key, &user(), ListVersion { resets: view.resets, listed })
        });
        Self(lists.into())
    }

    fn position(&self, version: &ListVersion) -> usize {
        self.0.iter().position(|list| list.version == *version).expect("bob has had this list")
    }

    fn inspect_shard(&self, replicas: &Replicas) -> ShardFacts {
        let queue = replicas.answer(&Query::Tlog(ShardId(1), TlogQuery::Queue { limit: 99 }));
        let QueryResult::TlogQueue(queued) = queue else { panic!("{queue:?}") };
        let version = queued.lists.first().map(|(_, version)| self.position(version));
        ShardFacts {
            owns_bob: matches!(
                replicas.answer(&Query::User { user: user() }),
                QueryResult::User(_)
            ),
            queue: Queue { version, end: queued.numbers.end },
            is_queue_empty: queued.numbers.is_empty(),
        }
    }

    fn inspect_log(&self, replicas: &Replicas) -> LogFacts {
        let proof = TlogQuery::Proof { label: self.0[0].label, vrf: [0; 80].into() };
        let answers =
            [TlogQuery::Head { old: 0 }, proof].map(|query| replicas.answer(&Query::tlog(query)));
        let [QueryResult::TlogHead(head), QueryResult::TlogProof(proof)] = answers else {
            panic!()
        };
        let version = proof.and_then(|logged| {
            Some(ListVersion { resets: logged.resets, listed: logged.proof.listed? })
        });
        LogFacts {
            step: head.step,
            size: head.size,
            version: version.map(|version| self.position(&version)),
        }
    }
}

struct Model<'a> {
    lists: &'a Lists,
    shards: States<'a, ShardEntry, ShardFacts>,
    logs: States<'a, LogEntry, LogFacts>,
}

impl Model<'_> {
    fn apply(&mut self, mut world: World, shard: usize, entry: ShardEntry) -> World {
        let (next, outcomes) = self.shards.apply(world.shards[shard], entry, |states| {
            let commands = match entry {
                ShardEntry::Change(version) => changes()[version].clone(),
                ShardEntry::Release { adopted } => {
                    vec![Command::Release(Release { adopted, to: END })]
                }
                ShardEntry::Ingest { view } => {
                    let parts = states.replicas(view).export(LogIndex(1), PART_BYTES);
                    parts.into_iter().map(|part| Command::Ingest(part.into())).collect()
                }
                ShardEntry::Dequeue { end } => vec![Command::Tlog(TlogStep::Dequeue { end })],
            };
            (NO_TIME, commands)
        });
        assert!(
            !outcomes.iter().any(|outcome| matches!(outcome, Outcome::Refused(_))),
            "{outcomes:?}"
        );
        world.shards[shard] = next;
        world
    }

    /// Sequences and publishes what `round` has read; none if the log refuses it.
    fn sequence(&mut self, world: World, round: Round) -> Option<World> {
        let step = round.step?;
        let versions = round.queues.map(|queue| queue?.version);
        let entry = LogEntry::Sequence { step, versions };
        let (log, outcomes) = self.logs.apply(world.log, entry, |_| {
            // The newer list comes first, so the log must not simply take the last.
            let lists = versions.iter().rev().flatten().map(|id| self.lists.0[*id].clone());
            let sequence = TlogStep::Sequence { vrf_key: [1; 32], step, lists: lists.collect() };
            (NO_TIME, vec![Command::Tlog(sequence)])
        });
        if outcomes[0] == Outcome::Refused(Refusal::TlogMoved) {
            return None;
        }
        let (log, _) = self.logs.apply(log, LogEntry::Publish, |logs| {
            let publish = TlogStep::Publish { size: logs[log].size, checkpoint: "c".to_owned() };
            (NO_TIME, vec![Command::Tlog(publish)])
        });
        assert!(self.logs[log].version >= self.logs[world.log].version, "the log goes back");
        Some(World { log, ..world })
    }

    /// The state of a round that is not disturbed, before and after it dequeues.
    fn round(&mut self, world: World) -> [World; 2] {
        let queues = world.shards.map(|id| self.shards[id].queue);
        let round = Round { step: Some(self.logs[world.log].step), queues: queues.map(Some) };
        let sequenced = self.sequence(world, round).expect("the log is stuck");
        let dequeued = [SOURCE, TARGET].into_iter().fold(sequenced, |world, shard| {
            self.apply(world, shard, ShardEntry::Dequeue { end: queues[shard].end })
        });
        assert!(dequeued.shards.iter().all(|id| self.shards[*id].is_queue_empty));
        [sequenced, dequeued]
    }

    fn next(&mut self, world: World) -> Vec<(Step, World)> {
        let owner = world.shards.iter().position(|id| self.shards[*id].owns_bob);
        if owner.is_some_and(|owner| self.shards[world.shards[owner]].queue.version.is_none()) {
            assert_eq!(self.logs[world.log].version, Some(world.version), "the log stays wrong");
        }
        let moved = match owner {
            Some(SOURCE) => self.apply(world, SOURCE, ShardEntry::Release { adopted: 0 }),
            None => self.apply(world, TARGET, ShardEntry::Ingest { view: world.shards[SOURCE] }),
            Some(_) => self.apply(world, SOURCE, ShardEntry::Release { adopted: END }),
        };
        let mut steps = vec![(Step::Move, moved)];
        let version = world.version + 1;
        if let Some(owner) = owner.filter(|_| version < self.lists.0.len()) {
            let changed = self.apply(world, owner, ShardEntry::Change(version));
            steps.push((Step::Change, World { version, ..changed }));
        }
        if self.logs[world.log].step < STEPS_MAX {
            let rounds = [Step::RoundWithoutDequeue, Step::WholeRound];
            steps.extend(rounds.into_iter().zip(self.round(world)));
        }
        self.add_slow_steps(world, &mut steps);
        steps
    }

    fn add_slow_steps(&mut self, world: World, steps: &mut Vec<(Step, World)>) {
        let slow = world.slow;
        let step = self.logs[world.log].step;
        steps.push((Step::SlowCrashes, World { slow: Round::default(), ..world }));
        for shard in [SOURCE, TARGET] {
            let facts = &self.shards[world.shards[shard]];
            let mut next = slow;
            let may_read = slow.step.is_some() || slow == Round::default();
            match next.queues[shard].take() {
                None if may_read && step < STEPS_MAX && !facts.is_queue_empty => {
                    next.step.get_or_insert(step);
                    next.queues[shard] = Some(facts.queue);
                    steps.push((Step::SlowReads(shard), World { slow: next, ..world }));
                }
                Some(Queue { end, .. }) if slow.step.is_none() => {
                    let dequeued = self.apply(world, shard, ShardEntry::Dequeue { end });
                    steps.push((Step::SlowDequeues(shard), World { slow: next, ..dequeued }));
                }
                None | Some(_) => {}
            }
        }
        if let Some(sequenced) = self.sequence(world, slow) {
            let queues = slow.queues.map(|queue| Some(Queue { version: None, ..queue? }));
            let slow = Round { step: None, queues };
            steps.push((Step::SlowSequences, World { slow, ..sequenced }));
        }
    }
}

#[test]
fn the_log_gets_the_last_list_of_a_moving_user_and_never_goes_back() {
    let lists = &Lists::new();
    let inspect_shard = |replicas: &Replicas| lists.inspect_shard(replicas);
    let inspect_log = |replicas: &Replicas| lists.inspect_log(replicas);
    let mut shards = States::new(&inspect_shard);
    let mut logs = States::new(&inspect_log);
    let empty = World {
        shards: [Replicas::default(), Replicas::of_new_target(HashRange::ALL)]
            .map(|replicas| shards.add(replicas)),
        log: logs.add(Replicas::default()),
        version: 0,
        slow: Round::default(),
    };
    let mut model = Model { lists, shards, logs };
    let registered = model.apply(empty, SOURCE, ShardEntry::Change(0));
    let [_, first] = model.round(registered);
    let worlds = explore(first, |world| model.next(*world));
    let has_two_lists = |world: &World| matches!(world.slow.queues.map(|queue| queue?.version), [Some(old), Some(new)] if old < new);
    assert!(worlds.iter().any(has_two_lists), "a leader must meet bob in both queues");
}
