//! The encoding of the values of records.
//!
//! Encoding a value checks no size limit, because a failure would stop every replica at the same
//! entry, and again after each restart. Instead, the limits on commands keep each record within
//! [`RECORD_MAX_BYTES`]. A test checks that with the largest record of every kind.

use oncekey_types::limits::RECORD_MAX_BYTES;
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use super::{DecodeError, append_versioned, body, take};

const DECODE_LIMIT: usize = super::decode_limit(RECORD_MAX_BYTES);

pub(crate) fn encode(value: &impl Serialize, bytes: &mut Vec<u8>) {
    append_versioned(value, bytes);
}

pub(crate) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, DecodeError> {
    super::decode::<_, DECODE_LIMIT>(bytes)
}

/// Decodes the first fields of a value and ignores the rest.
pub(crate) fn decode_first<'a, T: Deserialize<'a>>(bytes: &'a [u8]) -> Result<T, DecodeError> {
    take::<_, DECODE_LIMIT>(body(bytes)?).map(|(value, _)| value)
}
