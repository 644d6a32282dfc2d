//! The HTTP server of a node, and a [`witness`] of its transparency logs.
//!
//! Start with [`Server`] and [`Config`]. A request passes `listener`, `edge`, `admission` (authentication,
//! limits) and a function in `handlers`; `operations` lists them all. What reaches the state machine is inside its limits,
//! and its keys and signatures are valid.

mod addresses;
mod admission;
mod app;
pub mod auth;
mod budget;
mod bundle_json;
mod check;
pub mod config;
mod connections;
mod dry_run;
mod edge;
mod extract;
mod failures;
mod fair_limit;
mod forward;
#[cfg(feature = "fuzzing")]
pub mod fuzzing;
mod handlers;
mod host;
mod https;
mod key_package;
mod listener;
mod metrics;
mod openapi;
mod operations;
pub mod process;
mod relay;
mod reply;
mod request_body;
mod server;
mod strangers;
mod streams;
mod tiles;
mod timeouts;
mod tlog;
pub mod tls;
mod trace;
pub mod witness;
mod workers;

pub use config::{Config, Overrides};
pub use dry_run::Finding;
pub use server::{RunError, Server, StartError};
