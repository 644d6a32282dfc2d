//! What openraft writes, reads and sends: log, state machine, snapshots and network.

pub(crate) mod applier;
pub(crate) mod backlog;
pub(crate) mod claims;
pub(crate) mod codec;
pub(crate) mod comparison;
pub(crate) mod followers;
pub(crate) mod integrity;
pub(crate) mod log_clock;
pub(crate) mod log_store;
pub(crate) mod metas;
pub(crate) mod metrics;
pub(crate) mod network;
pub(crate) mod outgoing;
pub(crate) mod plausible;
pub(crate) mod records;
pub(crate) mod snapshot;
pub(crate) mod staging_space;
pub(crate) mod state_machine;
#[cfg(test)]
mod storage_suite;
pub(crate) mod transfer;
pub(crate) mod types;
pub(crate) mod watchers;
pub(crate) mod window;
