//! Forming a cluster, joining it, and moving replicas between its nodes.
//!
//! `group` is the membership group, which decides on these changes, whereas `groups` holds all Raft
//! groups of this node. `moved` finds members whose address has changed, and `discard` deletes
//! replicas that have moved to other nodes.

pub(crate) mod bootstrap;
pub(crate) mod discard;
pub(crate) mod fencing;
pub(crate) mod group;
pub(crate) mod groups;
pub(crate) mod health;
pub(crate) mod join;
pub(crate) mod moved;
pub(crate) mod plan;
pub(crate) mod rebalancer;
pub(crate) mod standby;
#[cfg(test)]
mod tests;
pub(crate) mod upgrade;
pub(crate) mod usage;
