//! Applies the rules of the [cluster version](crate::cluster::version) to the members.
//!
//! An operator sets a *target* version. Each member then *pins* it, which keeps older releases from
//! starting on its disk. When all members have pinned the target, it becomes the *active* version.

use oncekey_state_machine::ClusterVersion;
use oncekey_types::NodeId;

use super::{ClusterRefusal, ClusterResult, ClusterState};
use crate::cluster::version::NodeVersions;

impl ClusterState {
    pub(super) fn finalize(&mut self, version: ClusterVersion) -> ClusterResult {
        self.cluster.as_ref().ok_or(ClusterRefusal::NotFormed)?;
        let members = self.member_versions();
        Ok(self.version.finalize(version, &members)?)
    }

    pub(super) fn advance_version(&mut self) {
        let members = self.member_versions();
        self.version.advance(&members);
    }

    /// Refuses to admit `node` if it has not pinned the target version. A node that is already a
    /// member passes, because the version does not become active until that member has pinned it.
    pub(super) fn check_version_of(&self, node: NodeId) -> ClusterResult {
        if self.nodes.contains_key(&node) && !self.is_admitted(node) {
            self.version.check_new_member(node, self.versions_of(node))?;
        }
        Ok(())
    }

    /// The versions that `node` has announced. For an initial member that has not announced itself
    /// yet, we assume the active version, which it pinned when the cluster was formed.
    pub(crate) fn versions_of(&self, node: NodeId) -> NodeVersions {
        let info = self.nodes.get(&node).and_then(|record| record.info.as_ref());
        let active = self.version.active;
        info.map_or(NodeVersions { supported: active, pinned: active }, |info| info.versions)
    }

    /// The versions of all members. Learners and draining or lost nodes count too, because each of
    /// them may apply entries.
    fn member_versions(&self) -> Vec<(NodeId, NodeVersions)> {
        self.admitted().map(|node| (node, self.versions_of(node))).collect()
    }
}
