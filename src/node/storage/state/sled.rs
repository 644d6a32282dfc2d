//! The state in sled. It does not reliably survive a power cut, see [`EngineKind::Sled`].

use std::fs::File;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::engine::{ChangeRef, Engine, Keyspace, KeyspaceId, Reader};
use super::{EngineError, EngineKind, Record};

/// Timeout for the lock of the database: sled's threads hold it for a moment after the database is
/// dropped.
const LOCK_WAIT: Duration = Duration::from_secs(5);
const LOCK_POLL: Duration = Duration::from_millis(5);

/// A sled database; each keyspace is one of its trees.
pub(super) struct Sled {
    dir: PathBuf,
    database: sled::Db,
}

impl Sled {
    pub(super) fn open(dir: &Path, cache_bytes: u64) -> Result<Self, EngineError> {
        let config = sled::Config::new()
            .path(dir)
            .cache_capacity(cache_bytes)
            // Turn off sled's background flushes, whose errors would only be logged.
            .flush_every_ms(None);

        let deadline = Instant::now() + LOCK_WAIT;
        let database = loop {
            // sled panics on some of the damage that a power cut causes.
            let opened = catch_unwind(AssertUnwindSafe(|| config.open()))
                .unwrap_or_else(|_| Err(sled::Error::ReportableBug("sled panicked".to_owned())));
            match opened {
                Err(error) if is_locked(&error) && Instant::now() < deadline => {
                    std::thread::sleep(LOCK_POLL);
                }
                opened => break opened.map_err(fault("opening"))?,
            }
        };
        Ok(Self { dir: dir.to_owned(), database })
    }
}

impl Engine for Sled {
    fn keyspaces(&self) -> Result<Vec<KeyspaceId>, EngineError> {
        let names = self.database.tree_names();
        Ok(names.iter().filter_map(|name| KeyspaceId::parse(str::from_utf8(name).ok()?)).collect())
    }

    fn open(&self, id: KeyspaceId) -> Result<Arc<dyn Keyspace>, EngineError> {
        let tree = self.database.open_tree(id.to_string()).map_err(fault("opening"))?;
        Ok(Arc::new(SledTree { dir: self.dir.clone(), tree }))
    }

    fn delete(&self, id: KeyspaceId) -> Result<(), EngineError> {
        self.database.drop_tree(id.to_string()).map(drop).map_err(fault("deleting"))
    }

    fn disk_bytes(&self) -> u64 {
        self.database.size_on_disk().unwrap_or_default()
    }
}

struct SledTree {
    dir: PathBuf,
    tree: sled::Tree,
}

impl Reader for SledTree {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, EngineError> {
        let value = self.tree.get(key).map_err(fault("reading"))?;
        Ok(value.map(|value| value.to_vec()))
    }

    fn range(&self, from: &[u8], to: &[u8], limit: usize) -> Result<Vec<Record>, EngineError> {
        self.tree
            .range(from..to)
            .take(limit)
            .map(|record| {
                let (key, value) = record.map_err(fault("reading"))?;
                Ok((key.to_vec(), value.to_vec()))
            })
            .collect()
    }
}

impl Keyspace for SledTree {
    fn apply(&self, changes: &mut dyn Iterator<Item = ChangeRef<'_>>) -> Result<(), EngineError> {
        let mut batch = sled::Batch::default();
        for (key, value) in changes {
            match value {
                Some(value) => batch.insert(key, value),
                None => batch.remove(key),
            }
        }
        self.tree.apply_batch(batch).map_err(fault("writing"))
    }

    fn checkpoint(&self) -> Result<(), EngineError> {
        self.tree.flush().map_err(fault("syncing"))?;
        sync_files(&self.dir).map_err(EngineError::io(&self.dir))
    }

    fn snapshot(&self) -> Option<Box<dyn Reader>> {
        None
    }
}

/// Whether the database is locked by another handle. sled has no error variant for this.
fn is_locked(error: &sled::Error) -> bool {
    matches!(error, sled::Error::Io(error) if error.to_string().contains("could not acquire lock"))
}

/// Syncs `dir` and every file in it, because sled's flush does not.
fn sync_files(dir: &Path) -> io::Result<()> {
    for entry in std::fs::read_dir(dir)? {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            sync_files(&entry.path())?;
            continue;
        }

        match File::open(entry.path()) {
            Ok(file) => file.sync_all()?,
            // sled removes old snapshot files concurrently.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(error),
        }
    }
    File::open(dir)?.sync_all()
}

fn fault(action: &'static str) -> impl Fn(sled::Error) -> EngineError {
    move |error| EngineError::Engine {
        engine: EngineKind::Sled,
        action,
        message: error.to_string(),
    }
}
