//! End-to-end tests with real processes. They share one test binary, so that they run in parallel.

mod access_keys;
mod all_killed;
mod backups_and_splits;
mod book;
mod chat;
mod commands;
mod compose;
mod compromised_node;
mod connection_flood;
mod damaged;
mod demo;
mod device_commands;
#[cfg(target_os = "linux")]
mod disk_faults;
mod disk_lost;
mod drained;
mod erased;
mod events;
mod examples;
mod formation;
#[cfg(target_os = "linux")]
mod formats;
#[cfg(target_os = "linux")]
mod growth;
mod imported;
mod interop;
mod kem_prekeys;
#[cfg(target_os = "linux")]
mod kubernetes;
mod lagging;
mod languages;
mod later_version;
mod leader_killed;
mod load_balancer;
mod logins;
mod membership;
mod migration;
mod moved;
mod observability;
mod openmls;
mod operator;
#[cfg(target_os = "linux")]
mod privacy;
#[cfg(target_os = "linux")]
mod production;
mod proxies;
mod quorum_lost;
#[cfg(target_os = "linux")]
mod regions;
mod removed;
mod restored;
mod restored_log;
mod rolled_back;
mod rolling;
mod s3;
mod self_repair;
mod structure;
mod support;
mod threat_model;
mod tls;
mod transparency;
mod typescript;
#[cfg(target_os = "linux")]
mod upgraded;
mod users;
