//! The end-to-end tests of the second tier. They share one test program, so that they run in
//! parallel. Those with other people's libraries and servers are in `tests/interop`.

mod access_keys;
mod backups_and_splits;
mod book;
mod class;
mod commands;
mod compose;
mod connection_flood;
mod defaults;
mod demo;
mod device_commands;
#[cfg(target_os = "linux")]
mod disk_faults;
mod disk_lost;
mod drained;
mod erased;
mod formation;
#[cfg(target_os = "linux")]
mod formats;
#[cfg(target_os = "linux")]
mod growth;
mod lagging;
mod later_version;
mod moved;
mod observability;
mod operator;
#[cfg(target_os = "linux")]
mod privacy;
#[cfg(target_os = "linux")]
mod production;
mod recovery;
#[cfg(target_os = "linux")]
mod released;
mod removed;
mod restored_log;
mod rolled_back;
mod self_repair;
mod structure;
mod support;
mod threat_model;
mod transparency;
#[cfg(target_os = "linux")]
mod upgraded;
mod users;
