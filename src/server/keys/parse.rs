//! Turns the failures of parsing and verifying into problems that point to the invalid part of the body.

use oncekey_api::{Code, Problem};
use oncekey_types::plural;
use oncekey_x3dh::keys::{KeyError, Signature};

use crate::http::reply::at;

pub(super) fn signature(pointer: &str, bytes: &[u8]) -> Result<Signature, Problem> {
    <[u8; 64]>::try_from(bytes).map(Signature::from_bytes).map_err(|_| {
        let detail = format!("the signature has {}, expected 64", plural(bytes.len(), "byte"));
        Problem::with(Code::InvalidSignature, detail, at(pointer))
    })
}

pub(super) fn valid_key<T>(pointer: &str, parsed: Result<T, KeyError>) -> Result<T, Problem> {
    parsed.map_err(|error| Problem::with(Code::InvalidKey, error.to_string(), at(pointer)))
}

pub(super) fn verify<T, E>(pointer: &str, verified: Result<T, E>) -> Result<T, Problem> {
    verified.map_err(|_| wrong_signature(pointer))
}

pub(super) fn wrong_signature(pointer: &str) -> Problem {
    let detail =
        "the signature does not verify; docs/reference/signatures.md lists what must be signed";
    Problem::with(Code::InvalidSignature, detail, at(pointer))
}
