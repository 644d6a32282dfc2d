use std::collections::BTreeMap;
use std::sync::atomic::AtomicUsize;

use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::Index;
use tracing::span;

use super::garbage::Collection;
use super::store::{SEPARATED_MIN_BYTES, Store};
use super::*;
use crate::disk::DiskSpace;
use crate::state::Record;
use crate::state::engine::Reader;

const ID: KeyspaceId = KeyspaceId { shard: oncekey_types::ShardId(0), generation: 1 };

fn open(dir: &Path) -> Result<Arc<Tree>, EngineError> {
    let engine = Fjall::open(dir, 1 << 20)?;
    Tree::open(&engine.dir.join(ID.to_string()), engine.resources).map(Arc::new)
}

fn write_table(keyspace: &dyn Keyspace, keys: impl IntoIterator<Item = u8>, value: &[u8]) {
    keyspace.apply(&mut keys.into_iter().map(|key| (vec![key], Some(value)))).unwrap();
    keyspace.checkpoint().unwrap();
}

fn keys(reader: &dyn Reader) -> Vec<u8> {
    reader.range(&[], &[u8::MAX], 99).unwrap().into_iter().map(|(key, _)| key[0]).collect()
}

fn files_below(dir: &Path) -> Vec<PathBuf> {
    let below = |path: PathBuf| if path.is_dir() { files_below(&path) } else { vec![path] };
    let mut files: Vec<_> = list(dir).unwrap().into_iter().flat_map(below).collect();
    files.sort();
    files
}

/// The size of all files in units of [`large_value`].
fn values_on_disk(dir: &Path) -> u64 {
    let files = files_below(dir);
    files.iter().filter_map(|file| Some(file.metadata().ok()?.len())).sum::<u64>() / 100_000
}

fn large_value() -> Vec<u8> {
    (0..100_000).map(|_| rand::random()).collect()
}

#[test]
fn deleting_a_range_frees_the_disk_without_further_writes_but_not_under_a_snapshot() {
    let dir = tempfile::tempdir().unwrap();
    let tree = open(dir.path()).unwrap();
    for keys in [[1, 2], [3, 4], [5, 6]] {
        write_table(&*tree, keys, &large_value());
    }
    tree.finish_maintenance().unwrap();
    let snapshot = tree.snapshot().unwrap();
    tree.delete_range(&[1], &[4]).unwrap();
    tree.compact().unwrap();
    tree.finish_maintenance().unwrap();
    assert_eq!(keys(&*tree), [4, 5, 6]);
    assert_eq!(keys(&*snapshot), [1, 2, 3, 4, 5, 6]);
    let pause = tree.pause_maintenance();
    drop(snapshot);
    assert!(values_on_disk(dir.path()) > 3, "the thread that drops it must not wait for the disk");
    drop(pause);
    tree.finish_maintenance().unwrap();
    assert_eq!(values_on_disk(dir.path()), 3);
}

/// A scrub holds a snapshot for a long time.
#[test]
fn a_snapshot_does_not_keep_the_files_that_are_written_after_it() {
    let dir = tempfile::tempdir().unwrap();
    let tree = open(dir.path()).unwrap();
    let first = large_value();
    write_table(&*tree, [1], &first);
    let snapshot = tree.snapshot().unwrap();
    for _ in 0..40 {
        write_table(&*tree, [1], &large_value());
        tree.finish_maintenance().unwrap();
    }
    assert_eq!(snapshot.get(&[1]).unwrap(), Some(first));
    assert!(values_on_disk(dir.path()) <= 4, "{}", values_on_disk(dir.path()));
}

#[test]
fn compactions_and_collections_do_not_copy_large_values_that_stay() {
    let dir = tempfile::tempdir().unwrap();
    let tree = open(dir.path()).unwrap();
    let value = large_value();
    for key in 0..30 {
        write_table(&*tree, [key], &value);
    }
    let values = dir.path().join("keyspaces/0-1/values");
    let written = files_below(&values);
    tree.compact().unwrap();
    tree.finish_maintenance().unwrap();
    assert_eq!(files_below(&values), written);
    assert_eq!(values_on_disk(&values), 30);
    assert_eq!(values_on_disk(dir.path()), 30, "the tables have none of them");
}

#[test]
fn a_value_file_that_is_missing_or_truncated_is_noticed_when_the_tree_is_opened() {
    let dir = tempfile::tempdir().unwrap();
    write_table(&*open(dir.path()).unwrap(), [1, 2], &large_value());
    let path = dir.path().join("keyspaces/0-1/values/0");
    let bytes = fs::read(&path).unwrap();
    fs::write(&path, &bytes[..bytes.len() - 1]).unwrap();
    assert!(matches!(open(dir.path()), Err(EngineError::Damaged(_))));
    fs::remove_file(&path).unwrap();
    assert!(matches!(open(dir.path()), Err(EngineError::Damaged(_))));
}

#[test]
fn a_flipped_bit_in_a_table_of_contents_is_damage_but_an_unfinished_table_is_not() {
    let dir = tempfile::tempdir().unwrap();
    write_table(&*open(dir.path()).unwrap(), [1, 2], b"value");
    let tables = dir.path().join("keyspaces/0-1/tables");
    let [table] = files_below(&tables).try_into().unwrap();
    let intact = fs::read(&table).unwrap();
    let contents = intact.windows(4).rposition(|window| window == b"TOC!").unwrap();
    for bit in 0..64 {
        let mut flipped = intact.clone();
        flipped[contents + bit / 8] ^= 1 << (bit % 8);
        fs::write(&table, flipped).unwrap();
        assert!(matches!(open(dir.path()), Err(EngineError::Damaged(_))), "bit {bit}");
    }

    fs::write(&table, &intact).unwrap();
    for length in [0, 1, contents + 6, intact.len() - 1] {
        fs::write(tables.join("99"), &intact[..length]).unwrap();
        assert_eq!(keys(&*open(dir.path()).unwrap()), [1, 2], "{length} bytes");
    }
}

#[test]
fn a_range_can_be_deleted_when_that_brings_back_a_key_whose_value_is_collected() {
    let dir = tempfile::tempdir().unwrap();
    let tree = open(dir.path()).unwrap();
    write_table(&*tree, [2], &large_value());
    // This table has only keys of the range, so it is dropped, and the older one is not.
    write_table(&*tree, [2], b"small");
    drop(tree);
    let tree = open(dir.path()).unwrap();
    tree.finish_maintenance().unwrap();
    assert_eq!(values_on_disk(dir.path()), 0);
    tree.delete_range(&[1], &[3]).unwrap();
    assert!(keys(&*tree).is_empty());
}

/// A store without background work.
pub(super) fn open_store(dir: &Path) -> Result<Store, EngineError> {
    let sequence = lsm_tree::SequenceNumberCounter::default();
    let lsm = lsm_tree::Config::new(dir, sequence.clone(), Default::default()).open().unwrap();
    Store::open(lsm, sequence, Arc::new(OpenFiles::new(16)))
}

/// Counts what is logged as a warning.
#[derive(Default)]
struct Warnings(AtomicUsize);

impl tracing::Subscriber for Warnings {
    fn enabled(&self, metadata: &tracing::Metadata<'_>) -> bool {
        *metadata.level() == tracing::Level::WARN
    }

    fn event(&self, _: &tracing::Event<'_>) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }

    fn new_span(&self, _: &span::Attributes<'_>) -> span::Id {
        span::Id::from_u64(1)
    }

    fn record(&self, _: &span::Id, _: &span::Record<'_>) {}
    fn record_follows_from(&self, _: &span::Id, _: &span::Id) {}
    fn enter(&self, _: &span::Id) {}
    fn exit(&self, _: &span::Id) {}
}

#[test]
fn a_collection_leaves_room_for_other_collections_and_snapshots_and_warns_once_for_each_wait() {
    let warnings = Arc::new(Warnings::default());
    let _subscriber = tracing::subscriber::set_default(Arc::clone(&warnings));
    let warnings = || warnings.0.load(Ordering::Relaxed);
    let reservations = Reservations::default();
    let value = large_value();

    let dir = tempfile::tempdir().unwrap();
    let store = open_store(dir.path()).unwrap();
    store.apply((0..40).map(|key| (vec![key], Some(&value[..])))).unwrap();
    let snapshot = store.snapshot();
    store.apply((0..20).map(|key| (vec![2 * key], None))).unwrap();
    let collect = |mut collection: Option<Collection>, free_mib: u64| {
        let space = DiskSpace { total: 100 << 20, free: free_mib << 20 };
        while let Some(next) =
            collection.take_if(|next| next.has_room(dir.path(), space, &reservations))
        {
            collection = next.step(&store, &reservations).unwrap();
        }
        collection
    };
    let collection = collect(Collection::begin(&store), 1);
    assert_eq!(values_on_disk(dir.path()), 40, "there is no room for one file");
    assert_eq!(warnings(), 1);

    let other_dir = tempfile::tempdir().unwrap();
    let other_store = open_store(other_dir.path()).unwrap();
    other_store
        .apply([(vec![0], Some(&value[..])), (vec![1], Some(&value[..]))].into_iter())
        .unwrap();
    other_store.apply([(vec![0], None)].into_iter()).unwrap();
    let mut other = Collection::begin(&other_store).unwrap();
    while other_store.values.files().iter().count() == 1 {
        other = other.step(&other_store, &reservations).unwrap().unwrap();
    }
    let collection = collect(collection, 2);
    assert_eq!(values_on_disk(dir.path()), 40, "the other tree needs the room");
    assert_eq!(warnings(), 1, "it is still the same wait");
    drop(other);

    let collection = collect(collection, 2);
    assert!((41..=46).contains(&values_on_disk(dir.path())), "it has copied one file");
    let collection = collect(collection, 20);
    assert!(values_on_disk(dir.path()) <= 46, "the snapshot keeps what it deletes");
    assert_eq!(warnings(), 2);
    drop(snapshot);
    assert!(collect(collection, 20).is_none());
    assert_eq!(values_on_disk(dir.path()), 20);
}

#[derive(Clone, Debug)]
enum Step {
    /// Gives keys values of these lengths, or removes them.
    Apply(BTreeMap<u8, Option<usize>>),
    Checkpoint,
    Compact,
    Snapshot,
    /// Opens the tree again without a checkpoint, wherever its collection is.
    Crash,
}

fn step() -> impl Strategy<Value = Step> {
    let length = prop_oneof![0..2 * SEPARATED_MIN_BYTES, 20_000..120_000usize];
    let changes = proptest::collection::btree_map(0..40u8, proptest::option::of(length), 1..20);
    prop_oneof![
        6 => changes.prop_map(Step::Apply),
        1 => Just(Step::Checkpoint),
        1 => Just(Step::Compact),
        1 => Just(Step::Snapshot),
        2 => Just(Step::Crash),
    ]
}

pub(super) fn all(reader: &dyn Reader) -> BTreeMap<Vec<u8>, Vec<u8>> {
    reader.range(&[], &[u8::MAX], 99).unwrap().into_iter().collect()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(12))]

    /// The compactor's thread collects garbage all the while.
    #[test]
    fn prop_collections_change_no_record_and_a_crash_keeps_a_state_since_the_checkpoint(
        steps in vec(step(), 1..40),
    ) {
        let dir = tempfile::tempdir().unwrap();
        let mut tree = open(dir.path()).unwrap();
        let mut model = BTreeMap::new();
        let mut since_checkpoint = vec![model.clone()];
        let mut snapshots = Vec::new();
        for (number, step) in (0u8..).zip(steps) {
            match step {
                Step::Apply(lengths) => {
                    let value = vec![number; 120_000];
                    let changes = lengths.iter().map(|(key, length)| (vec![*key], length.map(|length| &value[..length])));
                    tree.apply(&mut changes.clone()).unwrap();
                    for (key, value) in changes {
                        match value {
                            Some(value) => model.insert(key, value.to_vec()),
                            None => model.remove(&key),
                        };
                    }
                    since_checkpoint.push(model.clone());
                }
                Step::Checkpoint => {
                    tree.checkpoint().unwrap();
                    since_checkpoint = vec![model.clone()];
                }
                Step::Compact => tree.compact().unwrap(),
                Step::Snapshot => snapshots.push((tree.snapshot().unwrap(), model.clone())),
                Step::Crash => {
                    snapshots.clear();
                    drop(tree);
                    tree = open(dir.path()).unwrap();
                    model = all(&*tree);
                    prop_assert!(since_checkpoint.contains(&model), "step {number}");
                    since_checkpoint = vec![model.clone()];
                }
            }
            prop_assert!(all(&*tree) == model, "step {number}");
        }
        tree.compact().unwrap();
        tree.finish_maintenance().unwrap();
        prop_assert!(all(&*tree) == model);
        for (snapshot, expected) in snapshots {
            prop_assert!(all(&*snapshot) == expected);
        }
        tree.finish_maintenance().unwrap();
        let in_use: usize = model.values().map(Vec::len).sum();
        prop_assert!(values_on_disk(dir.path()) <= 2 * in_use as u64 / 100_000 + 1);
    }
}

/// Reads `expected` in every way, also after a compaction, until a read fails.
fn read_back(keyspace: &dyn Keyspace, expected: &[Record]) -> Result<(), EngineError> {
    for (key, value) in expected {
        if let Ok(found) = keyspace.get(key) {
            assert_eq!(found.as_ref(), Some(value));
        }
        if let Ok(found) = keyspace.range(key, &[u8::MAX], 1) {
            assert_eq!(found, [(key.clone(), value.clone())]);
        }
    }
    keyspace.compact()?;
    assert_eq!(keyspace.range(&[], &[u8::MAX], 99)?, expected);
    Ok(())
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(100))]

    #[test]
    #[ignore = "slow"]
    fn prop_a_flipped_bit_never_changes_what_is_read_and_a_scrub_finds_it(
        file: Index,
        offset: Index,
        bit in 0..8,
    ) {
        let dir = tempfile::tempdir().unwrap();
        let keyspace = open(dir.path()).unwrap();
        for step in 1..=3 {
            write_table(&*keyspace, (0..30).step_by(step.into()), &vec![step; 200 * usize::from(step)]);
        }
        let expected = keyspace.range(&[], &[u8::MAX], 99).unwrap();
        drop(keyspace);

        let files = files_below(dir.path());
        let path = file.get(&files);
        let mut bytes = fs::read(path).unwrap();
        *offset.get_mut(&mut bytes) ^= 1u8 << bit;
        fs::write(path, bytes).unwrap();

        let found = open(dir.path()).and_then(|keyspace| {
            let checks = Arc::clone(&keyspace).file_checks();
            let scrubbed = checks.into_iter().try_for_each(|check| check().map(drop));
            read_back(&*keyspace, &expected).and(scrubbed)
        });
        prop_assert!(matches!(found, Err(EngineError::Damaged(_))), "{path:?}: {found:?}");
    }
}
