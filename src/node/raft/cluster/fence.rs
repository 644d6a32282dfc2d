//! Stops a cluster from acknowledging writes, so that a last backup has all of them.
//!
//! A cluster is fenced when it is about to be replaced, often because it has lost its quorum. So
//! the fence is in no log. Each node keeps it in a file, and takes a later one from the reports of
//! the others.
//!
//! A fenced node acknowledges no command of a client. It also takes neither commands nor log
//! entries from a node that is not known to be fenced. So a node that has missed the fence can
//! acknowledge writes only if such nodes are a quorum by themselves.

use std::{collections::BTreeMap, io, sync::Arc};

use oncekey_storage::disk::Disk;
use oncekey_types::{NodeId, TimestampMs};
use parking_lot::{Mutex, RwLock, RwLockUpgradableReadGuard};
use serde::{Deserialize, Serialize};

use crate::cluster::small_file;

const FILE: &str = "fence.json";

/// An operator's last decision about the fence. Of two, the later one holds.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize, Deserialize)]
pub struct FenceState {
    pub decided: TimestampMs,
    pub is_fenced: bool,
}

pub(crate) struct Fence {
    disk: Arc<dyn Disk>,
    own: RwLock<FenceState>,
    /// What the other nodes have reported.
    others: Mutex<BTreeMap<NodeId, FenceState>>,
}

impl Fence {
    /// Reads the fence of the data folder `disk`, which has none at first.
    pub(crate) fn open(disk: Arc<dyn Disk>) -> Result<Self, String> {
        let own = match small_file::read(&*disk, FILE) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(FenceState::default()),
            bytes => bytes.and_then(|bytes| Ok(serde_json::from_slice(&bytes)?)),
        };
        let own = own.map_err(|error| {
            format!("cannot read {FILE} in the data folder ({error}); delete it, and the node takes the fence from the others")
        })?;
        Ok(Self { disk, own: RwLock::new(own), others: Mutex::default() })
    }

    pub(crate) fn state(&self) -> FenceState {
        *self.own.read()
    }

    /// Takes the `state` if it is later than ours. Blocks for a sync.
    pub(crate) fn adopt(&self, state: FenceState) -> io::Result<()> {
        let own = self.own.upgradable_read();
        if state <= *own {
            return Ok(());
        }

        small_file::replace(&*self.disk, FILE, &serde_json::to_vec(&state)?)?;
        *RwLockUpgradableReadGuard::upgrade(own) = state;
        if state.is_fenced {
            tracing::warn!("the cluster is fenced, so this node acknowledges no more writes");
        } else {
            tracing::info!("the fence is lifted");
        }
        Ok(())
    }

    pub(crate) fn note(&self, node: NodeId, state: FenceState) {
        self.others.lock().insert(node, state);
    }

    /// Whether `node` has reported the same state as ours.
    pub(crate) fn is_shared_by(&self, node: NodeId) -> bool {
        self.others.lock().get(&node) == Some(&self.state())
    }

    /// Refuses the commands and log entries of a `node` that might acknowledge them.
    pub(crate) fn admits(&self, node: NodeId) -> bool {
        !self.state().is_fenced || self.is_shared_by(node)
    }
}
