//! A simulated disk in memory that loses unsynced writes at a power cut.
//!
//! It is deterministic. Every operation that changes the disk has a number, so a test can inject a
//! fault at each of them.

mod device;

use std::io;
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};

pub use self::device::Tear;
use self::device::{Device, Fault, Inode, Stopped, UnsyncedChange};
use super::{Disk, DiskFile};

/// A simulated disk, as a test controls it. Clones share the disk.
#[derive(Clone, Default)]
pub struct SimDisk {
    device: Arc<Mutex<Device>>,
}

/// A [`SimDisk`], as a process sees it. Fails after the process is killed or the power is
/// cut.
#[derive(Clone)]
pub struct SimMount {
    disk: SimDisk,
    boot: u64,
}

impl SimDisk {
    pub fn new() -> Self {
        Self::default()
    }

    pub fn mount(&self) -> SimMount {
        SimMount { disk: self.clone(), boot: self.device.lock().boot }
    }

    /// Number of operations so far that change the disk: writes, syncs and directory changes.
    pub fn operations(&self) -> u64 {
        self.device.lock().operations
    }

    /// Stops the machine at the operation with this number, starting at 0. It and all later
    /// operations fail until the [power is cut](Self::power_cut), which may tear the write.
    pub fn crash_at(&self, operation: u64) {
        self.device.lock().faults.insert(operation, Fault::Crash);
    }

    /// Makes the operation with this number fail. A failed write leaves half of its bytes. After a
    /// failed sync the writes are visible but never become durable, not even by a later sync, as on
    /// Linux.
    pub fn fail_at(&self, operation: u64) {
        self.device.lock().faults.insert(operation, Fault::Error);
    }

    /// Makes writes fail with [`io::ErrorKind::StorageFull`] if all files together would exceed
    /// `bytes`.
    pub fn set_capacity(&self, bytes: u64) {
        self.device.lock().capacity = Some(bytes);
    }

    /// Number of unsynced bytes: the maximum for [`Tear::Prefix`].
    pub fn unsynced_bytes(&self) -> usize {
        self.device.lock().unsynced.iter().map(UnsyncedChange::bytes).sum()
    }

    /// Cuts the power: invalidates all mounts and open files, loses unsynced changes except for
    /// `tear`, and clears planned faults.
    pub fn power_cut(&self, tear: Tear) {
        let mut device = self.device.lock();
        device.power_cut(tear);
        device.end_process();
    }

    /// Kills the process: invalidates all mounts and open files and clears planned faults. Unsynced
    /// changes survive.
    pub fn kill(&self) {
        self.device.lock().end_process();
    }

    /// An independent copy of the disk.
    pub fn fork(&self) -> Self {
        let mut device = self.device.lock().clone();
        device.boot += 1;
        Self { device: Arc::new(Mutex::new(device)) }
    }

    /// Flips one bit of a file, on the device and in the page cache. Does nothing beyond the end.
    pub fn flip_bit(&self, name: &str, byte: usize, bit: u8) {
        let mut device = self.device.lock();
        let Some(&inode) = device.names.get(name) else {
            return;
        };

        let Inode { durable, visible } = &mut device.inodes[inode];
        for bytes in [durable, visible] {
            if let Some(byte) = bytes.get_mut(byte) {
                *byte ^= 1 << (bit % 8);
            }
        }
    }

    /// The names of all files, including unsynced changes.
    pub fn names(&self) -> Vec<String> {
        self.device.lock().names.keys().cloned().collect()
    }

    /// The content of a file, including unsynced writes.
    pub fn content(&self, name: &str) -> Option<Vec<u8>> {
        let device = self.device.lock();
        device.names.get(name).map(|&inode| device.inodes[inode].visible.clone())
    }
}

impl SimMount {
    /// The device, if the process has not been killed.
    fn device(&self) -> io::Result<MutexGuard<'_, Device>> {
        let device = self.disk.device.lock();
        if device.boot == self.boot {
            Ok(device)
        } else {
            Err(io::Error::other("the process has ended"))
        }
    }

    fn file(&self, inode: usize) -> Arc<dyn DiskFile> {
        Arc::new(SimFile { mount: self.clone(), inode })
    }
}

impl Disk for SimMount {
    fn open_files_max(&self) -> u64 {
        u64::MAX
    }

    fn list(&self) -> io::Result<Vec<String>> {
        let device = self.device()?;
        device.check_alive()?;
        Ok(device.names.keys().cloned().collect())
    }

    fn create(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        let mut device = self.device()?;
        device.begin()?;
        if device.names.contains_key(name) {
            return Err(io::ErrorKind::AlreadyExists.into());
        }

        let inode = device.inodes.len();
        device.inodes.push(Inode::default());
        device.change_names(None, Some((name, inode)));
        Ok(self.file(inode))
    }

    fn open(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        let device = self.device()?;
        device.check_alive()?;
        let inode = device.inode(name)?;
        Ok(self.file(inode))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        let mut device = self.device()?;
        device.begin()?;
        let inode = device.inode(from)?;
        device.change_names(Some(from), Some((to, inode)));
        Ok(())
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        let mut device = self.device()?;
        device.begin()?;
        device.inode(name)?;
        device.change_names(Some(name), None);
        Ok(())
    }

    fn sync_dir(&self) -> io::Result<()> {
        let mut device = self.device()?;
        device.begin()?;
        device.durable_names = device.names.clone();
        device.unsynced.retain(|change| matches!(change, UnsyncedChange::Write { .. }));
        Ok(())
    }
}

struct SimFile {
    mount: SimMount,
    inode: usize,
}

impl DiskFile for SimFile {
    fn size(&self) -> io::Result<u64> {
        let device = self.mount.device()?;
        device.check_alive()?;
        Ok(device.inodes[self.inode].visible.len() as u64)
    }

    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        let device = self.mount.device()?;
        device.check_alive()?;

        let start = index(offset)?;
        let bytes = &device.inodes[self.inode].visible;
        match bytes.get(start..start + buffer.len()) {
            Some(bytes) => {
                buffer.copy_from_slice(bytes);
                Ok(())
            }
            None => Err(io::ErrorKind::UnexpectedEof.into()),
        }
    }

    fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        let mut device = self.mount.device()?;
        let offset = index(offset)?;
        if let Err(stopped) = device.begin() {
            match stopped {
                Stopped::Before => {}
                Stopped::Crashing => device.write(self.inode, offset, bytes),
                Stopped::Failing => device.write(self.inode, offset, &bytes[..bytes.len() / 2]),
            }
            return Err(stopped.into());
        }

        device.check_space(self.inode, offset + bytes.len())?;
        device.write(self.inode, offset, bytes);
        Ok(())
    }

    fn sync_data(&self) -> io::Result<()> {
        let mut device = self.mount.device()?;
        let inode = self.inode;
        match device.begin() {
            Ok(()) => device.make_durable(inode),
            Err(Stopped::Failing) => {
                device.unsynced.retain(|change| !change.is_write_to(inode));
                return Err(Stopped::Failing.into());
            }
            Err(stopped) => return Err(stopped.into()),
        }
        Ok(())
    }
}

fn index(offset: u64) -> io::Result<usize> {
    usize::try_from(offset).map_err(|_| io::ErrorKind::FileTooLarge.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn disk_with_synced_file() -> (SimDisk, Arc<dyn DiskFile>) {
        let disk = SimDisk::new();
        let file = disk.mount().create("a").unwrap();
        file.write_all_at(b"one", 0).unwrap();
        file.sync_data().unwrap();
        disk.mount().sync_dir().unwrap();
        (disk, file)
    }

    #[test]
    fn a_power_cut_loses_what_was_not_synced() {
        let (disk, file) = disk_with_synced_file();
        file.write_all_at(b"two", 3).unwrap();
        disk.mount().create("b").unwrap();
        disk.power_cut(Tear::LoseAll);
        assert_eq!(disk.content("a").unwrap(), b"one");
        assert_eq!(disk.names(), ["a"]);
        assert!(file.sync_data().is_err(), "a handle from before the cut is invalid");
    }

    #[test]
    fn a_torn_write_keeps_its_first_bytes() {
        let (disk, file) = disk_with_synced_file();
        file.write_all_at(b"two", 3).unwrap();
        assert_eq!(disk.unsynced_bytes(), 3);
        disk.power_cut(Tear::Prefix(2));
        assert_eq!(disk.content("a").unwrap(), b"onetw");
    }

    #[test]
    fn a_file_with_an_unsynced_name_is_lost_even_when_its_bytes_are_synced() {
        let disk = SimDisk::new();
        let file = disk.mount().create("a").unwrap();
        file.write_all_at(b"one", 0).unwrap();
        file.sync_data().unwrap();
        disk.power_cut(Tear::LoseAll);
        assert!(disk.names().is_empty());
    }

    #[test]
    fn writes_of_a_failed_sync_are_visible_but_never_durable() {
        let (disk, file) = disk_with_synced_file();
        file.write_all_at(b"two", 3).unwrap();
        disk.fail_at(disk.operations());
        file.sync_data().unwrap_err();
        assert_eq!(disk.content("a").unwrap(), b"onetwo");
        file.sync_data().unwrap();
        disk.power_cut(Tear::KeepAll);
        assert_eq!(disk.content("a").unwrap(), b"one");
    }

    #[test]
    fn a_write_to_a_full_disk_fails() {
        let (disk, file) = disk_with_synced_file();
        disk.set_capacity(4);
        let error = file.write_all_at(b"two", 3).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::StorageFull);
    }

    #[test]
    fn a_crash_stops_everything_until_the_power_is_cut() {
        let (disk, file) = disk_with_synced_file();
        disk.crash_at(disk.operations());
        file.write_all_at(b"two", 3).unwrap_err();
        file.sync_data().unwrap_err();
        disk.mount().list().unwrap_err();
        disk.power_cut(Tear::KeepAll);
        assert_eq!(disk.content("a").unwrap(), b"onetwo");
    }
}
