//! The library behind the operator's commands.
//!
//! [`nodes::Admin`] sends requests to the admin listeners of a cluster, with retries and failover.
//! [`backup`], [`fence`], [`import`] and [`users`] build on it. [`certificate`], [`key_file`],
//! [`backend_key`] and [`issuer`] read and create credentials.

pub mod authorities;
pub mod backend_key;
pub mod backup;
pub mod certificate;
pub mod fence;
pub mod http;
pub mod import;
pub mod issuer;
pub mod key_file;
mod lines;
pub mod nodes;
pub mod users;
