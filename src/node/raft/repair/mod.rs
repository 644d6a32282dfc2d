//! Finds damage in a replica, and replaces its state by a snapshot.

pub(crate) mod compare;
pub(crate) mod scrub;
pub(crate) mod snapshots;
