//! The file interface of the write-ahead log.
//!
//! Writes to a file are durable once [`DiskFile::sync_data`] has returned. The creation, renaming
//! or removal of a file is durable once [`Disk::sync_dir`] has returned. Before that, any part of
//! them may be lost. After a failed sync the content of the device is unknown, so the caller must
//! stop.

mod real;
mod sim;
mod space;

use std::io;
use std::sync::Arc;

pub use real::{LockError, RealDisk};
pub use sim::{SimDisk, SimMount, Tear};
pub use space::DiskSpace;

/// One directory of files. Any function can fail with an error of the file system.
pub trait Disk: Send + Sync + 'static {
    fn list(&self) -> io::Result<Vec<String>>;

    /// Creates an empty file. Fails with [`io::ErrorKind::AlreadyExists`] if there is one.
    fn create(&self, name: &str) -> io::Result<Arc<dyn DiskFile>>;

    /// Opens an existing file. Fails with [`io::ErrorKind::NotFound`] if there is none.
    fn open(&self, name: &str) -> io::Result<Arc<dyn DiskFile>>;

    /// Renames a file. Open handles stay valid.
    fn rename(&self, from: &str, to: &str) -> io::Result<()>;

    /// Removes a file. Open handles stay valid. Fails with [`io::ErrorKind::NotFound`] if there is
    /// none.
    fn remove(&self, name: &str) -> io::Result<()>;

    /// Makes every creation, renaming and removal so far durable.
    fn sync_dir(&self) -> io::Result<()>;

    /// How many of its files may be open at once.
    fn open_files_max(&self) -> u64;
}

/// An open file, read and written by position. Any function can fail with an error of the file
/// system.
pub trait DiskFile: Send + Sync {
    fn size(&self) -> io::Result<u64>;

    /// Fills `buffer` with the bytes at `offset`. Fails with [`io::ErrorKind::UnexpectedEof`] if
    /// the file ends before the buffer is full.
    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()>;

    /// Writes all of `bytes` at `offset`, extending the file if necessary. After an error, such as
    /// [`io::ErrorKind::StorageFull`], any part may have been written.
    fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()>;

    /// Makes every write to this file so far durable, including its new length.
    fn sync_data(&self) -> io::Result<()>;
}
