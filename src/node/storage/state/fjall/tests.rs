use std::collections::BTreeMap;

use lsm_tree::{AbstractTree as _, Config, SequenceNumberCounter};
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::Index;

use super::garbage::Collector;
use super::store::{Pointers, SEPARATED_MIN_BYTES, Store};
use super::*;
use crate::disk::DiskSpace;
use crate::state::engine::Reader;
use crate::state::{Record, TINY_KIND, key};

pub(super) const ID: KeyspaceId = KeyspaceId { shard: oncekey_types::ShardId(0), generation: 1 };

/// Small, so that a few records need several files, steps and scans.
const SIZES: Sizes =
    Sizes { value_file_min_bytes: 1 << 20, relocation_bytes: 64 << 10, scan_keys: 16 };

fn open(dir: &Path) -> Result<Arc<Tree>, EngineError> {
    let engine = Fjall::open(dir, 1 << 20)?;
    let resources = Resources { sizes: SIZES, ..engine.resources };
    Tree::open(&engine.dir.join(ID.to_string()), resources).map(Arc::new)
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
#[ignore = "slow"]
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
fn a_snapshot_shares_no_memtable_with_later_writes_and_sealed_ones_do_not_pile_up() {
    let dir = tempfile::tempdir().unwrap();
    let store = open_store_with(dir.path(), tables::config).unwrap();
    let mut snapshots = Vec::new();
    for key in 0..4 {
        snapshots.push(store.snapshot());
        assert_eq!(Arc::strong_count(&store.lsm.active_memtable()), 2, "the tree's, and this one");

        store.apply([(vec![key], Some(&[7][..]))].into_iter()).unwrap();
        assert_eq!(store.lsm.sealed_memtable_count(), 0);
    }
    for (written, snapshot) in (0..).zip(snapshots) {
        assert_eq!(keys(&*snapshot), Vec::from_iter(0..written));
    }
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

/// The state machine keeps such a record for ever, for each prekey that it has handed out.
#[test]
fn a_used_key_takes_at_most_16_bytes_even_before_it_is_compressed() {
    const ACCOUNTS: u64 = 40;
    const KEYS: u64 = 300;
    // The sequence number of a record has one byte here, and three in a tree that is years old.
    const BYTES_MAX: u64 = 16 - 2;

    let dir = tempfile::tempdir().unwrap();
    let tree = open(dir.path()).unwrap();
    let hash = |number: u64| xxhash_rust::xxh3::xxh3_128(&number.to_be_bytes()).to_be_bytes();
    let key = |number| [&[1, 7], &hash(number / KEYS)[..], &hash(number)[..6]].concat();
    tree.apply(&mut (0..ACCOUNTS * KEYS).map(|number| (key(number), Some(&[][..])))).unwrap();
    tree.checkpoint().unwrap();

    let bytes = tree.live_bytes();
    assert!((1..=BYTES_MAX * ACCOUNTS * KEYS).contains(&bytes), "{bytes}");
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
    open_store_with(dir, tables::config)
}

pub(super) fn open_store_with(
    dir: &Path,
    config: fn(&Path, SequenceNumberCounter) -> Config,
) -> Result<Store, EngineError> {
    let sequence = SequenceNumberCounter::default();
    let lsm = config(dir, sequence.clone()).open().unwrap();
    Store::open(lsm, sequence, Arc::new(OpenFiles::new(16)), SIZES)
}

/// A store with 44 large values, 11 in each file, of which those of the `deleted` keys are garbage.
fn store_without(dir: &Path, deleted: impl IntoIterator<Item = u8>) -> Store {
    let store = open_store(dir).unwrap();
    let value = vec![7; 100_000];
    store.apply((0..44).map(|key| (vec![key], Some(&value[..])))).unwrap();
    store.apply(deleted.into_iter().map(|key| (vec![key], None))).unwrap();
    store.flush().unwrap();
    store
}

/// Collects on a disk of which so many `percent` are used. Returns the most [`values_on_disk`].
fn collect(store: &Store, percent: u64, pinned: Option<u32>) -> Result<u64, EngineError> {
    let mut collector = Collector::default();
    collector.note_changes(u64::MAX);
    let mut peak = 0;
    while collector.step(store, DiskSpace::new(100 << 24, percent << 24), pinned)? {
        peak = peak.max(values_on_disk(store.dir()));
    }
    Ok(peak)
}

#[test]
fn a_scan_for_pointers_skips_the_tiny_records() {
    let dir = tempfile::tempdir().unwrap();
    let store = open_store(dir.path()).unwrap();
    let value = [0; SEPARATED_MIN_BYTES];
    for (kind, keys) in [(TINY_KIND - 1, 2), (TINY_KIND, 200), (TINY_KIND + 1, 3)] {
        store.apply((0..keys).map(|n| (key::record(&[kind, n]), Some(&value[..])))).unwrap();
    }

    let mut pointers = Pointers::default();
    let batches = std::iter::from_fn(|| pointers.next_batch(&store).unwrap());
    assert_eq!(Vec::from_iter(batches.map(|batch| batch.len())), [2, 3]);
}

#[test]
fn the_fuller_the_disk_is_the_less_garbage_stays() {
    let dir = tempfile::tempdir().unwrap();
    let store = store_without(dir.path(), [0, 11, 12, 22, 23, 24, 25, 26]);
    for (percent, values) in [(70, 39), (76, 37), (81, 36)] {
        collect(&store, percent, None).unwrap();
        assert_eq!(values_on_disk(dir.path()), values, "at {percent}%");
    }
}

#[test]
fn the_garbage_of_a_split_is_collected_with_room_for_half_a_file() {
    let dir = tempfile::tempdir().unwrap();
    let store = store_without(dir.path(), (0..44).step_by(2));
    assert!(collect(&store, 98, None).unwrap() <= 44 + 6);
    assert_eq!(values_on_disk(dir.path()), 22);
}

#[test]
fn a_collection_of_several_files_takes_one_flush_unless_space_is_short() {
    for (percent, flushes) in [(50, 1), (76, 4)] {
        let dir = tempfile::tempdir().unwrap();
        let store = store_without(dir.path(), (0..44).step_by(2));
        let before = store.lsm.table_count();
        collect(&store, percent, None).unwrap();
        assert_eq!((store.lsm.table_count() - before, values_on_disk(dir.path())), (flushes, 22));
    }
}

#[test]
fn a_collection_with_the_standard_sizes_rewrites_only_the_file_with_garbage() {
    let dir = tempfile::tempdir().unwrap();
    let engine = Fjall::open(dir.path(), 1 << 20).unwrap();
    let tree = Tree::open(&engine.dir.join(ID.to_string()), engine.resources).unwrap();

    // The pointers come after more keys than one scan reads, and their values fill two files.
    let small = (0..Sizes::STANDARD.scan_keys).map(|number| (number.to_be_bytes().into(), vec![]));
    let large = |number| (vec![1, number], vec![number; 100_000]);
    let mut expected: BTreeMap<_, _> = small.chain((0..84).map(large)).collect();
    tree.apply(&mut expected.iter().map(|(key, value)| (key.clone(), Some(&value[..])))).unwrap();
    let values = dir.path().join("keyspaces/0-1/values");
    assert_eq!(files_below(&values), ["0", "1"].map(|name| values.join(name)));

    // What is left of the second file takes several steps to relocate.
    let deleted = expected.extract_if(vec![1, 42].., |key, _| key[1] % 2 == 0);
    tree.apply(&mut deleted.map(|(key, _)| (key, None))).unwrap();
    tree.compact().unwrap();
    tree.finish_maintenance().unwrap();
    assert_eq!(files_below(&values), ["0", "2"].map(|name| values.join(name)));
    assert!(tree.range(&[], &[u8::MAX], usize::MAX).unwrap() == Vec::from_iter(expected));
}

#[test]
fn on_a_full_disk_only_files_that_need_no_copy_are_collected() {
    let dir = tempfile::tempdir().unwrap();
    let store = store_without(dir.path(), 0..20);
    collect(&store, 100, None).unwrap();
    assert_eq!(values_on_disk(dir.path()), 33);
}

#[test]
fn files_that_a_snapshot_keeps_are_not_copied_while_space_is_short() {
    let dir = tempfile::tempdir().unwrap();
    let store = store_without(dir.path(), (0..44).step_by(2));
    let _snapshot = store.snapshot();
    let pinned = store.values.files().last_number();
    assert_eq!(collect(&store, 76, pinned).unwrap(), 44);
}

#[test]
fn damage_to_deleted_values_stops_no_start_no_scrub_and_no_collection() {
    let damages: [fn(&mut Vec<u8>); 4] = [
        |bytes| bytes[100] ^= 1,
        // This is the length of the first entry.
        |bytes| bytes[13] ^= 1,
        |bytes| bytes[..300_000].fill(0),
        |bytes| bytes.truncate(1_050_000),
    ];
    for damage in damages {
        let dir = tempfile::tempdir().unwrap();
        let keyspace = dir.path().join("keyspaces/0-1");
        let expected = all(&store_without(&keyspace, (0..5).chain(10..22)));
        let path = keyspace.join("values/0");
        let mut bytes = fs::read(&path).unwrap();
        damage(&mut bytes);
        fs::write(&path, bytes).unwrap();
        fs::remove_file(keyspace.join("values/1")).unwrap();

        let tree = open(dir.path()).unwrap();
        Arc::clone(&tree)
            .file_checks()
            .into_iter()
            .try_for_each(|check| check().map(drop))
            .unwrap();
        tree.finish_maintenance().unwrap();
        assert!(!path.exists());
        assert!(all(&*tree) == expected);
    }
}

#[test]
fn a_collection_reports_damage_to_a_value_that_is_in_use() {
    let dir = tempfile::tempdir().unwrap();
    let store = store_without(dir.path(), 1..11);
    let path = dir.path().join("values/0");
    let mut bytes = fs::read(&path).unwrap();
    bytes[100] ^= 1;
    fs::write(&path, bytes).unwrap();
    assert!(matches!(collect(&store, 0, None), Err(EngineError::Damaged(_))));
    assert!(path.exists());
}

#[test]
fn a_scrub_notices_that_an_open_value_file_was_deleted() {
    let dir = tempfile::tempdir().unwrap();
    let tree = open(dir.path()).unwrap();
    write_table(&*tree, [1], &large_value());
    tree.get(&[1]).unwrap();
    fs::remove_file(dir.path().join("keyspaces/0-1/values/0")).unwrap();
    Arc::clone(&tree).file_checks().into_iter().try_for_each(|check| check().map(drop)).unwrap();
    assert!(matches!(tree.get(&[1]), Err(EngineError::Damaged(_))));
}

#[test]
fn a_full_disk_is_no_damage() {
    let wrapped = std::io::Error::new(std::io::ErrorKind::StorageFull, "at path current");
    assert!(matches!(files::read_error("dir".as_ref(), wrapped), EngineError::Io { .. }));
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
