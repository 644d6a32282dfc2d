//! Tests that the value log survives the loss of everything that it has not synced.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fs::File;
use std::path::{Path, PathBuf};

use lsm_tree::AbstractTree as _;
use proptest::collection::{btree_map, vec};
use proptest::prelude::*;

use super::files::list;
use super::garbage::Collector;
use super::store::SEPARATED_MIN_BYTES;
use super::tests::{all, open_store};
use crate::disk::DiskSpace;

thread_local! {
    /// The synced length of each file whose directory entry this thread has synced.
    static SYNCED: RefCell<BTreeMap<PathBuf, u64>> = RefCell::default();
}

pub(super) fn record_dir_sync(dir: &Path) {
    for path in list(dir).unwrap_or_default() {
        SYNCED.with_borrow_mut(|synced| {
            synced.entry(path).or_default();
        });
    }
}

pub(super) fn record_file_sync(path: &Path) {
    SYNCED.with_borrow_mut(|synced| {
        if let Some(length) = synced.get_mut(path) {
            *length = path.metadata().unwrap().len();
        }
    });
}

/// What becomes of the bytes that were not synced.
#[derive(Clone, Copy, Debug)]
enum Loss {
    Truncated,
    Zeroed,
}

fn cut_power(dir: &Path, loss: Loss) {
    // A later file may get the name of a deleted one.
    SYNCED.with_borrow_mut(|synced| synced.retain(|path, _| path.exists()));

    for path in list(dir).unwrap() {
        let Some(synced) = SYNCED.with_borrow(|synced| synced.get(&path).copied()) else {
            std::fs::remove_file(path).unwrap();
            continue;
        };

        let file = File::options().write(true).open(path).unwrap();
        let written = file.metadata().unwrap().len();
        file.set_len(synced.min(written)).unwrap();
        if matches!(loss, Loss::Zeroed) {
            file.set_len(written).unwrap();
        }
    }
}

#[derive(Clone, Debug)]
enum Step {
    /// Gives keys values of these lengths, or removes them.
    Apply(BTreeMap<u8, Option<usize>>),
    Checkpoint,
    /// Takes this many steps of garbage collection.
    Collect(usize),
    PowerFailure(Loss),
}

fn step() -> impl Strategy<Value = Step> {
    let length = prop_oneof![0..2 * SEPARATED_MIN_BYTES, 20_000..120_000usize];
    let loss = prop_oneof![Just(Loss::Truncated), Just(Loss::Zeroed)];
    prop_oneof![
        5 => btree_map(0..20u8, proptest::option::of(length), 1..15).prop_map(Step::Apply),
        1 => Just(Step::Checkpoint),
        3 => (1..20usize).prop_map(Step::Collect),
        2 => loss.prop_map(Step::PowerFailure),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    #[test]
    fn prop_a_power_failure_leaves_exactly_the_state_of_the_last_flush(steps in vec(step(), 1..40)) {
        let dir = tempfile::tempdir().unwrap();
        let mut store = open_store(dir.path())?;
        let mut collector = Collector::default();
        let mut model = BTreeMap::new();
        let mut flushed = model.clone();
        let last = Step::PowerFailure(Loss::Truncated);
        for (number, step) in (1u8..).zip(steps.into_iter().chain([last])) {
            match step {
                Step::Apply(lengths) => {
                    let value = vec![number; 120_000];
                    let changes = lengths.iter().map(|(key, length)| (vec![*key], length.map(|length| &value[..length])));
                    store.apply(changes.clone())?;
                    for (key, value) in changes {
                        match value {
                            Some(value) => model.insert(key, value.to_vec()),
                            None => model.remove(&key),
                        };
                    }
                }
                Step::Checkpoint => {
                    store.flush()?;
                    flushed = model.clone();
                }
                Step::Collect(steps) => {
                    let tables = store.lsm.table_count();
                    for _ in 0..steps {
                        if !collector.step(&store, DiskSpace::default(), None)? {
                            collector.note_changes(u64::MAX);
                        }
                    }
                    // A collection flushes before it deletes a file.
                    if store.lsm.table_count() > tables {
                        flushed = model.clone();
                    }
                }
                Step::PowerFailure(loss) => {
                    collector = Collector::default();
                    drop(store);
                    cut_power(&dir.path().join("values"), loss);
                    store = open_store(dir.path())?;
                    model = flushed.clone();
                    prop_assert!(all(&store) == model, "step {number}");
                    for file in store.values.files().iter() {
                        file.scan()?.next_batch(file.length())?;
                    }
                }
            }
        }
    }
}
