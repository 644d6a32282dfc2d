//! What a node measures about itself: counters, traces, and process statistics.
//!
//! Measuring must not slow a request down, and nothing here ever contains a user, a device, a
//! caller or a key. `handlers::metrics` gives the numbers their names and shows them to Prometheus.

pub(crate) mod counters;
pub mod process;
pub(crate) mod trace;
