//! A split, while keys are fetched and retries expire.
//!
//! The leaders that move the users are not modelled. Instead, whatever a leader could ever have
//! sent may arrive at any later time, in any order and any number of times: a `Release` with any
//! bound that the target has had, and any part of an export from any earlier state of the source.
//! That covers any number of leaders at once, stale views, and a crash between any two steps. Every
//! request goes to both shards, which covers any mistake in routing.

use oncekey_types::{DeviceId, HashRange, PreKeyKind, UnixSeconds, UserHash, UserId};

use super::{super::shard::*, *};
use crate::{
    Kind, Ownership,
    command::{Fetch, Ingest, PublishKeys, Release},
    outcome::Refusal,
    query::{self, Listing, Query, QueryResult},
    record::scan::user_in,
    split::PART_BYTES,
};

/// Each key of this kind has a record of its own, which expires with the retry of its fetch.
const KIND: PreKeyKind = PreKeyKind::MlKem1024;
const KEYS: u32 = 3;

struct Setup {
    /// In the order of their hashes. All but the last one move.
    users: Vec<UserId>,
    /// The user of each fetch, in the order of their first attempts.
    fetches: &'static [usize],
    part_bytes: usize,
}

#[derive(Clone, PartialEq, Eq, Hash)]
struct World {
    shards: [Id; 2],
    /// The states of the source in which users were released. The position of each serves as its
    /// log index.
    views: Vec<Id>,
    /// For each fetch that was answered, when its retries expire.
    answered: Vec<TimestampMs>,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
enum Entry {
    Fetch(usize),
    Retry(usize),
    /// Time passes until the oldest idempotency record expires.
    Expire,
    Release {
        adopted: u64,
        to: u64,
    },
    Ingest {
        view: Id,
        index: usize,
        part: usize,
    },
}

struct Facts {
    ownership: Ownership,
    time: TimestampMs,
    next_expiry: Option<TimestampMs>,
    /// The number of keys of each user; none if the shard refuses queries about the user.
    keys: Vec<Option<u32>>,
    export: Vec<Ingest>,
}

impl Setup {
    fn new(moving: usize, fetches: &'static [usize], part_bytes: usize) -> Self {
        Self { users: users_by_hash(moving + 1), fetches, part_bytes }
    }

    /// Where a round can begin or end: at the lowest hash, and exactly at a user.
    fn bounds(&self) -> Vec<u64> {
        let hashes = self.users[1..].iter().map(|user| UserHash::of(user).0.into());
        [0].into_iter().chain(hashes).collect()
    }

    fn source(&self) -> Replicas {
        let mut shard = Shard::new();
        for user in self.users.iter().cloned() {
            shard.publish(PublishKeys { user, ..publish(1, vec![pool(KIND, 1..=KEYS)]) });
        }
        Replicas::of(shard.state)
    }

    fn fetch(&self, number: usize) -> Command {
        let Command::Fetch(sample) = fetch("alice", &number.to_string()) else { unreachable!() };
        let user = self.users[self.fetches[number]].clone();
        Command::Fetch(Fetch { user, kinds: vec![KIND], ..sample })
    }

    /// How many keys of `user` the first so many `fetches` take.
    fn taken(&self, user: usize, fetches: usize) -> u32 {
        self.fetches[..fetches].iter().filter(|of| **of == user).count() as u32
    }

    fn inspect(&self, replicas: &Replicas) -> Facts {
        self.check_backups(replicas);
        let keys = self.users.iter().cloned().map(|user| {
            let now = UnixSeconds(0);
            let query =
                Query::Summary { user, device: DeviceId(1).into(), now, list: Listing::NOTHING };
            match replicas.answer(&query) {
                QueryResult::Summary(Some(summary)) => {
                    summary.pools.iter().find(|pool| pool.kind == KIND).map(|pool| pool.count)
                }
                QueryResult::NotOwner(_) => None,
                other => panic!("a user is lost: {other:?}"),
            }
        });
        let (time, next_expiry) = query::log_time(&replicas.leader).unwrap();
        let export = replicas.export(LogIndex(0), self.part_bytes);
        Facts { ownership: replicas.ownership(), time, next_expiry, keys: keys.collect(), export }
    }

    /// A backup asks the owner of a hash for the users from there to the end of its range, and
    /// continues at that end. If each such step has exactly the users of its hashes, a backup has
    /// every user once, whatever moves between two steps.
    fn check_backups(&self, replicas: &Replicas) {
        let owned = replicas.ownership().owned;
        for start in
            self.bounds().into_iter().filter(|bound| (owned.start..owned.end).contains(bound))
        {
            let hashes = HashRange { start, ..owned };
            let records = replicas.backup(hashes);
            for kind in [Kind::Account, Kind::Device] {
                let keys = records.iter().filter(|(key, _)| Kind::of(key) == Some(kind));
                let found = keys.filter_map(|(key, _)| user_in(key));
                let users = self.users.iter().filter(|user| hashes.contains(UserHash::of(user)));
                assert!(found.eq(users.cloned()), "the backup of {hashes:?} has other users");
            }
        }
    }
}

struct Model<'a> {
    setup: &'a Setup,
    bounds: Vec<u64>,
    states: States<'a, Entry, Facts>,
}

impl Model<'_> {
    fn apply(&mut self, world: &World, shard: usize, entry: Entry) -> (World, Rc<[Outcome]>) {
        let id = world.shards[shard];
        let setup = self.setup;
        let (next, outcomes) = self.states.apply(id, entry, |states| match entry {
            // Each fetch has a time of its own, so that they expire one by one.
            Entry::Fetch(number) => (TimestampMs(states[id].time.0 + 1), vec![setup.fetch(number)]),
            Entry::Retry(number) => (NO_TIME, vec![setup.fetch(number)]),
            Entry::Expire => (states[id].next_expiry.unwrap_or(NO_TIME), Vec::new()),
            Entry::Release { adopted, to } => {
                (NO_TIME, vec![Command::Release(Release { adopted, to })])
            }
            Entry::Ingest { view, index, part } => {
                let index = LogIndex(index as u64);
                let part = states[view].export[part].clone();
                (NO_TIME, vec![Command::Ingest(Ingest { index, ..part }.into())])
            }
        });
        let mut world = world.clone();
        world.shards[shard] = next;
        if shard == SOURCE && next != id && !self.states[next].export.is_empty() {
            world.views.push(next);
        }
        (world, outcomes)
    }

    fn next(&mut self, world: &World) -> Vec<((usize, Entry), World)> {
        self.check_owners(world);
        self.check_retries(world);
        self.check_progress(world);
        let adopted = self.states[world.shards[TARGET]].ownership.owned.end;
        let mut entries = vec![(SOURCE, Entry::Expire), (TARGET, Entry::Expire)];
        for &adopted in self.bounds.iter().filter(|bound| **bound <= adopted) {
            let ends = self.bounds.iter().filter(|to| **to >= adopted);
            entries.extend(ends.map(|&to| (SOURCE, Entry::Release { adopted, to })));
        }
        for (index, &view) in world.views.iter().enumerate() {
            let parts = 0..self.states[view].export.len();
            entries.extend(parts.map(|part| (TARGET, Entry::Ingest { view, index, part })));
        }
        let mut steps = self.first_attempts(world);
        for (shard, entry) in entries {
            let (next, _) = self.apply(world, shard, entry);
            steps.extend((next.shards != world.shards).then_some(((shard, entry), next)));
        }
        steps
    }

    /// Sends the next fetch to each shard.
    fn first_attempts(&mut self, world: &World) -> Vec<((usize, Entry), World)> {
        let number = world.answered.len();
        let shards = [SOURCE, TARGET].into_iter().filter(|_| number < self.setup.fetches.len());
        let mut steps = Vec::new();
        for shard in shards {
            let (mut next, outcomes) = self.apply(world, shard, Entry::Fetch(number));
            if self.check_answer(world, shard, number, &outcomes[0]) {
                assert_eq!(issued(&outcomes[0]), [self.key_of(number)], "a key is lost or reused");
                let time = self.states[next.shards[shard]].time;
                next.answered.push(TimestampMs(time.0 + Shard::new().policy.retry_window_ms));
                steps.push(((shard, Entry::Fetch(number)), next));
            }
        }
        steps
    }

    fn key_of(&self, number: usize) -> u32 {
        self.setup.taken(self.setup.fetches[number], number + 1)
    }

    /// Checks that `shard` has answered a fetch if it owns the user, and refused it if not. Returns
    /// which it was.
    fn check_answer(&self, world: &World, shard: usize, number: usize, outcome: &Outcome) -> bool {
        let is_owner = self.states[world.shards[shard]].keys[self.setup.fetches[number]].is_some();
        match outcome {
            Outcome::Fetched(_) if is_owner => true,
            Outcome::Refused(Refusal::NotOwner { .. }) if !is_owner => false,
            _ => panic!("shard {shard}, owner: {is_owner}, answers fetch {number}: {outcome:?}"),
        }
    }

    fn check_owners(&self, world: &World) {
        let [source, target] = world.shards.map(|id| &self.states[id]);
        let Ownership { owned, kept_from } = source.ownership;
        let adopted = target.ownership.owned.end;
        assert!(kept_from <= adopted, "the source forgets users before the target owns them");
        assert!(adopted <= owned.start, "both shards own a hash");
        for (user, &start) in self.bounds.iter().enumerate() {
            let left = Some(KEYS - self.setup.taken(user, world.answered.len()));
            let expected =
                [start >= owned.start, start < adopted].map(|owns| left.filter(|_| owns));
            assert_eq!([source.keys[user], target.keys[user]], expected, "the keys of user {user}");
        }
    }

    fn check_retries(&mut self, world: &World) {
        let now = world.shards.map(|id| self.states[id].time).into_iter().max();
        for (number, &expires) in world.answered.iter().enumerate() {
            for shard in [SOURCE, TARGET] {
                let (_, outcomes) = self.apply(world, shard, Entry::Retry(number));
                self.check_answer(world, shard, number, &outcomes[0]);
                let Outcome::Fetched(fetched) = &outcomes[0] else { continue };
                if fetched.repeated || now < Some(expires) {
                    assert_eq!(issued(&outcomes[0]), [self.key_of(number)], "retry {number}");
                }
            }
        }
    }

    /// A leader that nobody disturbs completes a round, or the split. The state after that is
    /// checked too, so the split can finish from every state.
    fn check_progress(&mut self, world: &World) {
        let adopted = self.states[world.shards[TARGET]].ownership.owned.end;
        let to = self.bounds.iter().copied().find(|to| *to > adopted).unwrap_or(adopted);
        let (mut world, _) = self.apply(world, SOURCE, Entry::Release { adopted, to });
        let view = world.shards[SOURCE];
        assert_eq!(self.states[view].ownership.kept_from, adopted);
        for part in 0..self.states[view].export.len() {
            let index = world.views.len() - 1;
            world = self.apply(&world, TARGET, Entry::Ingest { view, index, part }).0;
        }
        assert!(self.states[world.shards[TARGET]].ownership.owned.end >= to, "the split is stuck");
    }
}

/// Returns the number of parts of the longest export.
fn check(setup: &Setup) -> Option<usize> {
    let inspect = |replicas: &Replicas| setup.inspect(replicas);
    let mut states = States::new(&inspect);
    let shards = [setup.source(), Replicas::of_new_target(HashRange::ALL)]
        .map(|replicas| states.add(replicas));
    let mut model = Model { setup, bounds: setup.bounds(), states };
    let first = World { shards, views: Vec::new(), answered: Vec::new() };
    let worlds = explore(first, |world| model.next(world));
    let views = worlds.iter().flat_map(|world| &world.views);
    views.map(|view| model.states[*view].export.len()).max()
}

#[test]
fn a_user_keeps_its_keys_and_retries_however_the_parts_of_exports_arrive() {
    assert!(check(&Setup::new(1, &[0, 0, 0], 1)) > Some(8));
}

#[test]
#[ignore = "slow"]
fn users_keep_their_keys_and_retries_however_the_rounds_of_a_split_overlap() {
    assert!(check(&Setup::new(2, &[1, 0, 1], 500)) > Some(2));
    assert_eq!(check(&Setup::new(2, &[1, 0], PART_BYTES)), Some(1));
}
