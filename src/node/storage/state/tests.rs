//! The same tests for every engine.

use std::collections::BTreeMap;
use std::path::Path;

#[cfg(feature = "sled")]
use parking_lot::Mutex;
use parking_lot::MutexGuard;
use proptest::prelude::*;
use tempfile::TempDir;

use super::*;

/// Two sled databases in one process can deadlock, so these tests run one at a time.
#[cfg(feature = "sled")]
static SLED: Mutex<()> = Mutex::new(());

/// A state that can be closed and opened again.
struct TestState {
    kind: EngineKind,
    engine: Option<StateEngine>,
    dir: TempDir,
    _lock: Option<MutexGuard<'static, ()>>,
}

impl TestState {
    fn new(kind: EngineKind) -> Self {
        let lock = match kind {
            EngineKind::Fjall => None,
            #[cfg(feature = "sled")]
            EngineKind::Sled => Some(SLED.lock()),
        };
        let dir = tempfile::tempdir().unwrap();
        let engine = Some(open(dir.path(), kind).unwrap());
        Self { kind, engine, dir, _lock: lock }
    }

    fn engine(&self) -> &StateEngine {
        self.engine.as_ref().unwrap()
    }

    fn shard(&self, id: u16) -> ShardStore {
        self.engine().shard(ShardId(id)).unwrap()
    }

    fn reopen(&mut self) {
        self.engine = None;
        self.engine = Some(open(self.dir.path(), self.kind).unwrap());
    }

    fn keyspaces(&self) -> usize {
        self.engine().engine.keyspaces().unwrap().len()
    }
}

fn open(dir: &Path, kind: EngineKind) -> Result<StateEngine, EngineError> {
    StateEngine::open(dir, kind, 1 << 20)
}

fn put(key: &str, value: &str) -> Change {
    (key.into(), Some(value.into()))
}

fn record(key: &str, value: &str) -> Record {
    (key.into(), value.into())
}

fn all(store: &ShardStore) -> Vec<Record> {
    store.view().unwrap().range(&[], None, usize::MAX).unwrap()
}

fn a_range_keeps_its_bounds_and_its_limit(kind: EngineKind) {
    let test = TestState::new(kind);
    let store = test.shard(0);
    let keys = ["a", "ab", "b", "c"];
    store.commit(&keys.map(|key| put(key, "")), b"").unwrap();
    let view = store.view().unwrap();
    let range = |from: &str, to: Option<&str>, limit| {
        let records = view.range(from.as_bytes(), to.map(str::as_bytes), limit).unwrap();
        records.into_iter().map(|(key, _)| String::from_utf8(key).unwrap()).collect::<Vec<_>>()
    };
    assert_eq!(range("ab", Some("c"), 9), ["ab", "b"]);
    assert_eq!(range("ab", None, 2), ["ab", "b"]);
    assert_eq!(range("", Some(""), 9), [""; 0]);
    assert_eq!(range("c", Some("a"), 9), [""; 0]);
}

fn a_view_survives_the_installation_of_a_snapshot(kind: EngineKind) {
    let test = TestState::new(kind);
    let store = test.shard(0);
    store.commit(&[put("old", "1")], b"h1").unwrap();
    let view = store.view().unwrap();
    for header in [b"h2", b"h3"] {
        let mut staging = store.stage().unwrap();
        staging.put([record("new", "2")]).unwrap();
        staging.install(header).unwrap();
        store.delete_outdated().unwrap();
        assert_eq!(view.range(&[], None, 9).unwrap(), [record("old", "1")]);
        assert_eq!(view.header().unwrap().unwrap(), b"h1");
        assert_eq!(store.header().unwrap(), header);
        assert_eq!(all(&store), [record("new", "2")]);
    }
    drop(view);
    store.delete_outdated().unwrap();
    assert_eq!(test.keyspaces(), 1);
}

fn deleting_unused_records_spares_the_others_and_earlier_views(kind: EngineKind) {
    let mut test = TestState::new(kind);
    let keys = ["a", "b", "bb", "c", "d", "e"];
    let whole = keys.map(|key| record(key, ""));
    let rest = ["a", "c", "e"].map(|key| record(key, ""));
    let store = test.shard(1);
    let other = test.shard(2);
    // The records are in a later generation than the first, and some only in the memtable.
    let mut staging = store.stage().unwrap();
    staging.put(whole[..2].to_vec()).unwrap();
    staging.install(b"h1").unwrap();
    store.commit(&keys.map(|key| put(key, ""))[2..], b"h2").unwrap();
    other.commit(&keys.map(|key| put(key, "")), b"h").unwrap();
    assert!(store.delete_unused(&["d".into().."e".into()]).unwrap());

    let unused = ["b".into().."c".into(), "x".into().."y".into()];
    let before = all(&store);
    let view = store.view().unwrap();
    let is_deleted = store.delete_unused(&unused).unwrap();
    assert_eq!(view.range(&[], None, 9).unwrap(), before);
    assert_eq!(all(&store) == rest, is_deleted, "it must say whether it has deleted them");
    drop(view);
    assert!(store.delete_unused(&unused).unwrap());
    assert_eq!(all(&store), rest);
    drop((store, other));
    test.engine().checkpoint().unwrap();
    test.reopen();
    assert_eq!((all(&test.shard(1)), all(&test.shard(2))), (rest.into(), whole.into()));
}

fn an_unfinished_snapshot_leaves_nothing_behind(kind: EngineKind) {
    let mut test = TestState::new(kind);
    let store = test.shard(7);
    store.commit(&[put("old", "1")], b"h1").unwrap();
    let mut dropped = store.stage().unwrap();
    dropped.put([record("x", "2")]).unwrap();
    drop(dropped);
    assert!(store.has_outdated());
    store.delete_outdated().unwrap();
    assert_eq!(test.keyspaces(), 1);
    let mut interrupted = store.stage().unwrap();
    interrupted.put([record("y", "2")]).unwrap();
    test.engine().checkpoint().unwrap();
    drop((interrupted, store));
    test.reopen();
    assert_eq!(test.keyspaces(), 2, "still there before the shard is opened");
    let store = test.shard(7);
    assert_eq!(test.keyspaces(), 1);
    assert_eq!(all(&store), [record("old", "1")]);
}

fn a_checkpoint_is_in_a_copy_of_the_files(kind: EngineKind) {
    let mut test = TestState::new(kind);
    let store = test.shard(0);
    for n in 0..50u32 {
        store.commit(&[put(&n.to_string(), "value")], &n.to_be_bytes()).unwrap();
    }
    test.engine().checkpoint().unwrap();
    store.commit(&[put("late", "value")], b"late").unwrap();
    drop(store);
    // sled writes when it is closed. fjall does not, but until then a compaction may replace its
    // files.
    test.engine.take_if(|_| kind == EngineKind::Fjall);
    let copy = tempfile::tempdir().unwrap();
    copy_files(test.dir.path(), copy.path());
    test.engine = None;
    let copied = open(copy.path(), kind).unwrap();
    let store = copied.shard(ShardId(0)).unwrap();
    assert_eq!(all(&store).len(), 50);
    assert_eq!(store.header().unwrap(), 49u32.to_be_bytes());
}

fn the_snapshot_that_was_installed_last_is_current_after_a_restart(kind: EngineKind) {
    let mut test = TestState::new(kind);
    let slow = test.shard(0).stage().unwrap();
    test.shard(0).stage().unwrap().install(b"fast").unwrap();
    slow.install(b"slow").unwrap();
    test.reopen();
    assert_eq!(test.shard(0).header().unwrap(), b"slow");
    assert_eq!(test.keyspaces(), 1);
}

#[test]
fn an_unreadable_shard_spares_the_others_and_keeps_its_files_until_it_is_replaced() {
    let mut test = TestState::new(EngineKind::Fjall);
    for id in [0, 1] {
        test.shard(id).commit(&[put("a", "1")], b"header").unwrap();
    }
    test.engine().checkpoint().unwrap();
    test.reopen();
    let damaged = test.dir.path().join("fjall/keyspaces/0-1");
    std::fs::remove_file(damaged.join("current")).unwrap();
    assert_eq!(all(&test.shard(1)), [record("a", "1")]);

    let store = test.shard(0);
    assert!(matches!(store.unreadable(), Some(EngineError::Damaged(_))));
    store.delete_outdated().unwrap();
    assert!(damaged.exists());
    store.stage().unwrap().install(b"repaired").unwrap();
    store.delete_outdated().unwrap();
    assert!(store.unreadable().is_none() && !damaged.exists());
}

fn prop_every_history_equals_that_of_a_map(kind: EngineKind) {
    let config = ProptestConfig { cases: 24, ..ProptestConfig::default() };
    proptest!(config, |(steps in prop::collection::vec(step(), 1..60))| {
        let mut test = TestState::new(kind);
        let mut model = Model::default();
        SHARDS.for_each(|shard| model.checkpoint(shard));
        for step in steps {
            apply(&mut test, &mut model, step);
            for id in SHARDS {
                let store = test.shard(id);
                let expected = model.now.get(&id).cloned().unwrap_or_default();
                // Reads fill the cache, so the next ones would find outdated records in it.
                for key in KEYS {
                    let value = store.read().get(&[key]).unwrap();
                    prop_assert_eq!(value.as_ref(), expected.records.get(&vec![key]));
                }
                prop_assert_eq!(&store.header(), &expected.header);
            }
            for (view, then) in &model.views {
                prop_assert_eq!(&read(view), then);
            }
        }
    });
}

const SHARDS: std::ops::Range<u16> = 0..3;
const KEYS: std::ops::Range<u8> = 0..20;

#[derive(Clone, Debug)]
enum Step {
    Commit {
        shard: u16,
        changes: Vec<(u8, Option<u8>)>,
        header: u8,
    },
    Flush {
        shard: u16,
    },
    View {
        shard: u16,
    },
    CloseView,
    Install {
        shard: u16,
        keys: Vec<u8>,
        header: u8,
    },
    Discard {
        shard: u16,
        keys: Vec<u8>,
    },
    Reopen,
    /// The process is killed and starts again.
    Kill,
}

fn step() -> impl Strategy<Value = Step> {
    let keys = || prop::collection::vec(KEYS, 0..8);
    let changes = prop::collection::vec((KEYS, prop::option::of(any::<u8>())), 0..8);
    prop_oneof![
        8 => (SHARDS, changes, any::<u8>())
            .prop_map(|(shard, changes, header)| Step::Commit { shard, changes, header }),
        3 => SHARDS.prop_map(|shard| Step::Flush { shard }),
        2 => SHARDS.prop_map(|shard| Step::View { shard }),
        1 => Just(Step::CloseView),
        2 => (SHARDS, keys(), any::<u8>())
            .prop_map(|(shard, keys, header)| Step::Install { shard, keys, header }),
        1 => (SHARDS, keys()).prop_map(|(shard, keys)| Step::Discard { shard, keys }),
        1 => Just(Step::Reopen),
        1 => Just(Step::Kill),
    ]
}

#[derive(Clone, PartialEq, Debug, Default)]
struct State {
    records: BTreeMap<Vec<u8>, Vec<u8>>,
    header: Option<Vec<u8>>,
}

#[derive(Default)]
struct Model {
    now: BTreeMap<u16, State>,
    /// The states that a crash may leave: that of the last checkpoint, and those of later flushes.
    recoverable: BTreeMap<u16, Vec<State>>,
    /// Open views with their expected content.
    views: Vec<(ShardView, State)>,
}

impl Model {
    fn flush(&mut self, shard: u16) {
        if let Some(state) = self.now.get(&shard) {
            self.recoverable.entry(shard).or_default().push(state.clone());
        }
    }

    fn checkpoint(&mut self, shard: u16) {
        self.recoverable.insert(shard, vec![self.now.entry(shard).or_default().clone()]);
    }
}

fn apply(test: &mut TestState, model: &mut Model, step: Step) {
    match step {
        Step::Commit { shard, changes, header } => {
            let State { records, header: model_header } = model.now.entry(shard).or_default();
            // One change per key: a batch has no order among its changes.
            let changes: BTreeMap<u8, Option<u8>> = changes.into_iter().collect();
            for (key, value) in &changes {
                match value {
                    Some(value) => records.insert(vec![*key], vec![*value]),
                    None => records.remove(&vec![*key]),
                };
            }
            *model_header = Some(vec![header]);
            let change = |(key, value): (u8, Option<u8>)| (vec![key], value.map(|byte| vec![byte]));
            let changes: Vec<_> = changes.into_iter().map(change).collect();
            test.shard(shard).commit(&changes, &[header]).unwrap();
        }
        Step::Flush { shard } => {
            test.shard(shard).flush().unwrap();
            model.flush(shard);
        }
        Step::View { shard } => {
            let state = model.now.get(&shard).cloned().unwrap_or_default();
            model.views.push((test.shard(shard).view().unwrap(), state));
            model.flush(shard);
        }
        Step::CloseView => {
            model.views.pop();
        }
        Step::Install { shard, keys, header } => {
            let records: BTreeMap<_, _> =
                keys.into_iter().map(|key| (vec![key], vec![key])).collect();
            let mut staging = test.shard(shard).stage().unwrap();
            staging.put(records.clone()).unwrap();
            staging.install(&[header]).unwrap();
            test.shard(shard).delete_outdated().unwrap();
            model.now.insert(shard, State { records, header: Some(vec![header]) });
            model.checkpoint(shard);
        }
        Step::Discard { shard, keys } => {
            let mut staging = test.shard(shard).stage().unwrap();
            staging.put(keys.into_iter().map(|key| (vec![key], vec![key]))).unwrap();
        }
        Step::Reopen => {
            model.views.clear();
            test.engine().checkpoint().unwrap();
            test.reopen();
            SHARDS.for_each(|shard| model.checkpoint(shard));
        }
        Step::Kill => {
            model.views.clear();
            test.reopen();
            for shard in SHARDS {
                let recovered = read(&test.shard(shard).view().unwrap());
                assert!(model.recoverable[&shard].contains(&recovered), "{recovered:?}");
                model.now.insert(shard, recovered);
                model.checkpoint(shard);
            }
        }
    }
}

/// Reads all of `view`, a few records at a time.
fn read(view: &ShardView) -> State {
    let mut records = BTreeMap::new();
    let mut from = Vec::new();
    loop {
        let some = view.range(&from, None, 3).unwrap();
        let Some((last, _)) = some.last() else { break };
        from = [last.as_slice(), &[0]].concat();
        records.extend(some);
    }
    State { records, header: view.header().unwrap() }
}

#[test]
fn overwriting_a_record_does_not_fill_the_memtable() {
    let test = TestState::new(EngineKind::Fjall);
    let store = test.shard(0);
    for n in 0..100 {
        store.commit(&[(vec![1], Some(vec![n; 1 << 20]))], &[n]).unwrap();
        assert!(!store.is_flush_due());
    }
}

#[test]
fn a_reader_of_the_cache_does_not_mistake_a_record_on_disk_for_a_missing_one() {
    let test = TestState::new(EngineKind::Fjall);
    let store = test.shard(0);
    for n in [1, 2] {
        store.flush().unwrap();
        store.commit(&[(vec![n], Some(vec![n]))], &[n]).unwrap();
    }
    let cached = |n| store.read_cached().unwrap().get(&[n]);
    assert_eq!(cached(2).unwrap(), Some(vec![2]), "it is in the memtable");
    assert_eq!(store.read_once().get(&[1]).unwrap(), Some(vec![1]));
    assert!(matches!(cached(1), Err(EngineError::NotCached)));
    store.read().get(&[1]).unwrap();
    assert_eq!(cached(1).unwrap(), Some(vec![1]));
}

fn a_writer_waits_for_a_flush_when_the_memtable_is_full(kind: EngineKind) {
    let test = TestState::new(kind);
    let store = test.shard(0);
    // With four open shards, a memtable is full at 16 MiB.
    let _others = [1, 2, 3].map(|id| test.shard(id));
    let value = vec![7; 300 << 10];
    let mut was_due = false;
    for n in 0..100u8 {
        store.commit(&[(vec![n], Some(value.clone()))], &[n]).unwrap();
        was_due |= store.is_flush_due();
    }
    assert!(was_due);
    // Without an explicit flush most of it is in the engine.
    assert!(matches!(store.read_cached().unwrap().get(&[50]), Err(EngineError::NotCached)));
    store.flush().unwrap();
    assert!(!store.is_flush_due());
    for n in 0..100u8 {
        assert_eq!(store.read().get(&[n]).unwrap().as_ref(), Some(&value));
    }
}

fn copy_files(from: &Path, to: &Path) {
    for entry in std::fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        let target = to.join(entry.file_name());
        if entry.file_type().unwrap().is_dir() {
            std::fs::create_dir(&target).unwrap();
            copy_files(&entry.path(), &target);
        } else {
            std::fs::copy(entry.path(), target).unwrap();
        }
    }
}

macro_rules! for_every_engine {
    ($($test:ident),* $(,)?) => {
        mod over_fjall {
            $(#[test] fn $test() { super::$test(super::EngineKind::Fjall); })*
        }

        #[cfg(feature = "sled")]
        mod over_sled {
            $(#[test] fn $test() { super::$test(super::EngineKind::Sled); })*
        }
    };
}

for_every_engine! {
    a_range_keeps_its_bounds_and_its_limit,
    a_view_survives_the_installation_of_a_snapshot,
    deleting_unused_records_spares_the_others_and_earlier_views,
    an_unfinished_snapshot_leaves_nothing_behind,
    a_checkpoint_is_in_a_copy_of_the_files,
    the_snapshot_that_was_installed_last_is_current_after_a_restart,
    prop_every_history_equals_that_of_a_map,
    a_writer_waits_for_a_flush_when_the_memtable_is_full,
}

#[cfg(feature = "sled")]
#[test]
fn the_state_of_another_engine_is_refused() {
    let test = TestState::new(EngineKind::Fjall);
    let refused = open(test.dir.path(), EngineKind::Sled).err().unwrap();
    assert!(matches!(refused, EngineError::EngineMismatch { found: "fjall", .. }), "{refused}");
}
