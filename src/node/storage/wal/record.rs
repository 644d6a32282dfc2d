//! The encoding of records and batches.
//!
//! A batch is a header and its records, padded to eight bytes. All integers are little-endian.
//!
//! | batch header | bytes | | record | bytes |
//! |---|---|---|---|---|
//! | magic `OKB1` | 4 | | length of the payload | 4 |
//! | checksum of the rest of the header | 4 | | checksum | 4 |
//! | salt of the segment | 8 | | kind | 1 |
//! | sequence number of the batch | 8 | | group | 4 |
//! | length of the records | 4 | | index | 8 |
//! | number of records | 4 | | payload | |
//! | kind | 1 | | | |
//! | zeros | 7 | | | |
//!
//! Recovery searches for batch headers after the end of the log, where a reused file or a torn
//! write has left old entries. Clients choose many bytes of those entries, and could forge any
//! header that they can predict. So each header contains the random salt of its segment, as in
//! SQLite's write-ahead log. The checksum (CRC-32) of a record also covers its segment and offset,
//! so a leftover record in a reused file is never valid.

use bytes::Bytes;
use oncekey_types::ShardId;

/// Length of a batch header.
pub(super) const BATCH_HEADER_BYTES: usize = 40;
/// Length of a record without its payload.
pub(super) const RECORD_HEADER_BYTES: usize = 21;
/// Batches begin at multiples of this.
pub(super) const ALIGNMENT: usize = 8;

const BATCH_MAGIC: [u8; 4] = *b"OKB1";

/// Kind of a batch. The numbers are persisted: never change or reuse them.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum BatchKind {
    /// Has records that callers wait for, or rewritten entries.
    Data = 1,
    /// Proves that the previous batch was durable.
    Mark = 2,
    /// The last batch of its segment; the next segment exists.
    Seal = 3,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct BatchHeader {
    pub(super) salt: u64,
    pub(super) sequence: u64,
    pub(super) body_bytes: u32,
    pub(super) records: u32,
    pub(super) kind: BatchKind,
}

impl BatchHeader {
    pub(super) fn encode(&self) -> [u8; BATCH_HEADER_BYTES] {
        let mut bytes = [0; BATCH_HEADER_BYTES];
        bytes[..4].copy_from_slice(&BATCH_MAGIC);
        bytes[8..16].copy_from_slice(&self.salt.to_le_bytes());
        bytes[16..24].copy_from_slice(&self.sequence.to_le_bytes());
        bytes[24..28].copy_from_slice(&self.body_bytes.to_le_bytes());
        bytes[28..32].copy_from_slice(&self.records.to_le_bytes());
        bytes[32] = self.kind as u8;

        let checksum = crc32fast::hash(&bytes[8..]);
        bytes[4..8].copy_from_slice(&checksum.to_le_bytes());
        bytes
    }

    /// The header at the start of `bytes`; `None` if there is no valid one with this `salt`.
    pub(super) fn decode(bytes: &[u8], salt: u64) -> Option<Self> {
        let bytes = bytes.get(..BATCH_HEADER_BYTES)?;
        if bytes[..4] != BATCH_MAGIC || u32_at(bytes, 4)? != crc32fast::hash(&bytes[8..]) {
            return None;
        }

        let header = Self {
            salt: u64_at(bytes, 8)?,
            sequence: u64_at(bytes, 16)?,
            body_bytes: u32_at(bytes, 24)?,
            records: u32_at(bytes, 28)?,
            kind: match bytes[32] {
                1 => BatchKind::Data,
                2 => BatchKind::Mark,
                3 => BatchKind::Seal,
                _ => return None,
            },
        };
        (header.salt == salt).then_some(header)
    }
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Record {
    Entry {
        index: u64,
        payload: Bytes,
    },
    Vote(Bytes),
    Committed(Bytes),
    /// Deletes the entries starting at `from`.
    Truncate {
        from: u64,
    },
    /// Deletes the entries up to and including `upto`.
    Purge {
        upto: u64,
        marker: Bytes,
    },
    /// A copy of an existing entry, which replaces the one in an older segment.
    Rewrite {
        index: u64,
        payload: Bytes,
    },
}

impl Record {
    /// The kind, index and payload that are stored. The numbers of the kinds are persisted: never
    /// change or reuse them.
    fn parts(&self) -> (u8, u64, &[u8]) {
        match self {
            Self::Entry { index, payload } => (1, *index, payload),
            Self::Vote(vote) => (2, 0, vote),
            Self::Committed(committed) => (3, 0, committed),
            Self::Truncate { from } => (4, *from, &[]),
            Self::Purge { upto, marker } => (5, *upto, marker),
            Self::Rewrite { index, payload } => (6, *index, payload),
        }
    }

    fn from_parts(kind: u8, index: u64, payload: Bytes) -> Option<Self> {
        match kind {
            1 => Some(Self::Entry { index, payload }),
            2 => Some(Self::Vote(payload)),
            3 => Some(Self::Committed(payload)),
            4 => Some(Self::Truncate { from: index }),
            5 => Some(Self::Purge { upto: index, marker: payload }),
            6 => Some(Self::Rewrite { index, payload }),
            _ => None,
        }
    }

    pub(super) fn encoded_bytes(&self) -> usize {
        RECORD_HEADER_BYTES + self.parts().2.len()
    }

    /// Appends the record to `buffer`, which will be written at offset `base` of `segment`.
    pub(super) fn encode(&self, group: ShardId, segment: u64, base: u64, buffer: &mut Vec<u8>) {
        let (kind, index, payload) = self.parts();
        let start = buffer.len();

        // The log refuses longer payloads.
        let length = u32::try_from(payload.len()).unwrap_or(u32::MAX);
        buffer.extend_from_slice(&length.to_le_bytes());
        buffer.extend_from_slice(&[0; 4]);
        buffer.push(kind);
        buffer.extend_from_slice(&u32::from(group.0).to_le_bytes());
        buffer.extend_from_slice(&index.to_le_bytes());
        buffer.extend_from_slice(payload);

        let checksum = checksum(segment, base + start as u64, &buffer[start..]);
        buffer[start + 4..start + 8].copy_from_slice(&checksum.to_le_bytes());
    }

    /// The record at the start of `bytes`, which were read from `offset` of `segment`, and its
    /// length; `None` when it is damaged.
    pub(super) fn decode(
        bytes: &[u8],
        segment: u64,
        offset: u64,
    ) -> Option<(ShardId, Self, usize)> {
        let payload_bytes = usize::try_from(u32_at(bytes, 0)?).ok()?;
        let length = RECORD_HEADER_BYTES.checked_add(payload_bytes)?;
        let bytes = bytes.get(..length)?;
        if u32_at(bytes, 4)? != checksum(segment, offset, bytes) {
            return None;
        }

        let group = ShardId(u32_at(bytes, 9)?.try_into().ok()?);
        let payload = Bytes::copy_from_slice(&bytes[RECORD_HEADER_BYTES..]);
        let record = Self::from_parts(bytes[8], u64_at(bytes, 13)?, payload)?;
        Some((group, record, length))
    }
}

/// Rounds `length` up to the start of the next batch.
pub(super) fn aligned(length: usize) -> usize {
    length.next_multiple_of(ALIGNMENT)
}

/// The checksum of a record covers its location and everything except for the checksum itself.
fn checksum(segment: u64, offset: u64, record: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(&segment.to_le_bytes());
    hasher.update(&offset.to_le_bytes());
    hasher.update(&record[..4]);
    hasher.update(&record[8..]);
    hasher.finalize()
}

pub(super) fn u32_at(bytes: &[u8], at: usize) -> Option<u32> {
    let bytes = bytes.get(at..at.checked_add(4)?)?;
    Some(u32::from_le_bytes(bytes.try_into().ok()?))
}

pub(super) fn u64_at(bytes: &[u8], at: usize) -> Option<u64> {
    let bytes = bytes.get(at..at.checked_add(8)?)?;
    Some(u64::from_le_bytes(bytes.try_into().ok()?))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn record() -> impl Strategy<Value = Record> {
        let bytes = || prop::collection::vec(any::<u8>(), 0..64).prop_map(Bytes::from);
        prop_oneof![
            (any::<u64>(), bytes()).prop_map(|(index, payload)| Record::Entry { index, payload }),
            (any::<u64>(), bytes()).prop_map(|(index, payload)| Record::Rewrite { index, payload }),
            bytes().prop_map(Record::Vote),
            bytes().prop_map(Record::Committed),
            any::<u64>().prop_map(|from| Record::Truncate { from }),
            (any::<u64>(), bytes()).prop_map(|(upto, marker)| Record::Purge { upto, marker }),
        ]
    }

    proptest! {
        #[test]
        fn prop_a_record_round_trips(record in record(), group: u16, segment: u64, base in 0u64..1 << 40) {
            let mut bytes = vec![0xaa; 3];
            record.encode(ShardId(group), segment, base, &mut bytes);
            prop_assert_eq!(bytes.len(), 3 + record.encoded_bytes());
            let read = Record::decode(&bytes[3..], segment, base + 3);
            prop_assert_eq!(read, Some((ShardId(group), record, bytes.len() - 3)));
        }

        #[test]
        fn prop_a_record_from_another_segment_or_offset_is_refused(record in record()) {
            let mut bytes = Vec::new();
            record.encode(ShardId(7), 1, 64, &mut bytes);
            prop_assert_eq!(Record::decode(&bytes, 2, 64), None);
            prop_assert_eq!(Record::decode(&bytes, 1, 72), None);
        }
    }
}
