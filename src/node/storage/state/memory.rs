//! A simulated engine in memory that loses unsynced batches at a power cut, and whose records can
//! be damaged.

use std::collections::BTreeMap;
use std::io;
use std::ops::Bound;
use std::sync::Arc;

use parking_lot::{MappedMutexGuard, Mutex, MutexGuard};

use super::engine::{ChangeRef, Engine, FileCheck, Keyspace, KeyspaceId, Reader};
use super::{Change, EngineError, Record};

/// The value is `None` if the record is damaged.
type Records = BTreeMap<Vec<u8>, Option<Vec<u8>>>;

/// A simulated state engine, as a test controls it. Clones share it.
#[derive(Clone, Default)]
pub struct MemoryState {
    device: Arc<Mutex<Device>>,
}

#[derive(Default)]
struct Device {
    keyspaces: BTreeMap<KeyspaceId, Content>,
    /// Increases whenever the process ends, which invalidates its engines.
    boot: u64,
}

#[derive(Default)]
struct Content {
    durable: Records,
    /// Batches since the last checkpoint, in order.
    batches: Vec<Vec<Change>>,
    visible: Arc<Records>,
    /// The size of the visible values. A node asks for it too often to add them up each time.
    bytes: u64,
}

impl MemoryState {
    pub fn new() -> Self {
        Self::default()
    }

    /// The most batches that a keyspace has had since its last checkpoint.
    pub fn unsynced_batches(&self) -> usize {
        let device = self.device.lock();
        device.keyspaces.values().map(|content| content.batches.len()).max().unwrap_or(0)
    }

    /// Cuts the power: invalidates all engines, and each keyspace loses the batches since its last
    /// checkpoint, except for the first `kept`.
    pub fn power_cut(&self, kept: usize) {
        let mut device = self.device.lock();
        device.boot += 1;
        for content in device.keyspaces.values_mut() {
            content.batches.truncate(kept);
            content.make_durable();
            content.visible = Arc::new(content.durable.clone());
            content.count_bytes();
        }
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

    /// Damages the records for which `is_hit` returns true. Reading one fails, as for a block with
    /// a wrong checksum.
    pub fn damage(&self, mut is_hit: impl FnMut() -> bool) {
        for content in self.device.lock().keyspaces.values_mut() {
            for (key, value) in Arc::make_mut(&mut content.visible).iter_mut().filter(|_| is_hit())
            {
                *value = None;
                content.durable.entry(key.clone()).and_modify(|value| *value = None);
            }
            content.count_bytes();
        }
    }

    pub(super) fn mount(&self) -> Memory {
        Memory { state: self.clone(), boot: self.device.lock().boot }
    }
}

impl Content {
    fn count_bytes(&mut self) {
        self.bytes = self.visible.values().map(|value| size(value.as_ref())).sum();
    }

    fn make_durable(&mut self) {
        for (key, value) in self.batches.drain(..).flatten() {
            put(&mut self.durable, key, value);
        }
    }
}

/// A [`MemoryState`], as a process sees it.
#[derive(Clone)]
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
            Err(EngineError::io("(memory)".as_ref())(io::Error::other("the process has ended")))
        }
    }
}

impl Engine for Memory {
    fn keyspaces(&self) -> Result<Vec<KeyspaceId>, EngineError> {
        Ok(self.device()?.keyspaces.keys().copied().collect())
    }

    fn open(&self, id: KeyspaceId) -> Result<Arc<dyn Keyspace>, EngineError> {
        Ok(Arc::new(MemoryKeyspace { memory: self.clone(), id }))
    }

    fn delete(&self, id: KeyspaceId) -> Result<(), EngineError> {
        self.device()?.keyspaces.remove(&id);
        Ok(())
    }

    fn keyspace_bytes(&self, id: KeyspaceId) -> u64 {
        self.state.device.lock().keyspaces.get(&id).map_or(0, |content| content.bytes)
    }

    fn disk_bytes(&self) -> u64 {
        self.state.device.lock().keyspaces.values().map(|content| content.bytes).sum()
    }
}

struct MemoryKeyspace {
    memory: Memory,
    id: KeyspaceId,
}

impl MemoryKeyspace {
    fn content(&self) -> Result<MappedMutexGuard<'_, Content>, EngineError> {
        let device = self.memory.device()?;
        Ok(MutexGuard::map(device, |device| device.keyspaces.entry(self.id).or_default()))
    }

    fn visible(&self) -> Result<Snapshot, EngineError> {
        Ok(Snapshot(Arc::clone(&self.content()?.visible)))
    }
}

impl Reader for MemoryKeyspace {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, EngineError> {
        self.visible()?.get(key)
    }

    fn range(&self, from: &[u8], to: &[u8], limit: usize) -> Result<Vec<Record>, EngineError> {
        self.visible()?.range(from, to, limit)
    }
}

impl Keyspace for MemoryKeyspace {
    fn apply(&self, changes: &mut dyn Iterator<Item = ChangeRef<'_>>) -> Result<(), EngineError> {
        let mut content = self.content()?;
        let batch: Vec<Change> =
            changes.map(|(key, value)| (key, value.map(<[u8]>::to_vec))).collect();

        // Copies the records if a snapshot uses them.
        let Content { visible, bytes, .. } = &mut *content;
        let visible = Arc::make_mut(visible);
        for (key, value) in batch.iter().cloned() {
            *bytes += size(value.as_ref());
            *bytes -= size(visible.get(&key).and_then(Option::as_ref));
            put(visible, key, value);
        }
        content.batches.push(batch);
        Ok(())
    }

    fn live_bytes(&self) -> u64 {
        self.content().map_or(0, |content| content.bytes)
    }

    fn checkpoint(&self) -> Result<(), EngineError> {
        self.content()?.make_durable();
        Ok(())
    }

    fn snapshot(&self) -> Option<Box<dyn Reader>> {
        Some(Box::new(self.visible().ok()?))
    }

    fn file_checks(self: Arc<Self>) -> Vec<FileCheck> {
        let check = move || {
            let content = self.content()?;
            let values = content.durable.values();
            values.map(|value| Ok(intact(value.as_ref())?.len() as u64)).sum()
        };
        vec![Box::new(check)]
    }
}

struct Snapshot(Arc<Records>);

impl Reader for Snapshot {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, EngineError> {
        self.0.get(key).map(|value| intact(value.clone())).transpose()
    }

    fn range(&self, from: &[u8], to: &[u8], limit: usize) -> Result<Vec<Record>, EngineError> {
        if from >= to {
            return Ok(Vec::new());
        }
        let records = self.0.range::<[u8], _>((Bound::Included(from), Bound::Excluded(to)));
        records.take(limit).map(|(key, value)| Ok((key.clone(), intact(value.clone())?))).collect()
    }
}

fn intact<T>(value: Option<T>) -> Result<T, EngineError> {
    value.ok_or_else(|| EngineError::Damaged("a simulated record is unreadable".to_owned()))
}

fn size(value: Option<&Vec<u8>>) -> u64 {
    value.map_or(0, |value| value.len() as u64)
}

fn put(records: &mut Records, key: Vec<u8>, value: Option<Vec<u8>>) {
    match value {
        Some(value) => records.insert(key, Some(value)),
        None => records.remove(&key),
    };
}

#[cfg(test)]
mod tests {
    use oncekey_types::ShardId;

    use super::*;
    use crate::state::{ShardStore, StateEngine};

    fn open(state: &MemoryState) -> ShardStore {
        let engine = StateEngine::in_memory(state, 1 << 20);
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

    /// A node that lost the commit would apply the entries before it again, and these may need the
    /// records.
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
