//! A node of its own cluster, asked over real sockets.
#![allow(clippy::unwrap_used, clippy::panic, reason = "helpers of tests fail like tests")]

mod access_keys;
mod admin;
mod apps;
mod auth;
mod backend_rights;
mod backends;
mod browsers;
mod connections;
mod costs;
mod device_names;
mod diagnosis;
mod endpoints;
mod erase;
mod events;
mod fairness;
mod forward;
mod health;
mod hostile;
mod import;
mod key_server;
mod limits;
mod metrics;
mod opaque;
mod outage;
mod protocol_page;
mod proxies;
mod publish;
mod rights;
mod round_trips;
mod scopes;
mod signatures;
mod stale_items;
mod support;
mod tlog;
mod tls;
