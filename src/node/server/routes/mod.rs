//! Routes a request to its handler, and runs the checks that all handlers need.
//!
//! [`operations`] declares every operation once, and the other modules read that table. The
//! [`router`] serves the two listeners. [`admission`] authenticates and charges the requests of
//! clients, and [`operators`] checks those of operators. [`openapi`] describes the interface.

mod admission;
mod audit;
mod openapi;
pub(crate) mod operations;
mod operators;
mod portable;
pub(crate) mod router;
