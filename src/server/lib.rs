//! The HTTP server of a node, and a [`witness`] of its transparency logs.
//!
//! Start with [`Server`] and [`Config`]. A request passes `listener`, `edge`, `admission` (authentication,
//! limits) and a function in `handlers`; `operations` lists them all. What reaches the state machine is inside its limits,
//! and its keys and signatures are valid.

// The futures of handlers nest those of Raft, and computing their size goes deeper than the default limit.
#![recursion_limit = "256"]

mod app;
pub mod auth;
mod background;
pub mod config;
mod dry_run;
mod forward;
#[cfg(feature = "fuzzing")]
pub mod fuzzing;
mod handlers;
mod http;
mod keys;
mod limits;
mod routes;
mod server;
mod telemetry;
pub mod tls;
pub mod witness;

pub use config::{Config, Overrides};
pub use dry_run::Finding;
pub use server::{RunError, Server, StartError};
pub use telemetry::process;
