//! The files and processes of an operating system.

use std::{fs::File, io, path::Path};

use parking_lot::Mutex;

/// Creates the folder and the file, accessible only to their owner. SQLite gives its other files
/// the same mode.
///
/// A process that closes any descriptor of a file loses all its POSIX locks on that file
/// (sqlite.org/howtocorrupt.html, section 2.2). That includes SQLite's locks, which keep other
/// processes from writing at the same time. So this function opens the file only when it creates
/// it, and closes it before another thread can give it to SQLite.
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
    let new_folders = folder.ancestors().take_while(|ancestor| !ancestor.exists()).count();
    builder.create(&folder)?;

    let creating = CREATING.lock();
    match options.open(file) {
        Ok(created) => drop(created),
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
        Err(error) => return Err(error),
    }
    drop(creating);

    // Sync the parent folders. Otherwise a power loss could lose a new folder entry, and with it
    // every key.
    if cfg!(unix) {
        for ancestor in folder.ancestors().take(new_folders + 1) {
            File::open(ancestor)?.sync_all()?;
        }
    }
    Ok(())
}

/// Identifies the process that has opened a key store, so that use after a `fork` is detected. The
/// child of a `fork` has a copy of its memory, but neither its threads nor its locks on the files
/// of SQLite.
#[derive(Clone, Copy)]
pub(crate) struct Process(u32);

impl Process {
    pub(crate) fn current() -> Self {
        Self(std::process::id())
    }

    pub(crate) fn is_current(self) -> bool {
        self.0 == std::process::id()
    }
}
