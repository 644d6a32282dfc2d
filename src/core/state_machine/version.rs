//! The cluster version, which says which commands and rules are in effect (ADR 26).

use std::fmt;

use serde::{Deserialize, Serialize};

/// A set of commands and rules of the state machines. Each version includes the earlier ones.
///
/// Replicas run different binaries during an upgrade, and must still write the same records. So a
/// binary keeps the rules of all earlier versions, and the log says which of them apply: each batch
/// carries the cluster version, which is raised only once no member can go back to a binary that
/// lacks the new version.
///
/// The first change of a command or rule after a release adds a constant here, and raises
/// [`SUPPORTED`](Self::SUPPORTED) to it. Then:
///
/// - A new rule applies only if the version in the shard's meta record has reached the constant.
///   The rules of the version `TEST` are examples.
/// - A handler sends a new command only if the node's status shows that version as active. A
///   forwarded command carries the active version to the leader, so the entry has at least that
///   version even if the leader had not heard of it.
/// - No record, entry or snapshot gets a new encoding before that version, because a node may still
///   be downgraded.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(transparent)]
pub struct ClusterVersion(pub u32);

impl ClusterVersion {
    /// The version of the first release.
    pub const FIRST: Self = Self(1);

    /// The version of release 0.2. A publish is applied whole or refused, an installation that has
    /// ended stays away, and an erasure can have a time. The first upload after a restore or an
    /// import adds no keys, a restore can remove devices, and backups are packed. Devices can have
    /// names, a fetch can skip unknown devices, and a read of a user can count its keys.
    pub const SECOND: Self = Self(2);

    /// The highest version that this binary supports.
    pub const SUPPORTED: Self = Self::SECOND;

    /// A later version that only test builds have. Its rules change what registrations and fetches
    /// write: the installation ids of a new user begin at 1000, and idempotency records last one
    /// millisecond longer.
    #[cfg(any(test, feature = "test-util"))]
    pub const TEST: Self = Self(Self::SUPPORTED.0 + 1);

    /// The highest version whose records this build can read.
    #[cfg(not(feature = "test-util"))]
    pub const READABLE: Self = Self::SUPPORTED;
    /// The highest version whose records this build can read.
    #[cfg(feature = "test-util")]
    pub const READABLE: Self = Self::TEST;
}

impl Default for ClusterVersion {
    fn default() -> Self {
        Self::FIRST
    }
}

impl fmt::Display for ClusterVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}
