use proptest::prelude::*;
use proptest::sample::Index;

use super::*;
use crate::state::Record;
use crate::state::engine::Reader;

const ID: KeyspaceId = KeyspaceId { shard: oncekey_types::ShardId(0), generation: 1 };

fn open(dir: &Path) -> Result<Arc<dyn Keyspace>, EngineError> {
    Fjall::open(dir, 1 << 20)?.open(ID)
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
    let keyspace = open(dir.path()).unwrap();
    for keys in [[1, 2], [3, 4], [5, 6]] {
        write_table(&*keyspace, keys, &large_value());
    }
    keyspace.delete_range(&[1], &[3]).unwrap();
    assert_eq!(values_on_disk(dir.path()), 4);

    let snapshot = keyspace.snapshot().unwrap();
    keyspace.delete_range(&[3], &[6]).unwrap();
    keyspace.compact().unwrap();
    assert_eq!(keys(&*keyspace), [6]);
    assert_eq!(keys(&*snapshot), [3, 4, 5, 6]);
    drop(snapshot);
    drop(keyspace);
    assert_eq!(values_on_disk(dir.path()), 1, "5 has shared its table with 6");
}

/// A scrub holds a snapshot for a long time.
#[test]
fn a_snapshot_does_not_keep_the_tables_that_are_written_after_it() {
    let dir = tempfile::tempdir().unwrap();
    let keyspace = open(dir.path()).unwrap();
    let first = large_value();
    write_table(&*keyspace, [1], &first);
    let snapshot = keyspace.snapshot().unwrap();
    for _ in 0..10 {
        write_table(&*keyspace, [1], &large_value());
    }
    keyspace.compact().unwrap();
    assert_eq!(snapshot.get(&[1]).unwrap(), Some(first));
    drop(keyspace);
    assert_eq!(values_on_disk(dir.path()), 2);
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
    #![proptest_config(ProptestConfig::with_cases(200))]

    #[test]
    fn prop_a_flipped_bit_never_changes_what_is_read_and_a_scrub_finds_it(
        file: Index,
        offset: Index,
        bit in 0..8,
    ) {
        let dir = tempfile::tempdir().unwrap();
        let keyspace = open(dir.path()).unwrap();
        for step in 1..=3 {
            write_table(&*keyspace, (0..30).step_by(step.into()), &[step; 300]);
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
