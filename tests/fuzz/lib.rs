//! Fuzz targets for the main decoders that face a network, a disk or a person.
//!
//! A [`Target`] takes any bytes and panics when a property fails: what is decoded and encoded again
//! is the same (byte for byte, where a format has one encoding for each value), limits hold, and no
//! more memory is taken than the input and its format justify.
//!
//! `tests/corpus.rs` runs all of them over the inputs kept in `corpus` and `crashes`.
//! `docs/internals/testing.md` says how to fuzz.

#![expect(clippy::expect_used, clippy::panic, reason = "a fuzzer looks for panics")]

mod auth;
mod certs;
mod edge;
mod examples;
mod files;
mod handshake;
mod log;
mod peers;
mod session;
mod state;
mod target;
mod tlog;
mod wire;

use oncekey_client::fuzzing::trust_record_again;
use oncekey_state_machine::codec::decode_limit;
use oncekey_types::limits;

use crate::target::comes_back;
pub use crate::{peers::PeerExample, target::Target};

const fn target(name: &'static str, run: fn(&[u8]), seeds: fn() -> Vec<Vec<u8>>) -> Target {
    Target { name, run, seeds, claim_bytes: 0 }
}

/// The same for a format whose values may claim `claim_bytes` before their content is there.
const fn claims(claim_bytes: usize, target: Target) -> Target {
    Target { claim_bytes, ..target }
}

const LOG_MAX: usize = 16 << 20;
const RECORD_MAX: usize = decode_limit(limits::RECORD_MAX_BYTES);

/// All targets.
pub const TARGETS: &[Target] = &[
    // What people and devices send each other.
    target("initial_message", handshake::initial_message, || handshake::STORY.messages.clone()),
    target("ratchet_message", session::ratchet_message, || session::CONVERSATION.messages.clone()),
    target("ratchet_state", session::ratchet_state, session::ratchet_states),
    target("envelope", session::envelope, session::envelopes),
    target("device_list", handshake::device_list, handshake::device_lists),
    target("packet", handshake::packet, handshake::packets),
    target("pairing_code", handshake::pairing_code, handshake::pairing_codes),
    target("contact_code", handshake::contact_code, handshake::contact_codes),
    target("public_key", handshake::public_key, handshake::public_keys),
    // Between clients and nodes.
    target("request_body", wire::request_body, wire::request_bodies),
    target("reply_body", wire::reply_body, wire::reply_bodies),
    target("event_stream", wire::event_stream, wire::event_streams),
    target("connection", edge::connection, edge::connections),
    target("proxy_header", edge::proxy_header, edge::proxy_headers),
    target("upload", edge::upload, edge::uploads),
    target("key_package", edge::key_package, edge::key_packages),
    target("header_field", edge::header_field, edge::header_fields),
    target("token", auth::token, auth::tokens),
    target("key_set", auth::key_set, auth::key_sets),
    target("request_signature", auth::request_signature, auth::requests),
    target("certificate", certs::certificate, certs::files),
    target("checkpoint", tlog::checkpoint, tlog::checkpoints),
    // Between nodes, and on their disks.
    claims(
        decode_limit(limits::FRAME_MAX_BYTES),
        target("peer_frame", peers::run_message, peers::messages),
    ),
    claims(
        decode_limit(limits::WAL_RECORD_MAX_BYTES),
        target("node_file", peers::run_file, peers::files),
    ),
    claims(
        decode_limit(limits::ENTRY_MAX_BYTES),
        target("entry", state::run_entry, state::entries),
    ),
    claims(RECORD_MAX, target("record", state::run_record, state::records)),
    claims(RECORD_MAX, target("snapshot", state::run_snapshot, state::snapshots)),
    claims(LOG_MAX, target("log_segment", log::segment, log::segments)),
    // Files that people bring.
    target("backup", files::backup, files::backups),
    target("export", files::run_export, files::exports),
    target("trust_record", |data| comes_back(data, trust_record_again), files::trust_records),
    target("configuration", files::configuration, files::configurations),
    target("history", files::history, files::histories),
];
