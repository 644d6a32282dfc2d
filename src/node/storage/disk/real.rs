//! A directory of the file system.

use std::fs::{File, TryLockError};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use rustix::io::Errno;
use rustix::process::{Resource, getrlimit};

use super::{Disk, DiskFile};

const LOCK_FILE: &str = "LOCK";
/// Pause before another attempt to open a file when there is no file descriptor left.
const DESCRIPTOR_PAUSE: Duration = Duration::from_millis(200);

/// Why a directory cannot be opened.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum LockError {
    /// The directory is locked by another process, or by another handle in this process.
    #[error("{} is in use by another process", .0.display())]
    InUse(PathBuf),
    #[error("cannot lock {}: {source}", .dir.display())]
    Io { dir: PathBuf, source: io::Error },
}

/// A directory of the file system, locked with `flock` on its file `LOCK`. The kernel releases the
/// lock when the process ends.
#[derive(Debug)]
pub struct RealDisk {
    dir: PathBuf,
    _lock: File,
}

impl RealDisk {
    /// Opens and locks `dir`, and creates it durably if necessary.
    ///
    /// # Errors
    ///
    /// [`LockError::InUse`] if the directory is already open, and [`LockError::Io`] if it cannot be
    /// created, locked or synced.
    pub fn open(dir: impl Into<PathBuf>) -> Result<Self, LockError> {
        let dir = dir.into();
        let failed = |source| LockError::Io { dir: dir.clone(), source };
        std::fs::create_dir_all(&dir).map_err(failed)?;

        let lock = File::options()
            .create(true)
            .truncate(false)
            .read(true)
            .write(true)
            .open(dir.join(LOCK_FILE))
            .map_err(failed)?;
        match lock.try_lock() {
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => return Err(LockError::InUse(dir)),
            Err(TryLockError::Error(source)) => return Err(failed(source)),
        }

        if let Some(parent) = dir.parent().filter(|parent| !parent.as_os_str().is_empty()) {
            sync_directory(parent).map_err(failed)?;
        }
        Ok(Self { dir, _lock: lock })
    }
}

impl Disk for RealDisk {
    /// A sixteenth of the process's limit. The rest is for the state engine and for connections.
    fn open_files_max(&self) -> u64 {
        getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX) / 16
    }

    fn list(&self) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in std::fs::read_dir(&self.dir)? {
            let entry = entry?;
            if entry.file_type()?.is_file()
                && let Ok(name) = entry.file_name().into_string()
                && name != LOCK_FILE
            {
                names.push(name);
            }
        }
        Ok(names)
    }

    fn create(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        let path = self.dir.join(name);
        let open = || File::options().create_new(true).read(true).write(true).open(&path);
        Ok(Arc::new(RealFile(with_descriptor(open)?)))
    }

    fn open(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        let path = self.dir.join(name);
        let open = || File::options().read(true).write(true).open(&path);
        Ok(Arc::new(RealFile(with_descriptor(open)?)))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        std::fs::rename(self.dir.join(from), self.dir.join(to))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        std::fs::remove_file(self.dir.join(name))
    }

    fn sync_dir(&self) -> io::Result<()> {
        sync_directory(&self.dir)
    }
}

struct RealFile(File);

impl DiskFile for RealFile {
    fn size(&self) -> io::Result<u64> {
        Ok(self.0.metadata()?.len())
    }

    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        self.0.read_exact_at(buffer, offset)
    }

    fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.0.write_all_at(bytes, offset)
    }

    fn sync_data(&self) -> io::Result<()> {
        self.0.sync_data()
    }
}

fn sync_directory(dir: &Path) -> io::Result<()> {
    with_descriptor(|| File::open(dir))?.sync_all()
}

/// Calls `open`, and retries for as long as the process or the machine has no file descriptor left.
fn with_descriptor(open: impl Fn() -> io::Result<File>) -> io::Result<File> {
    let is_out_of_descriptors = |error: &io::Error| {
        matches!(Errno::from_io_error(error), Some(Errno::MFILE | Errno::NFILE))
    };

    loop {
        match open() {
            Err(error) if is_out_of_descriptors(&error) => {
                tracing::warn!(%error, "out of file descriptors; the write-ahead log is waiting for one");
                std::thread::sleep(DESCRIPTOR_PAUSE);
            }
            opened => return opened,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_cannot_be_opened_twice() {
        let dir = tempfile::tempdir().unwrap();
        let first = RealDisk::open(dir.path()).unwrap();
        assert!(matches!(RealDisk::open(dir.path()), Err(LockError::InUse(_))));
        drop(first);
        RealDisk::open(dir.path()).unwrap();
    }

    #[test]
    fn a_file_waits_for_a_descriptor() {
        let attempts = std::cell::Cell::new(0);
        let opened = with_descriptor(|| {
            attempts.set(attempts.get() + 1);
            let error = [Errno::MFILE, Errno::NFILE, Errno::ACCESS][attempts.get() - 1];
            Err(error.into())
        });
        assert_eq!(opened.unwrap_err().kind(), io::ErrorKind::PermissionDenied);
        assert_eq!(attempts.get(), 3);
    }

    #[test]
    fn the_lock_file_is_not_listed() {
        let dir = tempfile::tempdir().unwrap();
        let disk = RealDisk::open(dir.path()).unwrap();
        disk.create("a").unwrap();
        assert_eq!(disk.list().unwrap(), ["a"]);
    }
}
