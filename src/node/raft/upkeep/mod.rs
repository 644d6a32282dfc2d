//! The regular work of a node: purging logs, deleting what is outdated, and scrubbing.

pub(crate) mod epoch;
pub(crate) mod maintenance;
pub(crate) mod purge;
pub(crate) mod scrubber;
pub(crate) mod sweep;
