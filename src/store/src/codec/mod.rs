//! Binary encodings.
//!
//! One module for each format: [`entry`] for log entries, [`message`] for messages between nodes,
//! `value` for the records of the state. Snapshots are in [`snapshot`](crate::snapshot).
//!
//! Every encoding is a version byte followed by bincode 2 (little endian, variable-length
//! integers). Decoding never panics, bounds its allocations, and refuses unknown versions and
//! trailing bytes. There are no checksums here: the log, the network and the snapshot have their
//! own.

pub mod entry;
pub mod message;
pub(crate) mod value;

use serde::{Deserialize, Serialize, de::DeserializeOwned};

#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum EncodeError {
    #[error("has {size} {unit}, over the limit of {limit}")]
    TooLarge { size: usize, limit: usize, unit: &'static str },
    #[error("cannot be encoded")]
    Serialize(#[source] Box<dyn std::error::Error + Send + Sync>),
}

#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum DecodeError {
    #[error("is empty")]
    Empty,
    #[error("has format {found}, this node supports format {supported}")]
    Version { found: u8, supported: u8 },
    #[error("has {size} {unit}, over the limit of {limit}")]
    TooLarge { size: usize, limit: usize, unit: &'static str },
    #[error("has {count} trailing bytes")]
    Trailing { count: usize },
    #[error("is malformed")]
    Malformed(#[source] Box<dyn std::error::Error + Send + Sync>),
}

/// Maximum memory that decoding one value allocates, whatever lengths the bytes contain.
const ALLOCATION_MAX_BYTES: usize = oncekey_types::limits::ENTRY_MAX_BYTES;

/// Initial capacity that fits most commands and outcomes.
const TYPICAL_BYTES: usize = 512;

/// The first byte of every encoding. Raise it when an encoded type changes.
pub(crate) const VERSION: u8 = 1;

fn encode(value: &impl Serialize, limit: usize) -> Result<Vec<u8>, EncodeError> {
    let mut bytes = Vec::with_capacity(TYPICAL_BYTES);
    append_versioned(value, limit, &mut bytes)?;
    Ok(bytes)
}

fn append_versioned(
    value: &impl Serialize,
    limit: usize,
    bytes: &mut Vec<u8>,
) -> Result<(), EncodeError> {
    let before = bytes.len();
    bytes.push(VERSION);
    append(value, bytes)?;
    let size = bytes.len() - before;
    if size > limit {
        return Err(EncodeError::TooLarge { size, limit, unit: "bytes" });
    }
    Ok(())
}

fn decode<T: DeserializeOwned>(bytes: &[u8], limit: usize) -> Result<T, DecodeError> {
    if bytes.len() > limit {
        return Err(DecodeError::TooLarge { size: bytes.len(), limit, unit: "bytes" });
    }
    let body = body(bytes)?;
    let (value, used) = take(body)?;
    match body.len() - used {
        0 => Ok(value),
        count => Err(DecodeError::Trailing { count }),
    }
}

/// The bytes after the version byte.
fn body(bytes: &[u8]) -> Result<&[u8], DecodeError> {
    match bytes.split_first() {
        None => Err(DecodeError::Empty),
        Some((&VERSION, body)) => Ok(body),
        Some((&found, _)) => Err(DecodeError::Version { found, supported: VERSION }),
    }
}

/// Appends `value`, without a version.
fn append(value: &impl Serialize, bytes: &mut Vec<u8>) -> Result<(), EncodeError> {
    bincode::serde::encode_into_std_write(value, bytes, bincode::config::standard())
        .map(|_| ())
        .map_err(|error| EncodeError::Serialize(error.into()))
}

/// The first value of `bytes`, without a version, and its length.
fn take<'a, T: Deserialize<'a>>(bytes: &'a [u8]) -> Result<(T, usize), DecodeError> {
    let config = bincode::config::standard().with_limit::<ALLOCATION_MAX_BYTES>();
    bincode::serde::borrow_decode_from_slice(bytes, config)
        .map_err(|error| DecodeError::Malformed(error.into()))
}

#[cfg(test)]
mod tests {
    use oncekey_types::{DeviceId, TimestampMs, UserId, key::OneTimePreKey};

    use super::*;
    use crate::command::{Batch, Command, Policy, Register};

    #[test]
    fn a_truncated_or_extended_batch_is_refused() {
        let register = Register::sample(UserId::new("bob").unwrap(), DeviceId(1), 1..3);
        let commands = vec![Command::Register(register.into())];
        let batch = Batch {
            time: TimestampMs(1),
            wall: TimestampMs(1),
            policy: Policy::default(),
            commands,
        };
        let bytes = entry::encode(&batch).unwrap();
        for len in 0..bytes.len() {
            assert!(entry::decode(&bytes[..len]).is_err(), "{len} bytes");
        }
        let longer = [bytes.as_slice(), &[0]].concat();
        assert!(matches!(entry::decode(&longer), Err(DecodeError::Trailing { count: 1 })));
    }

    #[test]
    fn a_length_that_promises_gigabytes_is_refused_without_them() {
        // Version, then a command `Register` whose user has 2^63 bytes.
        let bytes = [1, 0, 253, 255, 255, 255, 255, 255, 255, 255, 127];
        assert!(matches!(message::decode_command(&bytes), Err(DecodeError::Malformed(_))));
    }

    #[test]
    fn keys_are_raw_bytes() {
        let prekey = OneTimePreKey::samples(1, [7]).remove(0);
        let mut bytes = Vec::new();
        append(&prekey, &mut bytes).unwrap();
        assert_eq!(bytes, [&[7, 32], &prekey.key.0[..], &[64], &prekey.signature.0].concat());
    }

    #[test]
    fn an_unknown_version_is_refused() {
        assert!(matches!(message::decode_query(&[]), Err(DecodeError::Empty)));
        let version = message::decode_query(&[2, 0]);
        assert!(matches!(version, Err(DecodeError::Version { found: 2, supported: 1 })));
        let version = entry::decode(&[2, 0]);
        assert!(matches!(version, Err(DecodeError::Version { found: 2, supported: 1 })));
    }
}
