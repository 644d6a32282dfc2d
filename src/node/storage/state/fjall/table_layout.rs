//! Tests of the [layout of tables](super::tables), both today's and that of release 0.1.0. Only
//! Linux tells them how many bytes a thread has read.

use std::fs;
use std::path::Path;
use std::sync::Arc;

use lsm_tree::compaction::Leveled;
use lsm_tree::config::CompressionPolicy;
use lsm_tree::{AbstractTree as _, CompressionType, Config, SequenceNumberCounter};

use super::store::Store;
use super::tests::{ID, open_store_with};
use super::tree::Tree;
use super::{Fjall, tables};
use crate::state::Record;
use crate::state::engine::{Keyspace as _, Reader};

/// With these numbers, a table's filter has 38 kB and its index 36 kB. Neither fits into a part of
/// the smallest block cache.
const ACCOUNTS: u64 = 250;
const USED_KEYS: u64 = 100;
const OTHER_RECORDS: u64 = 25;

/// About eight blocks. An upload that read a whole filter even once would exceed it.
const UPLOAD_MAX_BYTES: u64 = 32 << 10;

/// The bytes that this thread reads from files during `work`.
fn bytes_read_by(work: impl FnOnce()) -> u64 {
    let total = || -> u64 {
        let counters = fs::read_to_string("/proc/thread-self/io").unwrap();
        counters.lines().find_map(|line| line.strip_prefix("rchar: ")).unwrap().parse().unwrap()
    };
    let before = total();
    work();
    total() - before
}

fn key(account: u64, kind: u8, number: u64) -> Vec<u8> {
    let hash = |number: u64| xxhash_rust::xxh3::xxh3_128(&number.to_be_bytes()).to_be_bytes();
    [&[1][..], &hash(account), &[kind], &hash((account << 32) | number)[..6]].concat()
}

fn used_key(account: u64, number: u64) -> Vec<u8> {
    key(account, 7, number)
}

/// The records of the `accounts`, ordered by key.
fn records(accounts: impl Iterator<Item = u64>) -> Vec<Record> {
    let mut records = Vec::new();
    for account in accounts {
        records.extend((0..USED_KEYS).map(|number| (used_key(account, number), Vec::new())));
        records.extend((0..OTHER_RECORDS).map(|number| (key(account, 8, number), vec![7; 500])));
    }
    records.sort();
    records
}

fn write_table(store: &Store, records: &[Record]) {
    store.apply(records.iter().map(|(key, value)| (key.clone(), Some(&value[..])))).unwrap();
    store.flush().unwrap();
}

/// The configuration of release 0.1.0.
fn released_config(dir: &Path, sequence: SequenceNumberCounter) -> Config {
    let compression = [CompressionType::None, CompressionType::None, CompressionType::Lz4];
    Config::new(dir, sequence, SequenceNumberCounter::default())
        .data_block_compression_policy(CompressionPolicy::new(compression))
}

/// Opens the tree with the smallest cache, whose parts are equally small on every machine.
fn open(dir: &Path) -> Tree {
    let engine = Fjall::open(dir, 0).unwrap();
    Tree::open(&engine.dir.join(ID.to_string()), engine.resources).unwrap()
}

/// Makes a tree in which all accounts are in one table of the last level.
fn fill_last_level(dir: &Path, config: fn(&Path, SequenceNumberCounter) -> Config) {
    let store = open_store_with(&dir.join("keyspaces/0-1"), config).unwrap();
    write_table(&store, &records(0..ACCOUNTS));
    store.lsm.compact(Arc::new(Leveled::default()), 0).unwrap();
    assert_eq!(store.lsm.level_table_count(6), Some(1));
}

/// Looks up the keys of uploads, of which half are used already.
fn check_uploads(tree: &Tree) {
    tree.finish_maintenance().unwrap();
    for account in (0..ACCOUNTS).step_by(50) {
        let bytes = bytes_read_by(|| {
            for number in USED_KEYS / 2..USED_KEYS / 2 + 100 {
                let is_used = tree.get(&used_key(account, number)).unwrap().is_some();
                assert_eq!(is_used, number < USED_KEYS);
            }
        });
        assert!((1..=UPLOAD_MAX_BYTES).contains(&bytes), "an upload has read {bytes} bytes");
    }
}

#[test]
fn an_upload_reads_a_few_blocks_and_no_whole_filter_is_kept_in_memory() {
    let dir = tempfile::tempdir().unwrap();
    fill_last_level(dir.path(), tables::config);

    let mut tree = None;
    let bytes = bytes_read_by(|| tree = Some(open(dir.path())));
    assert!(bytes <= UPLOAD_MAX_BYTES, "opening the tree has read {bytes} bytes");
    check_uploads(&tree.unwrap());
}

#[test]
fn an_upload_reads_a_few_blocks_of_a_table_that_release_0_1_has_written() {
    let dir = tempfile::tempdir().unwrap();
    fill_last_level(dir.path(), released_config);
    check_uploads(&open(dir.path()));
}

#[test]
fn compactions_free_the_memory_that_the_tables_of_release_0_1_take() {
    let dir = tempfile::tempdir().unwrap();
    let keyspace = dir.path().join("keyspaces/0-1");
    let pinned_bytes =
        || open_store_with(&keyspace, tables::config).unwrap().lsm.pinned_filter_size();
    write_table(&open_store_with(&keyspace, released_config).unwrap(), &records(0..10));
    assert!(pinned_bytes() > 0);

    let tree = open(dir.path());
    for number in 0..4 {
        let mut changes = (0..10).map(|account| (used_key(account, number), None));
        tree.apply(&mut changes).unwrap();
        tree.checkpoint().unwrap();
        tree.finish_maintenance().unwrap();
    }
    drop(tree);
    assert_eq!(pinned_bytes(), 0);
}

#[test]
fn a_range_may_begin_and_end_anywhere_in_a_partitioned_index() {
    let dir = tempfile::tempdir().unwrap();
    let store = open_store_with(dir.path(), tables::config).unwrap();
    let record = |number: u16| (number.to_be_bytes().to_vec(), vec![7; 500]);
    let records = Vec::from_iter((0..2000).map(record));
    write_table(&store, &records);
    let version = store.lsm.current_version();
    assert!(version.iter_tables().all(|table| table.metadata.index_block_count > 1));

    for window in records.windows(3) {
        let (first, last) = (&window[0].0, &window[2].0);
        assert_eq!(store.range(first, last, 9).unwrap(), window[..2]);
        let [after_first, after_last] = [first, last].map(|key| [key, &[0][..]].concat());
        assert_eq!(store.range(&after_first, &after_last, 9).unwrap(), window[1..]);
    }
}

/// Each table has several partitions of its filter and of its index.
#[test]
fn this_release_and_release_0_1_read_each_others_tables() {
    let dir = tempfile::tempdir().unwrap();
    let mut expected = Vec::new();
    for (round, config) in (0..).zip([released_config, tables::config, released_config]) {
        let store = open_store_with(dir.path(), config).unwrap();
        let added = records(round * 30..(round + 1) * 30);
        write_table(&store, &added);
        expected.extend(added);
        expected.sort();

        assert!(store.range(&[], &[u8::MAX], usize::MAX).unwrap() == expected, "round {round}");
        for (key, value) in &expected {
            assert_eq!(store.get(key).unwrap().as_ref(), Some(value), "round {round}");
        }
    }
}
