//! The state machine against a reference model, and its invariants.
#![expect(clippy::cast_possible_truncation, reason = "test values are small")]

mod access_keys;
mod backup;
mod cost;
mod erase;
mod exhaustive;
mod expiry;
mod first_upload;
mod import;
mod inspection;
mod invariants;
mod kinds;
mod largest;
mod model;
mod order;
mod pools;
mod publish;
mod replicas;
mod restore;
mod retries;
mod rights;
mod rules;
mod sequence;
mod shard;
mod split;
mod sweep;
mod table;
mod thief;
mod tlog;
