//! The state that a leader's replication streams share with the rest of the group: which appends
//! have failed, and which entries are being purged.

use std::collections::BTreeMap;

use oncekey_types::NodeId;
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::transport::link::CallError;

#[derive(Default)]
pub(crate) struct Followers {
    /// The error of the last append to each follower, if it failed. openraft only logs these
    /// errors, but `failover` needs them to tell a slow link from one that lets no entries
    /// through.
    failures: Mutex<BTreeMap<NodeId, String>>,
    /// The last entry that openraft was asked to purge.
    purging: watch::Sender<Option<u64>>,
}

impl Followers {
    pub(crate) fn note_purge(&self, last: u64) {
        self.purging.send_modify(|purging| *purging = Some(last).max(*purging));
    }

    /// Waits until openraft has been asked to purge the entry `index`.
    pub(super) async fn purged(&self, index: u64) {
        // This cannot fail, because `self` owns the sender.
        let _ = self.purging.subscribe().wait_for(|last| *last >= Some(index)).await;
    }

    pub(super) fn note_failure(&self, follower: NodeId, error: &CallError) {
        self.failures.lock().insert(follower, error.to_string());
    }

    pub(super) fn clear_failure(&self, follower: NodeId) {
        self.failures.lock().remove(&follower);
    }

    /// The followers that did not accept the last entries that this node sent, each with the
    /// reason.
    pub(crate) fn failures(&self) -> BTreeMap<NodeId, String> {
        self.failures.lock().clone()
    }
}
