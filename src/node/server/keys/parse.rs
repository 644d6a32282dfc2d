//! Turns the failures of parsing and verifying into problems that point to the invalid part of the
//! body.

use std::fmt::Display;

use oncekey_api::{Code, Problem};
use oncekey_types::plural;
use oncekey_x3dh::keys::{KeyError, Signature};

use crate::http::reply::at;

/// Prefixes the JSON pointer of an error with `parent`. So a check can report a field relative to
/// its own input, without knowing where that is in the body.
pub(super) fn within<T>(parent: impl Display, checked: Result<T, Problem>) -> Result<T, Problem> {
    checked.map_err(|mut problem| {
        problem.extensions.pointer.get_or_insert_default().insert_str(0, &parent.to_string());
        problem
    })
}

pub(super) fn prekey_pointer(position: usize) -> String {
    format!("/one_time_prekeys/{position}")
}

pub(super) fn invalid_key(pointer: &str, detail: impl Into<String>) -> Problem {
    Problem::with(Code::InvalidKey, detail, at(pointer))
}

pub(super) fn signature(pointer: &str, bytes: &[u8]) -> Result<Signature, Problem> {
    <[u8; 64]>::try_from(bytes).map(Signature::from_bytes).map_err(|_| {
        let detail = format!("the signature has {}, expected 64", plural(bytes.len(), "byte"));
        Problem::with(Code::InvalidSignature, detail, at(pointer))
    })
}

pub(super) fn valid_key<T>(pointer: &str, parsed: Result<T, KeyError>) -> Result<T, Problem> {
    parsed.map_err(|error| invalid_key(pointer, error.to_string()))
}

pub(super) fn verify<T, E>(pointer: &str, verified: Result<T, E>) -> Result<T, Problem> {
    let detail =
        "the signature does not verify; docs/reference/signatures.md lists what must be signed";
    verified.map_err(|_| Problem::with(Code::InvalidSignature, detail, at(pointer)))
}
