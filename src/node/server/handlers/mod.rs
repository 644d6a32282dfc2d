//! One function for each operation of the HTTP interface.
//!
//! A request that gets here has been admitted: its caller is authenticated, the rate limits are
//! charged, and any JSON body is in memory. A handler parses the body, calls the Raft node, and
//! builds the response. It charges only the costs that admission cannot know, such as the
//! signatures in an upload.
//!
//! To add an operation, write its handler and declare it in `routes/operations.rs`.

pub(crate) mod admin;
pub(crate) mod backup;
pub(crate) mod bundles;
pub(crate) mod check;
pub(crate) mod cluster;
pub(crate) mod devices;
pub(crate) mod diagnosis;
pub(crate) mod events;
#[cfg(feature = "failpoints")]
pub(crate) mod failpoints;
pub(crate) mod fence;
pub(crate) mod import;
pub(crate) mod keys;
mod many;
pub(crate) mod metrics;
pub(crate) mod reports;
pub(crate) mod restore;
mod sender;
pub(crate) mod status_page;
pub(crate) mod tlog;
pub(crate) mod users;
pub(crate) mod version;
