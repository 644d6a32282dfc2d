//! Short histories, written call by call.

mod splits;

use oncekey_types::{
    DeviceId, InstallationId, LogIndex, NodeId, OneTimePreKeyId, PreKeyKind, ShardId,
    SignedPreKeyId, TimestampMs,
};

use super::{
    Invariant::{self, Idempotence, Linearizability, Replicas, Unique},
    *,
};
use crate::history::record::{
    At, Begin, Bundle, Call, CallNumber, Counts, Digest, Event, FORMAT, Invoke, Issue, Opk,
    Outcome, Place, Publish, Record, Replica, Return, Spk, Upload, VERSION,
};

/// When a call was sent and answered; 0 when it was not answered.
type Span = (u64, u64);

/// A history about device 1 unless said otherwise. Each call has the next log index.
#[derive(Clone)]
struct Story {
    records: Vec<Record>,
    next: CallNumber,
    shard: u16,
    /// Index of the last call.
    index: u64,
    user: &'static str,
    /// Of device 1 in the next answers.
    installation: u32,
    /// Of the next installations and answers.
    identity: u8,
    spk: u32,
    /// Of the last write.
    time: u64,
    /// Of the next uploads, fetches and reads.
    kind: PreKeyKind,
}

impl Story {
    /// Device 1 registers with the keys `ids`.
    fn new(ids: &[u32]) -> Self {
        let (format, source) = (FORMAT.to_owned(), "a test".to_owned());
        let records = vec![Record::Begin(Begin { format, version: VERSION, source, seed: None })];
        let mut story = Self {
            records,
            next: 0,
            shard: 0,
            index: 0,
            user: "bob",
            installation: 1,
            identity: 1,
            spk: 1,
            time: 0,
            kind: PreKeyKind::X25519,
        };
        story.register((0, 1), 1, ids);
        story
    }

    fn call(
        &mut self,
        span: Span,
        client: &str,
        call: Call,
        answer: impl FnOnce(Place) -> Outcome,
    ) {
        let (op, client) = (self.next, client.to_owned());
        self.next += 1;
        self.records.push(Record::Invoke(Invoke { op, at_ns: At(span.0), client, call }));
        if span.1 > 0 {
            let index = Some(LogIndex(self.index));
            let outcome = answer(Place { shard: Some(ShardId(self.shard)), index, leader: None });
            let ended = Return { op, at_ns: At(span.1), node: None, attempts: 1, outcome };
            self.records.push(Record::Return(ended));
        }
    }

    /// The next publish of `device`, with the keys `ids`.
    fn next_publish(&mut self, device: u32, ids: &[u32]) -> Publish {
        self.time += 1;
        Publish {
            user: self.user.parse().unwrap(),
            device: DeviceId(device),
            time: TimestampMs(self.time),
            identity: Digest([self.identity; 16]),
            spk: None,
            pools: vec![Upload { kind: self.kind, replace: false, opks: opks(ids) }],
        }
    }

    /// An attempt of `publish` has `added` so many keys, and the pool has `count` afterwards.
    fn publish(&mut self, span: Span, publish: &Publish, added: usize, count: usize) {
        self.index += 1;
        let (added, counts) = (added.try_into().unwrap(), self.counts(count));
        let answer = |at| Outcome::Published { at, added, counts };
        self.call(span, "device", Call::Publish(publish.clone()), answer);
    }

    fn counts(&self, count: usize) -> Counts {
        (count > 0).then(|| (self.kind, count.try_into().unwrap())).into_iter().collect()
    }

    fn register(&mut self, span: Span, device: u32, ids: &[u32]) {
        let publish = Publish { spk: Some(spk(self.spk)), ..self.next_publish(device, ids) };
        self.publish(span, &publish, ids.len(), ids.len());
    }

    /// Device 1 registers with another identity key.
    fn reinstall(&mut self, span: Span, ids: &[u32]) {
        self.installation += 1;
        self.identity += 1;
        self.register(span, 1, ids);
    }

    /// Uploads new keys; the pool has `count` afterwards.
    fn upload(&mut self, span: Span, ids: &[u32], count: usize) -> Publish {
        let publish = self.next_publish(1, ids);
        self.publish(span, &publish, ids.len(), count);
        publish
    }

    /// Replaces the signed prekey, while the pool is empty.
    fn rotate(&mut self, span: Span, device: u32, id: u32) {
        let publish = Publish { spk: Some(spk(id)), ..self.next_publish(device, &[]) };
        self.publish(span, &publish, 0, 0);
    }

    fn remove(&mut self, span: Span) {
        self.index += 1;
        self.time += 1;
        let (user, time) = (self.user.parse().unwrap(), TimestampMs(self.time));
        let call = Call::Remove { user, device: DeviceId(1), time };
        self.call(span, "device", call, |at| Outcome::Removed { at });
    }

    /// A fetch gets these keys of the devices 1, 2, …
    fn fetch(&mut self, request: &str, span: Span, keys: &[Option<u32>]) {
        self.index += 1;
        let bundles = self.bundles(keys);
        self.ask(request, span, |at| Outcome::Fetched { at, bundles });
    }

    fn fetch_without_quorum(&mut self, request: &str, span: Span, key: u32) {
        let bundles = self.bundles(&[Some(key)]);
        self.ask(request, span, |_| Outcome::Unavailable { bundles });
    }

    fn ask(&mut self, request: &str, span: Span, answer: impl FnOnce(Place) -> Outcome) {
        let (user, request) = (self.user.parse().unwrap(), request.parse().unwrap());
        let call = Call::Fetch {
            user,
            request,
            devices: None,
            kinds: vec![self.kind],
            require_opk: false,
        };
        self.call(span, "alice", call, answer);
    }

    fn bundles(&self, keys: &[Option<u32>]) -> Vec<Bundle> {
        let bundles = (0..).zip(keys).map(|(number, key)| Bundle {
            device: DeviceId(1 + number),
            installation: InstallationId(self.installation + number),
            identity: Digest([self.identity; 16]),
            spk: spk(self.spk),
            opk: key.map_or(Issue::Exhausted, |id| Issue::Issued(opks(&[id])[0])),
            kind: self.kind,
        });
        bundles.collect()
    }

    /// The bundles in the last answer.
    fn last_bundles(&mut self) -> &mut [Bundle] {
        match self.records.last_mut() {
            Some(Record::Return(Return { outcome: Outcome::Fetched { bundles, .. }, .. })) => {
                bundles
            }
            other => panic!("no answer to a fetch: {other:?}"),
        }
    }

    /// A read finds the keys `first` to `last` in the pool.
    fn read(&mut self, span: Span, (first, last): (u32, u32)) {
        let (user, device) = (self.user.parse().unwrap(), DeviceId(1));
        let identity = Digest([self.identity; 16]);
        let (spk, last_write) = (SignedPreKeyId(self.spk), TimestampMs(self.time));
        let counts = self.counts((last + 1 - first) as usize);
        let ids = [(self.kind, vec![(OneTimePreKeyId(first), OneTimePreKeyId(last))])].into();
        let answer = |at| Outcome::Counted { at, identity, spk, last_write, counts, ids };
        self.call(span, "device", Call::Count { user, device }, answer);
    }

    fn replica(&mut self, node: u64, applied: u64, state: &str) {
        let (node, shard, applied) = (NodeId(node), ShardId(0), LogIndex(applied));
        let replica = Replica { at_ns: At::START, node, shard, applied, state: state.to_owned() };
        self.records.push(Record::Replica(replica));
    }

    fn check(&self, invariant: Invariant) -> Finding {
        let report = check(&History::from_records(self.records.clone()).unwrap());
        report.findings.into_iter().find(|finding| finding.invariant == invariant).unwrap()
    }

    #[track_caller]
    fn holds(&self) {
        let report = check(&History::from_records(self.records.clone()).unwrap());
        assert_eq!(report.violated(), 0, "{report}");
    }

    /// Asserts that `invariant` is broken, in these words.
    #[track_caller]
    fn breaks(&self, invariant: Invariant, words: &str) {
        let finding = self.check(invariant);
        assert!(finding.violations.iter().any(|violation| violation.contains(words)), "{finding}");
    }
}

fn opks(ids: &[u32]) -> Vec<Opk> {
    let opk = |id: &u32| Opk(OneTimePreKeyId(*id), Digest::of(&[&id.to_be_bytes()]));
    ids.iter().map(opk).collect()
}

fn spk(id: u32) -> Spk {
    Spk(SignedPreKeyId(id), Digest::of(&[b"signed", &id.to_be_bytes()]))
}

#[test]
fn a_key_in_any_answer_counts_as_handed_out() {
    let mut story = Story::new(&[1, 2]);
    story.fetch("a", (2, 3), &[Some(1)]);
    story.fetch("a", (4, 5), &[Some(2)]);
    story.fetch_without_quorum("b", (6, 7), 2);
    story.breaks(Unique, "to fetch a by alice (call 1, 2) and to fetch b by alice (call 3)");
}

#[test]
fn a_retry_with_another_answer_is_found() {
    let mut story = Story::new(&[1]);
    story.fetch("a", (2, 3), &[Some(1)]);
    story.index -= 1;
    story.fetch("a", (4, 5), &[Some(1)]);
    let upload = story.upload((6, 7), &[2], 1);
    story.publish((8, 9), &upload, 0, 1);
    story.holds();
    assert_eq!(story.check(Idempotence).checked, 2);
    let mut pops_again = story;
    pops_again.fetch("a", (10, 11), &[Some(1)]);
    pops_again.breaks(Idempotence, "fetch a by alice (call 1, 2, 5)");
    pops_again.publish((12, 13), &upload, 1, 2);
    pops_again.breaks(Idempotence, "publish of device 1 by device (call 3, 4, 6)");
}

#[test]
fn a_lost_or_returned_key_is_found_by_the_next_look_at_its_pool() {
    let mut lost = Story::new(&[1, 2]);
    lost.read((2, 3), (2, 2));
    lost.breaks(Linearizability, "it found other ids in the pool");
    let mut lost = Story::new(&[1, 2]);
    lost.fetch("a", (2, 3), &[Some(1)]);
    lost.fetch("b", (4, 5), &[None]);
    lost.breaks(Linearizability, "it got Exhausted");
    let mut returned = Story::new(&[1]);
    returned.fetch("a", (2, 3), &[Some(1)]);
    returned.read((4, 5), (1, 1));
    returned.breaks(Linearizability, "it found other ids in the pool");
    let mut never_uploaded = Story::new(&[1]);
    never_uploaded.read((2, 3), (1, 2));
    never_uploaded.breaks(Linearizability, "it found other ids in the pool");
}

#[test]
fn keys_that_a_registration_has_discarded_are_not_missed() {
    let mut story = Story::new(&[1, 2]);
    story.reinstall((2, 3), &[3]);
    story.fetch("a", (4, 5), &[Some(3)]);
    story.fetch("b", (6, 7), &[None]);
    story.holds();
}

#[test]
fn a_retry_after_a_new_registration_gets_the_new_keys() {
    let mut story = Story::new(&[1, 2]);
    story.fetch("a", (2, 0), &[None]);
    story.read((3, 4), (2, 2));
    story.reinstall((5, 6), &[3]);
    let last = std::mem::replace(&mut story.index, 1);
    story.fetch("a", (7, 8), &[None]);
    story.last_bundles()[0].opk = Issue::Withheld;
    story.index = last;
    story.fetch("b", (9, 10), &[Some(3)]);
    story.holds();
    story.fetch("c", (11, 12), &[Some(3)]);
    story.breaks(Linearizability, "it got Issued");
}

#[test]
fn a_retry_lacks_a_device_only_if_that_was_removed_and_never_gets_a_second_key() {
    for first_answer in [3, 0] {
        let retry = |story: &mut Story, span, keys: &[Option<u32>]| {
            let last = std::mem::replace(&mut story.index, 1);
            story.fetch("a", span, keys);
            story.index = last;
        };
        let mut story = Story::new(&[1, 2]);
        story.fetch("a", (2, first_answer), &[Some(1)]);
        let mut not_removed = story.clone();
        retry(&mut not_removed, (6, 7), &[]);
        not_removed.breaks(if first_answer > 0 { Idempotence } else { Linearizability }, "fetch a");
        story.remove((4, 5));
        retry(&mut story, (6, 7), &[]);
        story.holds();
        if first_answer > 0 {
            retry(&mut story, (8, 9), &[Some(2)]);
            story.breaks(Idempotence, "a second key of device 1");
        }
    }
}

#[test]
fn replicas_are_compared_at_the_same_applied_index() {
    let mut story = Story::new(&[1]);
    story.replica(1, 5, "x");
    story.replica(2, 6, "y");
    assert!(!story.check(Replicas).is_complete());
    story.replica(3, 5, "x");
    story.holds();
    story.replica(2, 5, "y");
    story.breaks(Replicas, "node 1 and node 2 differ in shard 0 at applied index 5");
}

#[test]
fn an_answer_from_the_past_is_found() {
    // Beside a call that takes long, and about another user of the shard.
    let mut story = Story::new(&[1, 2, 3]);
    story.fetch("long", (2, 30), &[Some(1)]);
    story.user = "carol";
    story.register((3, 4), 1, &[1]);
    (story.user, story.index) = ("bob", story.index - 1);
    story.fetch("a", (5, 6), &[Some(2)]);
    story.breaks(Linearizability, "fetch a by alice (call 3) has log index 3, and publish");
}

#[test]
fn an_answer_that_the_pool_cannot_give_is_found() {
    let mistakes: [fn(&mut Bundle); 6] = [
        |bundle| bundle.installation = InstallationId(2),
        |bundle| bundle.identity = Digest([2; 16]),
        |bundle| bundle.spk = spk(0),
        |bundle| bundle.opk = Issue::Exhausted,
        |bundle| bundle.opk = Issue::Issued(opks(&[2])[0]),
        |bundle| bundle.opk = Issue::Issued(Opk(OneTimePreKeyId(1), Digest([2; 16]))),
    ];
    for mistake in mistakes {
        let mut story = Story::new(&[0, 1, 2]);
        story.fetch("first", (2, 3), &[Some(0)]);
        story.fetch("a", (4, 5), &[Some(1)]);
        story.holds();
        mistake(&mut story.last_bundles()[0]);
        story.breaks(Linearizability, "it got");
    }
    let mut story = Story::new(&[1]);
    story.upload((2, 3), &[2], 3);
    story.breaks(Linearizability, "the count is");
}

#[test]
fn a_stale_read_is_found() {
    let mut story = Story::new(&[1, 2]);
    story.fetch("a", (2, 3), &[Some(1)]);
    story.read((4, 5), (2, 2));
    story.holds();
    story.index -= 1;
    story.read((6, 7), (1, 2));
    story.breaks(Linearizability, "read of device 1 by device (call 3)");
}

#[test]
fn a_lookup_must_show_the_latest_installation() {
    let look_up = |story: &mut Story, span, identity| {
        let call = Call::Lookup { user: story.user.parse().unwrap() };
        let devices = [(DeviceId(1), Digest([identity; 16]))].into();
        story.call(span, "alice", call, |at| Outcome::LookedUp { at, devices });
    };
    let mut story = Story::new(&[1]);
    let former = story.identity;
    look_up(&mut story, (2, 3), former);
    story.holds();

    story.reinstall((4, 5), &[2]);
    look_up(&mut story, (6, 7), former);
    story.breaks(Linearizability, "the list of identity keys");
}

#[test]
fn operations_of_one_entry_come_in_any_order() {
    let mut story = Story::new(&[]);
    story.fetch("d", (2, 20), &[Some(2)]);
    for (request, key) in [("c", None), ("b", Some(1))] {
        story.index -= 1;
        story.fetch(request, (3, 20), &[key]);
    }
    story.index -= 1;
    story.upload((4, 20), &[1, 2], 2);
    story.holds();

    // Each upload counts the key that the fetch took.
    let mut story = Story::new(&[1]);
    story.fetch("a", (2, 20), &[Some(1)]);
    for (sent, ids, count) in [(3, [3], 3), (4, [2], 2)] {
        story.index -= 1;
        story.upload((sent, 20), &ids, count);
    }
    story.fetch("b", (21, 22), &[Some(2)]);
    story.holds();
    story.fetch("c", (23, 24), &[Some(4)]);
    story.breaks(Linearizability, "fetch c");
}

#[test]
fn an_order_is_searched_where_the_first_attempt_fails() {
    let story_of = |keys: [Option<u32>; 2]| {
        let mut story = Story::new(&[]);
        story.installation = 2;
        story.register((2, 3), 2, &[1]);
        story.installation = 1;
        story.fetch("a", (4, 5), &[None, Some(1)]);
        // In one entry: the upload, c, the rotation, b.
        story.fetch("c", (6, 20), &[keys[0], None]);
        story.index -= 1;
        story.rotate((7, 20), 2, 2);
        story.index -= 1;
        story.fetch("b", (8, 20), &[keys[1], None]);
        story.last_bundles()[1].spk = spk(2);
        story.index -= 1;
        story.upload((9, 20), &[2], 1);
        story
    };
    story_of([Some(2), None]).holds();
    story_of([Some(2), Some(2)]).breaks(Linearizability, "");
}

#[test]
fn a_retry_of_a_write_may_follow_an_attempt_whose_answer_was_lost() {
    let mut story = Story::new(&[]);
    story.index = 6;
    let upload = story.next_publish(1, &[1]);
    story.publish((2, 20), &upload, 0, 1);
    story.index = 2;
    story.fetch("a", (3, 4), &[Some(1)]);
    story.index = 4;
    story.fetch("b", (5, 6), &[None]);
    story.upload((7, 8), &[2], 1);
    story.holds();
    // Not if it was sent after the answer that it has to explain.
    let mut story = Story::new(&[]);
    story.fetch("a", (2, 20), &[Some(1)]);
    story.index -= 1;
    story.fetch("b", (3, 4), &[None]);
    story.publish((5, 6), &upload, 0, 0);
    story.breaks(Linearizability, "fetch a");
}

#[test]
fn a_registration_that_comes_twice_is_found() {
    let mut story = Story::new(&[1]);
    story.fetch("a", (2, 3), &[Some(1)]);
    story.reinstall((4, 5), &[2]);
    story.installation = 1;
    story.fetch("b", (6, 7), &[Some(2)]);
    story.breaks(Linearizability, "the number of the installation does not grow");
}

#[test]
fn a_late_publish_that_undoes_a_later_write_is_found() {
    let mut story = Story::new(&[]);
    let late = Publish { spk: Some(spk(2)), ..story.next_publish(1, &[1]) };

    let mut removed = story.clone();
    removed.remove((2, 3));
    removed.publish((4, 5), &late, 1, 1);
    removed.breaks(Linearizability, "it undoes a later removal");

    let mut reinstalled = story.clone();
    reinstalled.reinstall((2, 3), &[]);
    reinstalled.publish((4, 5), &late, 1, 1);
    reinstalled.breaks(Linearizability, "it undoes a later installation");

    let mut rotated = story.clone();
    rotated.rotate((2, 3), 1, 3);
    rotated.publish((4, 5), &late, 1, 1);
    rotated.spk = 3;
    rotated.fetch("a", (6, 7), &[Some(1)]);
    rotated.holds();
    rotated.last_bundles()[0].spk = spk(2);
    rotated.breaks(Linearizability, "the signed prekey is");

    let mut replacement = story.next_publish(1, &[2]);
    replacement.pools[0].replace = true;
    story.publish((2, 3), &replacement, 1, 1);
    story.publish((4, 5), &late, 0, 1);
    story.holds();
    story.publish((6, 7), &late, 1, 2);
    story.breaks(Linearizability, "the number of added keys is 0");
}

#[test]
fn with_a_short_retry_window_a_retry_may_get_another_key_but_none_twice() {
    let mut story = Story::new(&[1, 2]);
    let kind = SHORT_RETRY_WINDOW.to_owned();
    story.records.push(Record::Event(Event {
        at_ns: At(1),
        kind,
        node: None,
        note: String::new(),
    }));
    story.fetch("a", (2, 3), &[Some(1)]);
    story.fetch("a", (4, 5), &[Some(2)]);
    story.holds();
    story.fetch("b", (6, 7), &[Some(1)]);
    story.breaks(Unique, "key 1 of device 1");
}

#[test]
fn a_fetch_that_took_keys_at_different_times_is_found() {
    let mut story = Story::new(&[1]);
    story.installation = 2;
    story.register((2, 3), 2, &[1]);
    story.installation = 1;
    story.fetch("a", (4, 20), &[Some(1), None]);
    story.fetch("b", (5, 20), &[None, Some(1)]);
    story.breaks(Linearizability, "fetch a");
}

#[test]
fn an_account_with_an_undecided_operation_is_not_checked() {
    let mut story = Story::new(&[1]);
    assert!(story.check(Linearizability).is_complete());
    story.fetch("a", (2, 0), &[]);
    assert_eq!(story.check(Linearizability).checked, 0);
}

#[test]
fn each_kind_has_its_own_pool() {
    let story = |first| {
        let mut story = Story::new(&[1]);
        story.kind = PreKeyKind::MlKem1024;
        let upload = Call::Publish(story.next_publish(1, &[2]));
        let counts = [(PreKeyKind::X25519, 1), (story.kind, 1)].into();
        story.index += 1;
        story.call((2, 3), "device", upload, |at| Outcome::Published { at, added: 1, counts });
        story.fetch("a", (4, 5), &[Some(first)]);
        story.fetch("b", (6, 7), &[None]);
        story
    };
    story(2).holds();
    story(1).breaks(Linearizability, "the one-time prekey is");
}

#[test]
fn a_lost_key_is_found_in_an_account_with_many_devices() {
    let story = |last| {
        let mut story = Story::new(&[1, 2]);
        for device in 2..=5 {
            story.installation = device;
            story.register((u64::from(device), 9), device, &[1, 2]);
        }
        story.installation = 1;
        story.fetch("a", (10, 11), &[Some(1), Some(1), Some(1), Some(1), Some(last)]);
        story
    };
    story(1).holds();
    story(2).breaks(Linearizability, "the one-time prekey is");
}
