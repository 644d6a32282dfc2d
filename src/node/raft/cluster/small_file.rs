//! Reads and replaces the files of a data folder that are written as a whole.

use std::io;

use oncekey_storage::disk::Disk;

pub(super) fn read(disk: &dyn Disk, name: &str) -> io::Result<Vec<u8>> {
    let file = disk.open(name)?;
    let size = usize::try_from(file.size()?).map_err(|_| io::ErrorKind::FileTooLarge)?;
    let mut bytes = vec![0; size];
    file.read_exact_at(&mut bytes, 0)?;
    Ok(bytes)
}

/// Replaces the file in one step: a crash leaves the old one or the new one.
pub(super) fn replace(disk: &dyn Disk, name: &str, bytes: &[u8]) -> io::Result<()> {
    // Remove the draft that a crash may have left behind.
    let draft = format!("{name}.new");
    match disk.remove(&draft) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        Ok(()) | Err(_) => {}
    }

    let file = disk.create(&draft)?;
    file.write_all_at(bytes, 0)?;
    file.sync_data()?;

    disk.rename(&draft, name)?;
    disk.sync_dir()
}
