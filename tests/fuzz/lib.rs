//! Fuzz targets for every decoder that faces a network, a disk or a person.
//!
//! A [`Target`] takes any bytes and panics when a property fails: what is decoded and encoded again
//! is the same (byte for byte, where a format has one encoding for each value), limits hold, and no
//! more memory is taken than the input and its format justify.
//!
//! `tests/corpus.rs` runs all of them over the inputs kept in `corpus` and `crashes`. `docs/reliability.md`
//! says how to fuzz.

#![forbid(unsafe_code)]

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
mod tlog;
mod wire;

use std::sync::atomic::{AtomicUsize, Ordering};

use oncekey_client::fuzzing::change_again;
use oncekey_raft::fuzzing::Format;
use oncekey_state_machine::codec::decode_limit;
use oncekey_types::limits;
use peak_alloc::PeakAlloc;

#[global_allocator]
static MEMORY: PeakAlloc = PeakAlloc;

/// Memory that any run may take: tables and keys that are made once, replies, runtimes.
const SLACK_BYTES: usize = 4 << 20;
/// Memory that a run may take for each byte of its input.
const BYTES_PER_BYTE: usize = 256;

/// A property of one decoder, or of several that belong together.
#[derive(Clone, Copy, Debug)]
pub struct Target {
    /// Its name, and that of its folders.
    pub name: &'static str,
    /// What must hold for all bytes.
    pub run: fn(&[u8]),
    /// Real encodings to begin with.
    pub seeds: fn() -> Vec<Vec<u8>>,
    /// What one value of the format may claim in bytes before its content is there: zero where
    /// lengths are held against the input.
    pub claim_bytes: usize,
}

impl Target {
    /// Runs it over `data` and measures its memory. Whether `data` was taken by a decoder, and not
    /// refused.
    pub fn check(&self, data: &[u8]) -> bool {
        let refused = TAKEN.load(Ordering::Relaxed);
        let before = MEMORY.current_usage();
        MEMORY.reset_peak_usage();
        (self.run)(data);
        let taken = MEMORY.peak_usage().saturating_sub(before);
        let allowed = SLACK_BYTES + self.claim_bytes + BYTES_PER_BYTE * data.len();
        assert!(taken <= allowed, "{} bytes of input took {taken} bytes", data.len());
        TAKEN.load(Ordering::Relaxed) > refused
    }
}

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
        target(
            "peer_frame",
            |data| peers::run(Format::PEERS, data),
            || peers::seeds(Format::PEERS),
        ),
    ),
    claims(
        decode_limit(limits::WAL_RECORD_MAX_BYTES),
        target("node_file", |data| peers::run(Format::DISK, data), || peers::seeds(Format::DISK)),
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
    target("trust_change", |data| comes_back(data, change_again), files::trust_changes),
    target("configuration", files::configuration, files::configurations),
    target("history", files::history, files::histories),
];

/// Inputs that were not refused, since the process began.
static TAKEN: AtomicUsize = AtomicUsize::new(0);

/// Notes that an input was not refused.
fn take() {
    TAKEN.fetch_add(1, Ordering::Relaxed);
}

/// Runs `again`, which decodes and encodes, over `data`: what it gives must be `data` itself.
fn one_encoding(data: &[u8], again: impl Fn(&[u8]) -> Option<Vec<u8>>) {
    if let Some(encoded) = again(data) {
        take();
        assert_eq!(encoded, data, "a second encoding of the same value");
    }
}

/// The same for a format in which a value has several encodings: the one that is written must come
/// back.
fn comes_back(data: &[u8], again: impl Fn(&[u8]) -> Option<Vec<u8>>) {
    if let Some(encoded) = again(data) {
        take();
        assert_eq!(again(&encoded).as_ref(), Some(&encoded), "what was written is not read back");
    }
}

/// The first byte of `data` chooses one of `choices`; the rest is for it.
fn choose<'a, T: Copy>(choices: &[T], data: &'a [u8]) -> Option<(T, &'a [u8])> {
    let (choice, rest) = data.split_first()?;
    choices.get(usize::from(*choice) % choices.len()).map(|choice| (*choice, rest))
}

/// `bytes` behind a byte that makes [`choose`] take the choice number `choice`.
fn chosen(choice: usize, bytes: &[u8]) -> Vec<u8> {
    let choice = u8::try_from(choice).unwrap_or_default();
    [&[choice], bytes].concat()
}
