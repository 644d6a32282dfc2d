//! One function for each operation.

pub(crate) mod admin;
pub(crate) mod backup;
pub(crate) mod bundles;
pub(crate) mod cluster;
pub(crate) mod devices;
pub(crate) mod events;
#[cfg(feature = "failpoints")]
pub(crate) mod failpoints;
mod json_body;
pub(crate) mod metrics;
pub(crate) mod reports;
pub(crate) mod status_page;
pub(crate) mod tlog;
pub(crate) mod users;
