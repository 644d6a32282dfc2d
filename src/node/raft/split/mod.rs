//! Splits a shard: decides when, and moves its users.

pub(crate) mod growth;
mod pipeline;
pub(crate) mod rounds;
