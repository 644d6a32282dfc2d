//! Binary encodings.
//!
//! Each format has a module: [`entry`] for log entries and `value` for the records of the state.
//! Snapshots are in [`snapshot`](crate::snapshot).
//!
//! Every encoding is a version byte followed by bincode 2 (little endian, variable-length
//! integers). Whatever is encoded can be decoded; see [`decode_limit`]. Decoding never panics,
//! bounds its allocations, and refuses unknown versions and trailing bytes. There are no checksums
//! here: the log, the network and the snapshot have their own.

pub mod entry;
pub(crate) mod value;

use bincode::{enc::write::SizeWriter, error::EncodeError};
use serde::{Deserialize, Deserializer, Serialize, de::DeserializeOwned};

/// A value exceeds a size limit of its format.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("has {size} {unit}, over the limit of {limit}")]
pub struct TooLarge {
    size: usize,
    limit: usize,
    unit: &'static str,
}

impl TooLarge {
    /// Compares a `size` with its `limit`. The `unit` of both appears in the error message.
    ///
    /// # Errors
    ///
    /// Fails if `size` is above `limit`.
    pub fn check(size: usize, limit: usize, unit: &'static str) -> Result<(), Self> {
        if size > limit { Err(Self { size, limit, unit }) } else { Ok(()) }
    }
}

/// Why bytes cannot be decoded. The messages omit what was being decoded, so that the caller can
/// put that in front.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum DecodeError {
    #[error("is empty")]
    Empty,
    #[error("has format {found}, this node supports format {supported}")]
    Version { found: u8, supported: u8 },
    #[error(transparent)]
    TooLarge(#[from] TooLarge),
    #[error("has {count} trailing bytes")]
    Trailing { count: usize },
    #[error("is malformed")]
    Malformed(#[source] Box<dyn std::error::Error + Send + Sync>),
}

/// Returns the limit that bincode needs to decode any value whose encoding has at most `max_bytes`.
///
/// bincode needs a limit, or it allocates whatever a length in the input promises. But it does not
/// count the bytes that it reads: it counts each number with its size in memory, so a length or a
/// `u64` that is encoded in one byte counts as eight. With `max_bytes` itself as the limit, a
/// leader could write an entry that no follower can read. No encoded type has a number of more than
/// eight bytes.
pub const fn decode_limit(max_bytes: usize) -> usize {
    size_of::<u64>() * max_bytes
}

/// The length of `value` in bytes when it is encoded, without a version.
pub fn size(value: &impl Serialize) -> usize {
    let mut size = SizeWriter::default();
    encoded(bincode::serde::encode_into_writer(value, &mut size, bincode::config::standard()));
    size.bytes_written
}

/// Appends `value` to `bytes`, without a version.
pub fn append(value: &impl Serialize, bytes: &mut Vec<u8>) {
    encoded(bincode::serde::encode_into_std_write(value, bytes, bincode::config::standard()));
}

/// Unwraps the result of encoding into memory. That fails only for types that bincode does not
/// support, such as sequences of unknown length, and then for every value. So a failure is a bug
/// that the first test of the type reveals, and no input can cause one.
#[expect(clippy::expect_used, reason = "it does not depend on the value")]
fn encoded<T>(result: Result<T, EncodeError>) {
    result.expect("bincode supports the type");
}

/// Decodes an optional field at the end of a record or message, which is `None` if the bytes end
/// before it. A malformed field is `None` too, so a checksum or TLS must protect the bytes.
///
/// # Errors
///
/// Never fails.
pub fn appended<'de, D: Deserializer<'de>, T: Deserialize<'de>>(
    from: D,
) -> Result<Option<T>, D::Error> {
    Ok(Option::deserialize(from).unwrap_or(None))
}

/// The first byte of every encoding. It must stay, because backups keep records as they are, and
/// all replicas must write the same bytes during an upgrade. A format grows without it: by a
/// variant at the end of an enum, or by an optional field at the end of a record. Older nodes can
/// decode neither, so both need a new [`ClusterVersion`](crate::ClusterVersion).
pub(crate) const VERSION: u8 = 7;

fn append_versioned(value: &impl Serialize, bytes: &mut Vec<u8>) {
    bytes.push(VERSION);
    append(value, bytes);
}

fn decode<T: DeserializeOwned, const LIMIT: usize>(bytes: &[u8]) -> Result<T, DecodeError> {
    let body = body(bytes)?;
    let (value, used) = take::<_, LIMIT>(body)?;
    match body.len() - used {
        0 => Ok(value),
        count => Err(DecodeError::Trailing { count }),
    }
}

/// Checks the version byte, and returns the bytes after it.
fn body(bytes: &[u8]) -> Result<&[u8], DecodeError> {
    match bytes.split_first() {
        None => Err(DecodeError::Empty),
        Some((&VERSION, body)) => Ok(body),
        Some((&found, _)) => Err(DecodeError::Version { found, supported: VERSION }),
    }
}

/// Decodes one value from the start of `bytes`, which have no version byte, and returns it with its
/// encoded length. `LIMIT` is a [`decode_limit`].
fn take<'a, T: Deserialize<'a>, const LIMIT: usize>(
    bytes: &'a [u8],
) -> Result<(T, usize), DecodeError> {
    let config = bincode::config::standard().with_limit::<LIMIT>();
    bincode::serde::borrow_decode_from_slice(bytes, config)
        .map_err(|error| DecodeError::Malformed(error.into()))
}

#[cfg(test)]
mod tests {
    use oncekey_types::{key::OneTimePreKey, limits::RECORD_MAX_BYTES};

    use super::*;

    #[test]
    fn a_length_that_promises_gigabytes_is_refused_without_them() {
        let bytes = [VERSION, 253, 255, 255, 255, 255, 255, 255, 255, 127];
        assert!(matches!(value::decode::<String>(&bytes), Err(DecodeError::Malformed(_))));
    }

    #[test]
    fn the_longest_record_is_decoded_even_if_it_has_only_small_numbers() {
        // The version takes one byte, and the length five.
        let numbers = vec![0u64; RECORD_MAX_BYTES - 6];
        let mut bytes = Vec::new();
        value::encode(&numbers, &mut bytes);
        assert_eq!(bytes.len(), RECORD_MAX_BYTES);
        assert!(value::decode::<Vec<u64>>(&bytes).unwrap() == numbers);
    }

    #[test]
    fn keys_are_raw_bytes() {
        let prekey = OneTimePreKey::samples(1, [7]).remove(0);
        let mut bytes = Vec::new();
        append(&prekey, &mut bytes);
        assert_eq!(bytes, [&[7, 32], &prekey.key.0[..], &[64], &prekey.signature.0].concat());
        assert_eq!(size(&prekey), bytes.len());
    }

    #[test]
    fn an_unknown_version_is_refused() {
        assert!(matches!(entry::decode(&[]), Err(DecodeError::Empty)));
        let version = entry::decode(&[VERSION + 1, 0]);
        assert!(matches!(version, Err(DecodeError::Version { supported: VERSION, .. })));
    }
}
