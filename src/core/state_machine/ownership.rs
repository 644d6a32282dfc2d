//! Which users belong to a shard.

use oncekey_types::HashRange;
use serde::{Deserialize, Serialize};

/// The users that a shard serves, and those that it is handing over in a split.
///
/// ```text
///            kept_from      owned.start          owned.end
/// ── adopted ────┼── released ───┼────── owned ──────┤
/// ```
///
/// None of the three bounds ever decreases. The default value describes a cluster's first shard,
/// which owns all users.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Ownership {
    /// The hashes of the users that the shard serves. It refuses commands and queries about any
    /// other user.
    pub owned: HashRange,
    /// Users with lower hashes have been adopted by another shard. Their records are no longer part
    /// of the state: nothing reads them, so each replica may delete them at any time.
    pub kept_from: u64,
}

impl Ownership {
    /// The target of a split owns nobody until it adopts its first users.
    pub(crate) const NOBODY: Self = Self { owned: HashRange::EMPTY, kept_from: 0 };

    /// The range that this shard has released. It keeps the records until it learns that the target
    /// has adopted them.
    pub fn released(self) -> HashRange {
        HashRange { start: self.kept_from, end: self.owned.start }
    }

    /// The users who are owned or released, and whose records are therefore complete.
    pub fn kept(self) -> HashRange {
        HashRange { start: self.kept_from, end: self.owned.end }
    }
}

impl Default for Ownership {
    fn default() -> Self {
        Self { owned: HashRange::ALL, kept_from: 0 }
    }
}
