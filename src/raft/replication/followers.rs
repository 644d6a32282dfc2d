//! Why the followers of a leader do not accept its entries. openraft only logs that, but the
//! `monitor` needs it to tell a slow link from one that lets no entries through.

use std::collections::BTreeMap;

use oncekey_types::NodeId;
use parking_lot::Mutex;

use crate::transport::link::CallError;

#[derive(Default)]
pub(crate) struct Followers {
    failures: Mutex<BTreeMap<NodeId, String>>,
}

impl Followers {
    pub(super) fn note_failure(&self, follower: NodeId, error: &CallError) {
        self.failures.lock().insert(follower, error.to_string());
    }

    pub(super) fn clear_failure(&self, follower: NodeId) {
        self.failures.lock().remove(&follower);
    }

    /// Why `follower` did not accept the last entries that this node sent, if it did not.
    pub(crate) fn failure(&self, follower: NodeId) -> Option<String> {
        self.failures.lock().get(&follower).cloned()
    }
}
