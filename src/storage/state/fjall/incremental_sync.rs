//! Syncs the output of a compaction while it is written, like `bytes_per_sync` of RocksDB.
//!
//! fjall syncs a table only when it is complete, and that large sync delays those of the log on the same disk. fjall
//! has no option to change that, but it calls a compaction filter for each record. This filter keeps all records,
//! and now and then syncs the newest table. Durability does not depend on it.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

use fjall::Keyspace;
use fjall::compaction::filter::{
    CompactionFilter, CompactionFilterResult, Context, Factory, ItemAccessor, Verdict,
};

/// Bytes of records between two syncs. A disk writes them in a few milliseconds.
const BYTES_PER_SYNC: usize = 512 << 10;

/// Creates the filter for each compaction. Clones share `tables_dir`.
#[derive(Clone, Default)]
pub(super) struct IncrementalSync {
    /// Set by `attach`: fjall needs the factory before the keyspace's path is known.
    tables_dir: Arc<OnceLock<PathBuf>>,
}

impl IncrementalSync {
    /// Starts to sync the tables of `keyspace`.
    pub(super) fn attach(&self, keyspace: &Keyspace) {
        self.tables_dir.get_or_init(|| keyspace.path().join("tables"));
    }

    fn filter(&self) -> Filter {
        Filter {
            tables_dir: self.tables_dir.clone(),
            unsynced_bytes: 0,
            table: None,
            synced_len: 0,
        }
    }
}

impl Factory for IncrementalSync {
    fn name(&self) -> &'static str {
        "incremental sync"
    }

    fn make_filter(&self, _: &Context) -> Box<dyn CompactionFilter> {
        Box::new(self.filter())
    }
}

struct Filter {
    tables_dir: Arc<OnceLock<PathBuf>>,
    unsynced_bytes: usize,
    /// The table of the last sync.
    table: Option<File>,
    /// Its length at that time.
    synced_len: u64,
}

impl Filter {
    fn sync(&mut self) -> io::Result<()> {
        // A table that has not grown is complete.
        if self.table_len()? == self.synced_len {
            self.table = self.tables_dir.get().and_then(|dir| open_newest(dir));
        }
        self.synced_len = self.table_len()?;
        self.table.as_ref().map_or(Ok(()), File::sync_data)
    }

    fn table_len(&self) -> io::Result<u64> {
        self.table.as_ref().map_or(Ok(0), |table| Ok(table.metadata()?.len()))
    }
}

impl CompactionFilter for Filter {
    fn filter_item(&mut self, item: ItemAccessor<'_>, _: &Context) -> CompactionFilterResult {
        self.unsynced_bytes += item.key().len() + item.value()?.len();
        if self.unsynced_bytes >= BYTES_PER_SYNC {
            self.unsynced_bytes = 0;
            // An error must fail the compaction: the kernel may report a failed sync only once.
            self.sync()?;
        }
        Ok(Verdict::Keep)
    }
}

/// Opens the table with the highest number. `None` on any error, such as too many open files, which must not fail
/// the compaction.
fn open_newest(dir: &Path) -> Option<File> {
    let names = fs::read_dir(dir).ok()?.map_while(Result::ok).map(|entry| entry.file_name());
    let newest = names.filter_map(|name| name.to_str()?.parse::<u64>().ok()).max()?;
    File::open(dir.join(newest.to_string())).ok()
}

#[cfg(test)]
mod tests {
    use fjall::{Database, KeyspaceCreateOptions};

    use super::*;

    /// Fails if a new version of fjall stores its tables elsewhere.
    #[test]
    fn the_filter_follows_the_newest_table() {
        let dir = tempfile::tempdir().unwrap();
        let database = Database::builder(dir.path()).open().unwrap();
        let keyspace = database.keyspace("test", KeyspaceCreateOptions::default).unwrap();
        let factory = IncrementalSync::default();
        factory.attach(&keyspace);
        let mut filter = factory.filter();
        for len in [100_000, 300_000, 200_000] {
            keyspace.insert("key", (0..len).map(|_| rand::random()).collect::<Vec<u8>>()).unwrap();
            keyspace.rotate_memtable_and_wait().unwrap();
            filter.sync().unwrap();
            assert!((len..len + 50_000).contains(&filter.synced_len), "{}", filter.synced_len);
        }
    }
}
