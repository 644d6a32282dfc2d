//! `oncekey-conformance` against other implementations.

mod interop;
mod vectors;
