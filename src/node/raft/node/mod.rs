//! A node: its start, requests of clients and other nodes, splits, and its status.

pub(crate) mod backup;
pub(crate) mod config;
pub(crate) mod count;
pub(crate) mod disk;
mod epoch;
pub(crate) mod error;
pub(crate) mod follower_read;
mod group_builder;
pub(crate) mod growth;
pub(crate) mod local_read;
pub(crate) mod maintenance;
pub(crate) mod operations;
pub(crate) mod protocol;
mod purge;
mod quota;
mod recovery;
pub(crate) mod remote_watch;
mod replica_backup;
pub(crate) mod reports;
pub(crate) mod requests;
pub(crate) mod routing;
pub(crate) mod running;
pub(crate) mod scrubber;
pub(crate) mod service;
mod split;
pub(crate) mod start;
pub(crate) mod status;
