//! The state in fjall's LSM-tree, the crate `lsm-tree`, without the journal that the crate `fjall` puts before it.
//!
//! Our log already has every write, and fjall replays a damaged journal to a wrong state without an error. Without the
//! journal, a keyspace consists of immutable tables and a manifest that lists them. `lsm-tree` verifies each block of a
//! table when it reads it, and `files` verifies the manifest. So a keyspace has exactly the content of one of its
//! flushes, or a read fails with [`EngineError::Damaged`] (ADR 24).
//!
//! The manifest's format, and the calls that pin the tables of a snapshot, are undocumented. That is why `Cargo.toml`
//! names an exact version.

mod files;
#[cfg(test)]
mod tests;
mod tree;

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use lsm_tree::{Cache, DescriptorTable};
use rustix::process::{Resource, getrlimit};

use self::tree::{Compactor, Resources, Tree};
use super::EngineError;
use super::engine::{Engine, Keyspace, KeyspaceId};

/// Tables that stay open: an eighth of the files that the process may open, and at most this many.
/// Clients' connections use the rest.
const OPEN_TABLES_MAX: usize = 1024;
/// The extension of a keyspace's directory while it is deleted. A crash must not leave half of it under its own name.
const DELETED: &str = "deleted";

/// One LSM-tree for each keyspace, each in a directory of its own.
pub(super) struct Fjall {
    dir: PathBuf,
    resources: Resources,
}

impl Fjall {
    pub(super) fn open(dir: &Path, cache_bytes: u64) -> Result<Self, EngineError> {
        let dir = dir.join("keyspaces");
        fs::create_dir_all(&dir).map_err(EngineError::io(&dir))?;
        // These may be new: `state/fjall/keyspaces` in the data directory.
        for parent in dir.ancestors().skip(1).take(3).filter(|parent| parent.is_dir()) {
            sync_dir(parent)?;
        }
        for path in list(&dir)? {
            if path.extension().is_some_and(|extension| extension == DELETED) {
                fs::remove_dir_all(&path).map_err(EngineError::io(&path))?;
            }
        }
        let files = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
        let open_tables = usize::try_from(files / 8).unwrap_or(usize::MAX);
        let resources = Resources {
            blocks: Arc::new(Cache::with_capacity_bytes(cache_bytes)),
            descriptors: Arc::new(DescriptorTable::new(open_tables.clamp(16, OPEN_TABLES_MAX))),
            compactor: Compactor::start().map_err(EngineError::io(&dir))?,
            disk_bytes: Arc::default(),
        };
        Ok(Self { dir, resources })
    }
}

impl Engine for Fjall {
    fn keyspaces(&self) -> Result<Vec<KeyspaceId>, EngineError> {
        let id_of = |path: &PathBuf| KeyspaceId::parse(path.file_name()?.to_str()?);
        Ok(list(&self.dir)?.iter().filter_map(id_of).collect())
    }

    fn open(&self, id: KeyspaceId) -> Result<Arc<dyn Keyspace>, EngineError> {
        let dir = self.dir.join(id.to_string());
        let tree = Arc::new(Tree::open(&dir, self.resources.clone())?);
        // The last process may have been killed before it synced the rename of a manifest.
        sync_dir(&dir)?;
        sync_dir(&self.dir)?;
        Ok(tree)
    }

    fn delete(&self, id: KeyspaceId) -> Result<(), EngineError> {
        let dir = self.dir.join(id.to_string());
        if !dir.exists() {
            return Ok(());
        }
        let renamed = dir.with_extension(DELETED);
        fs::rename(&dir, &renamed).map_err(EngineError::io(&dir))?;
        sync_dir(&self.dir)?;
        fs::remove_dir_all(&renamed).map_err(EngineError::io(&renamed))
    }

    fn disk_bytes(&self) -> u64 {
        self.resources.disk_bytes.load(Ordering::Relaxed)
    }
}

fn list(dir: &Path) -> Result<Vec<PathBuf>, EngineError> {
    let entries = fs::read_dir(dir).map_err(EngineError::io(dir))?;
    entries.map(|entry| Ok(entry.map_err(EngineError::io(dir))?.path())).collect()
}

fn sync_dir(dir: &Path) -> Result<(), EngineError> {
    File::open(dir).and_then(|dir| dir.sync_all()).map_err(EngineError::io(dir))
}
