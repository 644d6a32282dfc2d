//! Garbage collection of the value log.
//!
//! A collection first reads all pointers of the tree, and so learns how much of each file is in use. Then it rewrites
//! the files with much garbage, worst first: it copies their entries that are in use to the end of the log, and deletes
//! them. The count only chooses the files. Each entry is looked up again before it is dropped, so writes may go on
//! meanwhile, and nothing about a collection has to survive a crash.
//!
//! It works in short steps, which alternate with compactions, and needs the space of one more file.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::records::{MANIFEST_KEY, Records};
use super::value_log::{Scan, ValueFile};
use crate::state::EngineError;

/// A file with this share of garbage is rewritten. It is below a half, which is what a split leaves in every file.
const GARBAGE_PERCENT: u64 = 40;
/// Pointers that one step counts. Tests take more steps.
const STEP_KEYS: usize = if cfg!(test) { 16 } else { 16_384 };
/// Bytes of entries that one step relocates.
const STEP_BYTES: u32 = if cfg!(test) { 64 << 10 } else { 1 << 20 };

/// A collection that has begun.
pub(super) enum Collection {
    Counting(Count),
    Rewriting(Rewrite),
}

pub(super) struct Count {
    next_key: Vec<u8>,
    /// The bytes of each file that no pointer has claimed so far.
    garbage: BTreeMap<u32, u32>,
}

pub(super) struct Rewrite {
    /// The files that wait, with the worst one last.
    files: Vec<Arc<ValueFile>>,
    current: Option<Scan>,
}

impl Collection {
    /// None if the value log is empty.
    pub(super) fn begin(records: &Records) -> Option<Self> {
        let files = records.values.files();
        let garbage: BTreeMap<_, _> =
            files.iter().map(|file| (file.number, file.length())).collect();
        (!garbage.is_empty()).then(|| Self::Counting(Count { next_key: Vec::new(), garbage }))
    }

    /// Takes the next step, and returns what remains to be done.
    pub(super) fn step(self, records: &Records) -> Result<Option<Self>, EngineError> {
        match self {
            Self::Counting(count) => count.step(records).map(Some),
            Self::Rewriting(rewrite) => Ok(rewrite.step(records)?.map(Self::Rewriting)),
        }
    }
}

impl Count {
    fn step(mut self, records: &Records) -> Result<Collection, EngineError> {
        let pointers = records.pointers(&self.next_key, MANIFEST_KEY, STEP_KEYS)?;
        let Some((last_key, _)) = pointers.last() else {
            return Ok(Collection::Rewriting(self.choose_files(records)));
        };
        self.next_key = [last_key, &[0][..]].concat();
        for pointer in pointers.iter().filter_map(|(_, pointer)| *pointer) {
            if let Some(garbage) = self.garbage.get_mut(&pointer.file) {
                *garbage = garbage.saturating_sub(pointer.length);
            }
        }
        Ok(Collection::Counting(self))
    }

    fn choose_files(&self, records: &Records) -> Rewrite {
        let mut chosen = Vec::new();
        for file in records.values.files().iter() {
            let garbage = self.garbage.get(&file.number).copied().unwrap_or(0);
            let percent = u64::from(garbage) * 100 / u64::from(file.length().max(1));
            if percent >= GARBAGE_PERCENT {
                chosen.push((percent, Arc::clone(file)));
            }
        }
        chosen.sort_by_key(|(percent, _)| *percent);
        Rewrite { files: chosen.into_iter().map(|(_, file)| file).collect(), current: None }
    }
}

impl Rewrite {
    fn step(mut self, records: &Records) -> Result<Option<Self>, EngineError> {
        let mut scan = match self.current.take() {
            Some(scan) => scan,
            None => {
                let Some(file) = self.files.pop() else { return Ok(None) };
                records.close_file(&file)?;
                file.scan()?
            }
        };
        let mut entries = Vec::new();
        let mut bytes = 0;
        while bytes < STEP_BYTES
            && let Some(entry) = scan.next_entry()?
        {
            bytes += entry.pointer.length;
            entries.push(entry);
        }
        if entries.is_empty() {
            records.delete_file(&scan.file)?;
        } else {
            records.relocate(&entries)?;
            self.current = Some(scan);
        }
        Ok(Some(self))
    }
}
