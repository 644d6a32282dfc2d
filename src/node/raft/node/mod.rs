//! A node: its start, its public methods, and its answers to other nodes.

mod api;
pub(crate) mod config;
pub(crate) mod disk;
pub(crate) mod error;
mod group_builder;
pub(crate) mod operations;
pub(crate) mod protocol;
mod recovery;
pub(crate) mod running;
pub(crate) mod service;
pub(crate) mod start;
