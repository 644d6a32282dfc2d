//! The library behind the operator's commands: requests to admin listeners, backups, imports, and the operator's keys.

pub mod backend_key;
pub mod backup;
pub mod certificate;
pub mod http;
pub mod import;
pub mod issuer;
pub mod key_file;
pub mod nodes;
pub mod users;
