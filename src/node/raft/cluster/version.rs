//! How the membership group raises the cluster version (ADR 26).
//!
//! Each batch in a shard's log carries the cluster version, which says by which rules it is
//! applied. So the version may rise only when no member can start a program that lacks it.
//!
//! What a node has announced about its program may be out of date, because the node can be
//! downgraded at any moment. So the version rises in two steps. An operator's command only sets a
//! *target*. Each member whose program supports it then *pins* its data folder to that version,
//! which keeps earlier programs from starting on it, and announces that. The entry with the last of
//! these announcements makes the version *active*.
//!
//! So no member ever gets an entry of a version that its program does not support. A member that
//! was downgraded between the two steps pins nothing: it serves as before, and holds the version
//! back until it is upgraded or removed.

use oncekey_state_machine::ClusterVersion;
use oncekey_types::NodeId;
use serde::{Deserialize, Serialize};

/// The versions of one node.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct NodeVersions {
    /// The highest version that the node's program supports.
    pub supported: ClusterVersion,
    /// A program that does not support this version refuses to start on the node's data folder. The
    /// value never decreases.
    pub pinned: ClusterVersion,
}

impl NodeVersions {
    /// Whether the node supports `target` and has not pinned it yet.
    pub(crate) fn should_pin(self, target: ClusterVersion) -> bool {
        self.pinned < target && target <= self.supported
    }
}

/// The versions of a cluster. Neither ever decreases.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct VersionState {
    /// The version that is in effect. Every member has pinned it.
    pub active: ClusterVersion,
    /// The version that an operator has asked for; at least the active one.
    pub target: ClusterVersion,
}

/// A node's program lacks a version, or the node has not pinned it.
#[derive(
    Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize, thiserror::Error,
)]
pub enum VersionRefusal {
    #[error(
        "the program of node {node} supports cluster versions up to {supported}, but {needed} is needed: \
         upgrade that node; see docs/operate/upgrade.md#upgrade"
    )]
    Unsupported { node: NodeId, supported: ClusterVersion, needed: ClusterVersion },
    #[error(
        "node {node} has not confirmed cluster version {needed} yet: make sure that it runs, and try again"
    )]
    NotPinned { node: NodeId, needed: ClusterVersion },
}

impl VersionState {
    /// The state of a cluster whose initial members have all pinned `version`.
    pub(crate) fn starting_at(version: ClusterVersion) -> Self {
        Self { active: version, target: version }
    }

    /// Sets the target, if all `members` have announced a program that supports it.
    pub(crate) fn finalize(
        &mut self,
        version: ClusterVersion,
        members: &[(NodeId, NodeVersions)],
    ) -> Result<(), VersionRefusal> {
        if version <= self.target {
            return Ok(());
        }
        for (node, versions) in members {
            check_support(*node, *versions, version)?;
        }
        self.target = version;
        Ok(())
    }

    /// Activates the target once all `members` have pinned it.
    pub(crate) fn advance(&mut self, members: &[(NodeId, NodeVersions)]) {
        if members.iter().all(|(_, versions)| versions.pinned >= self.target) {
            self.active = self.target;
        }
    }

    /// Refuses a new member unless it has pinned the target, because it gets entries as soon as it
    /// is admitted.
    pub(crate) fn check_new_member(
        self,
        node: NodeId,
        versions: NodeVersions,
    ) -> Result<(), VersionRefusal> {
        check_support(node, versions, self.target)?;
        if versions.pinned < self.target {
            return Err(VersionRefusal::NotPinned { node, needed: self.target });
        }
        Ok(())
    }
}

fn check_support(
    node: NodeId,
    NodeVersions { supported, .. }: NodeVersions,
    needed: ClusterVersion,
) -> Result<(), VersionRefusal> {
    if supported < needed {
        return Err(VersionRefusal::Unsupported { node, supported, needed });
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    const OLD: ClusterVersion = ClusterVersion(1);
    const NEW: ClusterVersion = ClusterVersion(2);
    const EARLIER: NodeVersions = NodeVersions { supported: OLD, pinned: OLD };
    const UPGRADED: NodeVersions = NodeVersions { supported: NEW, pinned: OLD };
    const PINNED: NodeVersions = NodeVersions { supported: NEW, pinned: NEW };

    fn members(versions: [NodeVersions; 2]) -> Vec<(NodeId, NodeVersions)> {
        (1..).map(NodeId).zip(versions).collect()
    }

    #[test]
    fn a_version_becomes_active_with_the_last_pin_and_never_falls() {
        let mut state = VersionState::starting_at(OLD);
        state.finalize(NEW, &members([UPGRADED, EARLIER])).unwrap_err();
        assert_eq!(state.target, OLD);
        state.finalize(NEW, &members([UPGRADED, UPGRADED])).unwrap();
        state.advance(&members([PINNED, UPGRADED]));
        assert_eq!(state.active, OLD);
        state.advance(&members([PINNED, PINNED]));
        assert_eq!(state.active, NEW);

        // A command or an announcement may be committed late.
        state.finalize(OLD, &members([PINNED, PINNED])).unwrap();
        state.advance(&members([PINNED, EARLIER]));
        assert_eq!(state, VersionState::starting_at(NEW));
    }

    #[test]
    fn a_new_member_must_have_pinned_the_target() {
        let state = VersionState { active: OLD, target: NEW };
        let check = |versions| state.check_new_member(NodeId(4), versions);
        assert!(matches!(check(EARLIER), Err(VersionRefusal::Unsupported { .. })));
        assert!(matches!(check(UPGRADED), Err(VersionRefusal::NotPinned { .. })));
        assert_eq!(check(PINNED), Ok(()));
    }
}
