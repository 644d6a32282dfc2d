//! The one rule for disk space: keep disks below 80%.
//!
//! | used | what happens |
//! |---|---|
//! | 75% | Garbage collection also takes files with little garbage. |
//! | 80% | The *headroom* begins. An alarm is raised, and only a repair places data on the disk. |
//! | 85% | The log is no longer kept for absent replicas. |
//! | 90% | The *reserve* begins. No copy of a shard is fetched. A shard whose quorum needs this disk refuses new keys. |
//! | 95% | The disk is *exhausted*. A replica that its shard can do without takes no more entries. |
//!
//! The planner, snapshots, the log, garbage collection, the quota and the alarm all ask
//! [`DiskSpace`].
//!
//! The reserve is capped at 4 GiB, because the work that may use it does not grow with the size of
//! a shard. A received snapshot is as large as its shard, but it may not use the reserve. The
//! headroom is not capped, because it must hold all that is written during the hours in which a
//! snapshot is sent.

use std::{fs, io, os::unix::fs::MetadataExt as _, path::Path};

use serde::{Deserialize, Serialize};

/// Enough for a segment of the log, a flush, and a step of a compaction or a collection.
const RESERVE_MIN_BYTES: u64 = 32 << 20;
const RESERVE_MAX_BYTES: u64 = 4 << 30;
/// The headroom of a node without data, on a large disk that other programs have filled.
const SHARED_HEADROOM_BYTES: u64 = 4 << 30;

/// How many levels of folders a data folder has.
const FOLDER_DEPTH: u32 = 5;

/// The space on a node's disk in bytes, as far as unprivileged processes can use it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct DiskSpace {
    pub total: u64,
    pub free: u64,
    /// The bytes that the node's replicas take.
    pub state: u64,
    /// The bytes of the log that are kept for absent replicas, and can be purged when space is
    /// short.
    pub kept_log: u64,
}

/// An empty disk of 1 TiB. It stands in for a disk that cannot be measured, and restricts nothing.
impl Default for DiskSpace {
    fn default() -> Self {
        Self::new(1 << 40, 0)
    }
}

impl DiskSpace {
    /// A disk that holds nothing but `state`.
    pub fn new(total: u64, state: u64) -> Self {
        Self { total, free: total.saturating_sub(state), state, kept_log: 0 }
    }

    /// Measures the file system of `folder`, in which replicas take `state` bytes. Does no disk
    /// I/O.
    ///
    /// # Errors
    ///
    /// When the folder does not exist, or its file system reports no size.
    pub fn of(folder: &Path, state: u64) -> io::Result<Self> {
        let stat = rustix::fs::statvfs(folder)?;
        if stat.f_blocks == 0 {
            return Err(io::ErrorKind::Unsupported.into());
        }

        let used = stat.f_frsize.saturating_mul(stat.f_blocks.saturating_sub(stat.f_bfree));
        let free = stat.f_frsize.saturating_mul(stat.f_bavail);
        Ok(Self { total: used.saturating_add(free), free, state, kept_log: 0 })
    }

    /// Checks that [`Self::of`] measures the disk of every file in the data `folder`.
    ///
    /// # Errors
    ///
    /// When its file system reports no size, or when a link or a mount puts a part of it on another
    /// file system. That disk could fill up without an alarm.
    pub fn check_measurable(folder: &Path) -> io::Result<()> {
        let shown = folder.display();
        Self::of(folder, 0).map_err(|error| {
            io::Error::other(format!(
                "cannot measure the free space in {shown} ({error}); put node.data_dir on a file \
                 system that reports its size"
            ))
        })?;

        let device = fs::metadata(folder)?.dev();
        let mut parts = vec![(folder.join("log"), 1), (folder.join("state"), 1)];
        while let Some((part, depth)) = parts.pop() {
            // A part may not exist yet, and a running node may delete one at any time.
            let Some(metadata) = fs::metadata(&part).ok().filter(fs::Metadata::is_dir) else {
                continue;
            };
            if metadata.dev() != device {
                return Err(io::Error::other(format!(
                    "{} is on another file system than {shown}, so its disk could fill up \
                     unnoticed; keep all of node.data_dir on one file system",
                    part.display()
                )));
            }

            if depth < FOLDER_DEPTH {
                let entries = fs::read_dir(&part).into_iter().flatten().flatten();
                parts.extend(entries.map(|entry| (entry.path(), depth + 1)));
            }
        }
        Ok(())
    }

    /// The bytes that should stay free: a fifth of the disk. That is too much to ask of a large
    /// disk that other programs fill, such as a laptop's. So the headroom is at most 4 GiB plus a
    /// quarter of what the node's replicas take.
    pub fn headroom(self) -> u64 {
        let own_part = self.state / 4 + SHARED_HEADROOM_BYTES;
        (self.total / 5).min(own_part).max(RESERVE_MIN_BYTES * 5 / 4)
    }

    /// The last free bytes, which are left to fetches, erasures and the engine's own work.
    pub fn reserve(self) -> u64 {
        (self.headroom() / 2).clamp(RESERVE_MIN_BYTES, RESERVE_MAX_BYTES)
    }

    /// The disk as it would be after its replicas have grown by `bytes` and the kept log is purged.
    #[must_use]
    pub fn with_added(self, bytes: u64) -> Self {
        Self {
            total: self.total,
            free: self.free.saturating_add(self.kept_log).saturating_sub(bytes),
            state: self.state.saturating_add(bytes),
            kept_log: 0,
        }
    }

    /// Whether the headroom would still be free after adding `bytes`.
    pub fn fits(self, bytes: u64) -> bool {
        let after = self.with_added(bytes);
        after.free >= after.headroom()
    }

    /// Whether less than the reserve would be free even after the kept log is purged.
    pub fn is_almost_full(self) -> bool {
        !self.fits_repair(0)
    }

    /// Whether the reserve would still be free after adding `bytes`.
    pub fn fits_repair(self, bytes: u64) -> bool {
        !self.with_added(bytes).is_in_reserve()
    }

    /// Whether garbage should be collected even where there is little of it.
    pub fn is_under_pressure(self) -> bool {
        self.free < self.headroom() / 4 * 5
    }

    /// How many bytes of the log that is kept for absent replicas must be purged now.
    pub fn log_excess(self) -> u64 {
        self.headroom().midpoint(self.reserve()).saturating_sub(self.free)
    }

    /// Whether the disk has no room for new keys.
    pub fn is_in_reserve(self) -> bool {
        self.free < self.reserve()
    }

    /// Whether less than half of the reserve is left.
    pub fn is_exhausted(self) -> bool {
        self.free < self.reserve() / 2
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MB: u64 = 1_000_000;
    const GB: u64 = 1000 * MB;

    #[test]
    fn a_file_system_has_free_space() {
        let folder = tempfile::tempdir().unwrap();
        let space = DiskSpace::of(folder.path(), 0).unwrap();
        assert!(0 < space.free && space.free <= space.total, "{space:?}");
        assert!(DiskSpace::of(&folder.path().join("missing"), 0).is_err());
    }

    #[test]
    fn a_data_folder_with_a_part_on_another_file_system_is_refused() {
        let folder = tempfile::tempdir().unwrap();
        let part = folder.path().join("state/fjall");
        fs::create_dir(folder.path().join("state")).unwrap();
        DiskSpace::check_measurable(folder.path()).unwrap();

        std::os::unix::fs::symlink("/dev", &part).unwrap();
        let error = DiskSpace::check_measurable(folder.path()).unwrap_err().to_string();
        assert!(error.starts_with(&format!("{} is on another", part.display())), "{error}");
    }

    #[test]
    fn a_node_below_80_percent_can_be_replaced_by_an_equal_one() {
        for total in [250 * MB, 1500 * MB, 130 * GB, 2000 * GB] {
            let empty = DiskSpace::new(total, 0);
            assert!(empty.fits(total / 100 * 79), "{total}");
            assert!(!empty.fits(total / 100 * 81), "{total}");
            assert!(empty.fits_repair(total / 100 * 85), "{total}");
            assert!(!empty.fits_repair(total), "{total}");
        }
    }

    #[test]
    fn garbage_and_the_log_give_way_before_keys_are_refused() {
        for total in [100 * MB, 1500 * MB, 130 * GB, 2000 * GB] {
            let first = |is_reached: fn(DiskSpace) -> bool| {
                (0..1000).find(|used| is_reached(DiskSpace::new(total, total / 1000 * used)))
            };
            let steps = [
                first(DiskSpace::is_under_pressure),
                first(|space| !space.fits(0)),
                first(|space| space.log_excess() > 0),
                first(DiskSpace::is_in_reserve),
                first(DiskSpace::is_exhausted),
            ];
            assert!(steps.map(Option::unwrap).is_sorted_by(|a, b| a < b), "{total}: {steps:?}");
        }
    }

    #[test]
    fn the_kept_log_raises_no_alarm() {
        let space = DiskSpace { total: 100 * GB, free: 17 * GB, state: 75 * GB, kept_log: 8 * GB };
        assert!(space.fits(0));
    }

    #[test]
    fn a_small_cluster_runs_on_a_nearly_full_laptop() {
        for total in [128 * GB, 2000 * GB] {
            let space = DiskSpace { total, free: total / 20, state: 100 * MB, kept_log: 0 };
            assert!(space.fits(100 * MB) && !space.is_under_pressure(), "{total}");
        }
    }
}
