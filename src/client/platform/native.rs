//! An operating system, with tokio.

pub(crate) use std::time::SystemTime;
use std::{
    cell::Cell,
    fs::{File, TryLockError},
    io,
    path::Path,
    sync::Arc,
};

use parking_lot::Mutex;
pub(crate) use tokio::{
    spawn,
    time::{Instant, sleep, sleep_until, timeout, timeout_at},
};

thread_local! {
    static RUNS_INLINE: Cell<bool> = const { Cell::new(false) };
}

/// Makes the clients on this thread use their key stores without a blocking thread. A simulation needs that to be
/// deterministic.
pub fn run_blocking_work_inline() {
    RUNS_INLINE.set(true);
}

/// Runs `run` on a blocking thread, and to its end even if the future is dropped. Returns `None` if the runtime is
/// shutting down.
pub(crate) async fn run_blocking<R: Send + 'static>(
    run: impl FnOnce() -> R + Send + 'static,
) -> Option<R> {
    if RUNS_INLINE.get() {
        return Some(run());
    }
    let result = Arc::new(Mutex::new(None));
    let done = Arc::clone(&result);
    // With a box, the compiler generates one kind of task instead of one for every closure, which takes it long.
    let run: Box<dyn FnOnce() + Send> = Box::new(move || *done.lock() = Some(run()));
    if let Err(error) = tokio::task::spawn_blocking(run).await
        && let Ok(panic) = error.try_into_panic()
    {
        std::panic::resume_unwind(panic);
    }
    result.lock().take()
}

/// Creates folder and file for their owner only. SQLite gives its other files the file's mode.
///
/// A process that closes any descriptor of a file loses all its POSIX locks on that file, also those of SQLite,
/// which keep other processes from changing it at the same time (sqlite.org/howtocorrupt.html, section 2.2). So
/// this opens only a file that it creates, and closes it before another thread can give it to SQLite.
pub(crate) fn create_private(folder: &Path, file: &Path) -> io::Result<()> {
    static CREATING: Mutex<()> = Mutex::new(());
    let mut options = std::fs::OpenOptions::new();
    options.write(true).create_new(true);
    let mut builder = std::fs::DirBuilder::new();
    builder.recursive(true);
    #[cfg(unix)]
    {
        use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
        options.mode(0o600);
        builder.mode(0o700);
    }
    let folder = std::path::absolute(folder)?;
    let new_folders = folder.ancestors().take_while(|it| !it.exists()).count();
    builder.create(&folder)?;
    let creating = CREATING.lock();
    match options.open(file) {
        Ok(created) => drop(created),
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
        Err(error) => return Err(error),
    }
    drop(creating);
    // Without a sync of its folder, a loss of power could lose a new name, and with it every key.
    if cfg!(unix) {
        folder.ancestors().take(new_folders + 1).try_for_each(|it| File::open(it)?.sync_all())?;
    }
    Ok(())
}

/// Unlocks the file when it is dropped. Closing it is not enough: a child process that another thread is starting has
/// the file open for a moment, and the folder would seem in use.
pub(crate) struct FolderLock(File);

impl FolderLock {
    /// Locks the file at `path`. Returns `None` if somebody else has locked it.
    pub(crate) fn take(path: &Path) -> io::Result<Option<Self>> {
        let file = File::create(path)?;
        match file.try_lock() {
            Ok(()) => Ok(Some(Self(file))),
            Err(TryLockError::WouldBlock) => Ok(None),
            Err(TryLockError::Error(error)) => Err(error),
        }
    }
}

impl Drop for FolderLock {
    fn drop(&mut self) {
        // If this fails, closing the file unlocks it.
        self.0.unlock().ok();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_folder_is_free_again_although_a_child_process_has_inherited_its_lock() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let lock = FolderLock(file.reopen().unwrap());
        lock.0.try_lock().unwrap();
        let _inherited = lock.0.try_clone().unwrap();
        drop(lock);
        file.as_file().try_lock().unwrap();
    }
}
