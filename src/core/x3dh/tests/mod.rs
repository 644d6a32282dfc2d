//! Tests of the handshake, the ratchet and envelopes: other implementations, leaked keys, and
//! attacks.

mod envelope;
mod interop;
mod leaks;
mod native;
mod party;
mod plain;
mod ratchet;
mod refused;
mod scenarios;
mod signed;
mod vectors;
