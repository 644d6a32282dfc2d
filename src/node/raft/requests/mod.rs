//! The requests of clients: commands, reads and backups. Any node can take any of them.

pub(crate) mod backup;
pub(crate) mod commands;
pub(crate) mod error;
pub(crate) mod follower_read;
pub(crate) mod local_read;
pub(crate) mod queries;
pub(crate) mod quota;
pub(crate) mod remote_watch;
pub(crate) mod replica_backup;
pub(crate) mod routing;
