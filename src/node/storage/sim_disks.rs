//! Everything that a simulated node keeps on disk, so that one call can kill it or cut its power.

use std::sync::Arc;

use parking_lot::Mutex;

use crate::disk::{SimDisk, Tear};
use crate::state::MemoryState;

/// The disks of a simulated node, in memory. Clones share them.
#[derive(Clone, Default)]
pub struct SimDisks {
    pub folder: SimDisk,
    pub log: SimDisk,
    pub state: MemoryState,
    size: Arc<Mutex<Option<u64>>>,
}

impl SimDisks {
    pub fn new() -> Self {
        Self::default()
    }

    /// Sets the disk size that the node measures. The size is not enforced, so no write fails
    /// because of it.
    pub fn set_size(&self, bytes: u64) {
        *self.size.lock() = Some(bytes);
    }

    pub fn size(&self) -> Option<u64> {
        *self.size.lock()
    }

    /// Kills the process. Unsynced writes survive.
    pub fn kill(&self) {
        self.folder.kill();
        self.log.kill();
        self.state.kill();
    }

    /// Cuts the power. `seed` determines which unsynced writes survive.
    pub fn power_cut(&self, seed: u64) {
        let tear = match seed % 4 {
            0 => Tear::LoseAll,
            1 => Tear::KeepAll,
            2 => Tear::Prefix(up_to(seed / 4, self.log.unsynced_bytes())),
            _ => Tear::Sectors(seed),
        };

        self.folder.power_cut(tear);
        self.log.power_cut(tear);
        self.state.power_cut(up_to(seed / 16, self.state.unsynced_batches()));
    }
}

/// A number from 0 to `limit`, chosen by `seed`.
fn up_to(seed: u64, limit: usize) -> usize {
    let limit = limit as u64 + 1;
    usize::try_from(seed % limit).unwrap_or_default()
}
