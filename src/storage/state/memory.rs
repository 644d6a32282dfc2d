//! A simulated engine in memory that loses unsynced batches at a power cut.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};

use super::engine::{ChangeRef, Engine, Reader};
use super::{Change, EngineError, Record};

type Records = BTreeMap<Vec<u8>, Vec<u8>>;

/// The interface of a test to a simulated state. Clones share it.
#[derive(Clone, Default)]
pub struct MemoryState {
    device: Arc<Mutex<Device>>,
}

#[derive(Default)]
struct Device {
    durable: Records,
    /// Batches since the last checkpoint, in order.
    batches: Vec<Vec<Change>>,
    visible: Arc<Records>,
    boot: u64,
}

impl MemoryState {
    pub fn new() -> Self {
        Self::default()
    }

    /// Number of batches since the last checkpoint.
    pub fn unsynced_batches(&self) -> usize {
        self.device.lock().batches.len()
    }

    /// Cuts the power: invalidates all engines and loses the batches since the last checkpoint,
    /// except for the first `kept`.
    pub fn power_cut(&self, kept: usize) {
        let mut device = self.device.lock();
        device.boot += 1;
        device.batches.truncate(kept);
        device.make_durable();
        device.visible = Arc::new(device.durable.clone());
    }

    /// Kills the process: invalidates all engines. Unsynced batches survive.
    pub fn kill(&self) {
        self.device.lock().boot += 1;
    }

    /// Kills the process and deletes the state.
    pub fn delete(&self) {
        let mut device = self.device.lock();
        *device = Device { boot: device.boot + 1, ..Device::default() };
    }

    pub(super) fn mount(&self) -> Memory {
        Memory { state: self.clone(), boot: self.device.lock().boot }
    }
}

impl Device {
    fn make_durable(&mut self) {
        for (key, value) in self.batches.drain(..).flatten() {
            put(&mut self.durable, key, value);
        }
    }
}

/// The interface of a process to a [`MemoryState`].
pub(super) struct Memory {
    state: MemoryState,
    boot: u64,
}

impl Memory {
    fn device(&self) -> Result<MutexGuard<'_, Device>, EngineError> {
        let device = self.state.device.lock();
        if device.boot == self.boot {
            Ok(device)
        } else {
            let source = io::Error::other("the process has ended");
            Err(EngineError::Io { path: "(memory)".into(), source })
        }
    }
}

impl Reader for Memory {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, EngineError> {
        Ok(self.device()?.visible.get(key).cloned())
    }

    fn range(&self, from: &[u8], to: &[u8], limit: usize) -> Result<Vec<Record>, EngineError> {
        Ok(range(&self.device()?.visible, from, to, limit))
    }
}

impl Engine for Memory {
    fn apply(&self, changes: &mut dyn Iterator<Item = ChangeRef<'_>>) -> Result<(), EngineError> {
        let mut device = self.device()?;
        let batch: Vec<Change> =
            changes.map(|(key, value)| (key, value.map(<[u8]>::to_vec))).collect();
        // Copies the records if a snapshot uses them.
        let visible = Arc::make_mut(&mut device.visible);
        for (key, value) in batch.iter().cloned() {
            put(visible, key, value);
        }
        device.batches.push(batch);
        Ok(())
    }

    fn disk_bytes(&self) -> u64 {
        0
    }

    fn checkpoint(&self) -> Result<(), EngineError> {
        self.device()?.make_durable();
        Ok(())
    }

    fn snapshot(&self) -> Option<Box<dyn Reader + Send + Sync>> {
        let records = Arc::clone(&self.device().ok()?.visible);
        Some(Box::new(Snapshot(records)))
    }
}

struct Snapshot(Arc<Records>);

impl Reader for Snapshot {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, EngineError> {
        Ok(self.0.get(key).cloned())
    }

    fn range(&self, from: &[u8], to: &[u8], limit: usize) -> Result<Vec<Record>, EngineError> {
        Ok(range(&self.0, from, to, limit))
    }
}

fn range(records: &Records, from: &[u8], to: &[u8], limit: usize) -> Vec<Record> {
    if from >= to {
        return Vec::new();
    }
    let records =
        records.range::<[u8], _>((std::ops::Bound::Included(from), std::ops::Bound::Excluded(to)));
    records.take(limit).map(|(key, value)| (key.clone(), value.clone())).collect()
}

fn put(records: &mut Records, key: Vec<u8>, value: Option<Vec<u8>>) {
    match value {
        Some(value) => records.insert(key, value),
        None => records.remove(&key),
    };
}

#[cfg(test)]
mod tests {
    use oncekey_types::ShardId;

    use super::*;
    use crate::state::{ShardStore, StateEngine};

    fn open(state: &MemoryState) -> ShardStore {
        let engine = StateEngine::in_memory(state, 1 << 20).unwrap();
        engine.shard(ShardId(0)).unwrap()
    }

    fn commit(store: &ShardStore, number: u8) {
        store.commit(&[(vec![number], Some(vec![number]))], &[number]).unwrap();
        store.flush().unwrap();
    }

    #[test]
    fn a_power_cut_keeps_the_checkpoint_and_the_first_batches_after_it() {
        for kept in 0..=3 {
            let state = MemoryState::new();
            let store = open(&state);
            commit(&store, 1);
            store.checkpoint().unwrap();
            assert_eq!(state.unsynced_batches(), 0);
            (2..=4).for_each(|number| commit(&store, number));
            assert_eq!(state.unsynced_batches(), 3);
            state.power_cut(kept);
            store.checkpoint().expect_err("an engine from before the cut is invalid");
            let last = 1 + u8::try_from(kept).unwrap();
            assert_eq!(open(&state).header(), Some(vec![last]));
        }
    }

    /// A node that lost the commit would apply the entries before it again, and these may need the records.
    #[test]
    fn a_power_cut_never_loses_the_commit_that_has_made_deleted_records_unused() {
        for kept in 0..=2 {
            let state = MemoryState::new();
            let store = open(&state);
            (1..=3).for_each(|number| commit(&store, number));
            store.checkpoint().unwrap();
            store.commit(&[], b"1 and 2 are unused").unwrap();
            assert!(store.delete_unused(&[vec![1]..vec![2], vec![2]..vec![3]]).unwrap());
            state.power_cut(kept);
            let store = open(&state);
            assert_eq!(store.header().unwrap(), b"1 and 2 are unused");
            assert_eq!(store.view().unwrap().range(&[], None, 9).unwrap().len(), 3 - kept);
        }
    }

    #[test]
    fn a_state_that_is_opened_after_a_kill_survives_a_power_cut() {
        let state = MemoryState::new();
        let store = open(&state);
        commit(&store, 1);
        store.commit(&[], &[2]).unwrap();
        state.kill();
        assert_eq!(open(&state).header(), Some(vec![1]));
        state.power_cut(0);
        assert_eq!(open(&state).header(), Some(vec![1]));
    }
}
