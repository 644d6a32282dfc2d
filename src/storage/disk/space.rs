//! Free space of a file system.

use std::io;
use std::path::Path;

/// Size and free space of a file system, as far as unprivileged processes can use it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct DiskSpace {
    pub total: u64,
    pub free: u64,
}

impl DiskSpace {
    /// The space of the file system that contains `folder`. Does no disk I/O.
    ///
    /// # Errors
    ///
    /// When the folder does not exist.
    pub fn of(folder: &Path) -> io::Result<Self> {
        let stat = rustix::fs::statvfs(folder)?;
        Ok(Self {
            total: stat.f_frsize.saturating_mul(
                stat.f_blocks.saturating_sub(stat.f_bfree).saturating_add(stat.f_bavail),
            ),
            free: stat.f_frsize.saturating_mul(stat.f_bavail),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_system_has_free_space() {
        let folder = tempfile::tempdir().unwrap();
        let space = DiskSpace::of(folder.path()).unwrap();
        assert!(0 < space.free && space.free <= space.total, "{space:?}");
        assert!(DiskSpace::of(&folder.path().join("missing")).is_err());
    }
}
