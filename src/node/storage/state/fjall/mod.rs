//! The default state engine. It is our own code on the crate `lsm-tree`, and has its name from the
//! project fjall, which makes that crate. It does without the crate `fjall` and its journal.
//!
//! We leave the journal out because our write-ahead log already has every write, and because fjall
//! silently recovers a wrong state from a damaged journal. Without the journal, a keyspace consists
//! of immutable tables, a manifest that lists them, and a log of the large values (`store`).
//! `lsm-tree` verifies each block of a table when it reads it, `files` verifies the manifest, and
//! `value_log` each value. So a keyspace has exactly the content of one of its flushes, or a read
//! fails with [`EngineError::Damaged`] (ADR 24).
//!
//! The manifest's format, and the calls that pin the tables of a snapshot, are undocumented. That
//! is why `Cargo.toml` names an exact version.

mod files;
mod garbage;
#[cfg(test)]
mod power_failure;
mod sizes;
mod store;
#[cfg(test)]
#[cfg(target_os = "linux")]
mod table_layout;
mod tables;
#[cfg(test)]
mod tests;
mod tree;
mod value_log;

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use lsm_tree::{Cache, DescriptorTable};
use rustix::process::{Resource, getrlimit};

use self::files::{list, sync_dir};
use self::sizes::Sizes;
use self::tree::{Compactor, Resources, Tree};
use self::value_log::OpenFiles;
use super::EngineError;
use super::engine::{Engine, Keyspace, KeyspaceId};

/// The most tables that are kept open. The actual limit is a sixteenth of the process's file
/// descriptors, up to this number. The same limit applies to value files, and the remaining
/// descriptors are left to client connections.
const OPEN_FILES_MAX: usize = 4096;
/// The extension that a keyspace's directory gets before it is deleted, so that a crash cannot
/// leave half a keyspace under a valid name.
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
        // All three levels of `state/fjall/keyspaces` may be new, so sync the parent of each.
        for parent in dir.ancestors().skip(1).take(3).filter(|parent| parent.is_dir()) {
            sync_dir(parent)?;
        }

        // Finish deletions that a crash has interrupted.
        for path in list(&dir)? {
            if path.extension().is_some_and(|extension| extension == DELETED) {
                fs::remove_dir_all(&path).map_err(EngineError::io(&path))?;
            }
        }

        let files = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
        let open_files =
            usize::try_from(files / 16).unwrap_or(usize::MAX).clamp(16, OPEN_FILES_MAX);
        let cache_bytes = cache_bytes.max(tables::cache_min_bytes());
        let resources = Resources {
            blocks: Arc::new(Cache::with_capacity_bytes(cache_bytes)),
            open_tables: Arc::new(DescriptorTable::new(open_files)),
            open_value_files: Arc::new(OpenFiles::new(open_files)),
            compactor: Compactor::start().map_err(EngineError::io(&dir))?,
            sizes: Sizes::STANDARD,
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

    fn keyspace_bytes(&self, id: KeyspaceId) -> u64 {
        files::size(&self.dir.join(id.to_string()))
    }

    fn disk_bytes(&self) -> u64 {
        self.resources.disk_bytes.load(Ordering::Relaxed)
    }
}
