//! Measures the space on a node's disk. [`DiskSpace`] has the rule for what may use that space.

use std::{
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
};

use oncekey_storage::{SimDisks, disk::DiskSpace, state::StateEngine, wal::Wal};

#[derive(Clone)]
pub(crate) struct DiskGauge {
    pub(crate) folder: PathBuf,
    pub(crate) simulated: Option<SimDisks>,
    pub(crate) engine: StateEngine,
    pub(crate) wal: Wal,
    /// The size of the state at the last call of [`space`](Self::space).
    pub(crate) state_bytes: Arc<AtomicU64>,
    /// Whether the disk was [exhausted](DiskSpace::is_exhausted) at the last measurement.
    pub(crate) is_exhausted: Arc<AtomicBool>,
}

impl DiskGauge {
    pub(crate) fn space(&self) -> DiskSpace {
        let state = self.engine.disk_bytes();
        self.state_bytes.store(state, Ordering::Relaxed);
        DiskSpace { kept_log: self.wal.stats().kept_bytes, ..self.measure(state) }
    }

    /// Whether the free space is down to the reserve that uploads must leave; see
    /// [`DiskSpace::is_in_reserve`]. This uses the cached size of the state and takes one system
    /// call, so it is cheap enough for every ping and upload.
    pub(crate) fn is_in_reserve(&self) -> bool {
        self.measure(self.state_bytes.load(Ordering::Relaxed)).is_in_reserve()
    }

    /// Whether the disk was [exhausted](DiskSpace::is_exhausted) when the last ping was answered.
    /// Every append asks, so it takes no system call.
    pub(crate) fn is_exhausted(&self) -> bool {
        self.is_exhausted.load(Ordering::Relaxed)
    }

    fn measure(&self, state: u64) -> DiskSpace {
        let measured = match &self.simulated {
            Some(disks) => {
                disks.size().map(|size| DiskSpace::new(size, state + self.wal.stats().bytes))
            }
            None => DiskSpace::of(&self.folder, state).ok(),
        };
        let space = DiskSpace { state, ..measured.unwrap_or_default() };
        self.is_exhausted.store(space.is_exhausted(), Ordering::Relaxed);
        space
    }
}
