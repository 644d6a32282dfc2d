//! Keeps a second messenger out of a folder.

use std::{
    collections::BTreeMap,
    fs::File,
    io,
    path::{Path, PathBuf},
};

use parking_lot::Mutex;

use super::native::{Process, create_private};

const FILE_NAME: &str = "messenger.lock";

/// The folders that this process has locked, and those that its parent had locked when it forked.
static OWNERS: Mutex<BTreeMap<PathBuf, Process>> = Mutex::new(BTreeMap::new());

/// An exclusive lock on a messenger's folder. Dropping it unlocks the folder explicitly, because
/// closing the file would not release the lock while a child process has the file open, too.
pub(crate) struct FolderLock {
    file: File,
    folder: PathBuf,
    owner: Process,
    is_inherited: bool,
}

impl FolderLock {
    /// Creates `folder` if it is not there, and locks it. Returns `None` if somebody else has
    /// locked it.
    pub(crate) fn take(folder: &Path) -> io::Result<Option<Self>> {
        let path = folder.join(FILE_NAME);
        if !path.exists() {
            create_private(folder, &path)?;
        }

        let folder = folder.canonicalize()?;
        let file = File::options().write(true).open(path)?;
        match system::try_lock(&file) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(None),
            locked => locked?,
        }

        let owner = Process::current();
        let first_owner = *OWNERS.lock().entry(folder.clone()).or_insert(owner);
        Ok(Some(Self { file, folder, owner, is_inherited: !first_owner.is_current() }))
    }

    /// Whether the folder was open when this process was forked. SQLite shares the locks and the
    /// index of a file among the connections of a process, so a new connection would rely on the
    /// parent's, and could corrupt the file.
    pub(crate) fn is_inherited(&self) -> bool {
        self.is_inherited
    }
}

impl Drop for FolderLock {
    fn drop(&mut self) {
        // The child of a fork must not release its parent's lock.
        if !self.owner.is_current() {
            return;
        }

        if !self.is_inherited {
            OWNERS.lock().remove(&self.folder);
        }
        // If this fails, closing the file unlocks it.
        system::unlock(&self.file).ok();
    }
}

/// The standard library cannot lock files on Android. All Unix systems use `flock` here, so that
/// tests on Linux run the same code as phones.
#[cfg(unix)]
mod system {
    use std::{fs::File, io};

    use rustix::fs::{FlockOperation, flock};

    pub(super) fn try_lock(file: &File) -> io::Result<()> {
        Ok(flock(file, FlockOperation::NonBlockingLockExclusive)?)
    }

    pub(super) fn unlock(file: &File) -> io::Result<()> {
        Ok(flock(file, FlockOperation::Unlock)?)
    }
}

#[cfg(not(unix))]
#[allow(clippy::disallowed_methods, reason = "these methods fail only on Android")]
mod system {
    use std::{fs::File, io};

    pub(super) fn try_lock(file: &File) -> io::Result<()> {
        Ok(file.try_lock()?)
    }

    pub(super) fn unlock(file: &File) -> io::Result<()> {
        file.unlock()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_folder_is_free_again_although_a_child_process_has_inherited_its_lock() {
        let folder = tempfile::tempdir().unwrap();
        let lock = FolderLock::take(folder.path()).unwrap().unwrap();
        let _inherited = lock.file.try_clone().unwrap();
        drop(lock);
        assert!(FolderLock::take(folder.path()).unwrap().is_some());
    }
}
