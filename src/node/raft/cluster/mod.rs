//! Who this node is, who belongs to its cluster, and which nodes hold which shard.

pub(crate) mod exclusion;
pub(crate) mod fence;
pub(crate) mod identity;
pub(crate) mod initial_members;
pub(crate) mod known_members;
pub(crate) mod member;
pub(crate) mod not_a_member;
pub(crate) mod placement;
mod small_file;
pub(crate) mod state;
pub(crate) mod version;
