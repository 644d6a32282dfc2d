//! A state, or the part of it that belongs in a backup, as a stream of chunks.
//!
//! ```text
//! stream  = header, records …, trailer           each a chunk
//! header  = 0x01 ‖ "oncekey snapshot" or "oncekey backup" ‖ u8 version
//! records = 0x02 ‖ (u16 key length ‖ key ‖ u32 value length ‖ value) …
//! trailer = 0x03 ‖ u64 number of records ‖ SHA-256 over all chunks before
//! ```
//!
//! A backup of version 2 is *packed*: the used keys of an account share a record (see
//! `record::used_keys::Run`), and a chunk may have no records. The trailer counts each used key.
//!
//! Numbers are big-endian. [`Reader`] detects lost, duplicated, reordered and changed chunks, and
//! checks every record. The caller must not use the records before [`Reader::finish`] succeeds.
//!
//! A snapshot has all records, idempotency records and rate limits included. A backup has neither
//! one-time prekeys nor idempotency records, because no other cluster may use them. Both leave out
//! users who have moved to another shard, even if this replica has not deleted their records yet.

use oncekey_types::{
    HashRange,
    limits::{RECORD_MAX_BYTES, SNAPSHOT_CHUNK_BYTES},
};
use sha2::{Digest, Sha256};

use crate::{
    ApplyFault, Checksum, VerifiedScan, query,
    record::{
        CorruptRecord, Kind,
        backup::{self, BACKUP_KINDS},
        scan::{self, Scan},
        used_keys::Run,
    },
    state::{Record, StateScan},
};

/// Version of the stream. The records have versions of their own.
pub const VERSION: u8 = 1;
const PACKED_VERSION: u8 = 2;
/// A chunk of a packed backup ends once so many records were read for it. Its reader would give up
/// if it heard nothing while the writer only verifies other users.
const READ_PER_CHUNK_MAX: usize = 1 << 17;

/// Maximum length of a chunk in bytes: an almost full one plus one more record.
pub const CHUNK_MAX_BYTES: usize = SNAPSHOT_CHUNK_BYTES + RECORD_MAX_BYTES + 1024;

/// What a stream contains.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Content {
    /// A whole state.
    Snapshot,
    /// The part of a state that belongs in a backup.
    Backup,
}

impl Content {
    fn header(self, version: u8) -> Vec<u8> {
        let magic: &[u8] = match self {
            Self::Snapshot => b"oncekey snapshot",
            Self::Backup => b"oncekey backup",
        };
        [&[HEADER], magic, &[version]].concat()
    }

    fn kinds(self) -> &'static [Kind] {
        match self {
            Self::Snapshot => &Kind::ALL,
            Self::Backup => &BACKUP_KINDS,
        }
    }

    /// Scans the records of the shard itself, and of the users in `hashes`.
    fn scan(self, hashes: HashRange) -> Scan {
        Scan::of(self.kinds().iter().map(|kind| scan::keys(*kind, hashes)))
    }
}

const HEADER: u8 = 0x01;
const RECORDS: u8 = 0x02;
const TRAILER: u8 = 0x03;

/// Encodes a snapshot or a backup, chunk by chunk. It writes the trailer only if the records match
/// the state's [`Checksum`], so nobody can use the copy of a damaged state.
#[derive(Debug)]
pub struct Writer {
    content: Content,
    step: WriterStep,
    version: u8,
    source: Source,
    /// The users whose records are written. A verified scan also reads those of other users,
    /// because the checksum covers them too.
    users: HashRange,
    records: u64,
    chunks: Sha256,
}

#[derive(Debug)]
enum Source {
    Verified(VerifiedScan),
    Unverified(Scan),
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum WriterStep {
    Header,
    Records,
    End,
}

impl Writer {
    /// Creates a writer for all records of `state`, which must match `checksum`.
    ///
    /// # Errors
    ///
    /// Returns an [`ApplyFault`] if the meta record cannot be read or is corrupt.
    pub fn snapshot(state: &impl StateScan, checksum: Checksum) -> Result<Self, ApplyFault> {
        let users = kept(state)?;
        let source = Source::Verified(VerifiedScan::of_snapshot(checksum, users.start));
        Ok(Self::new(Content::Snapshot, VERSION, users, source))
    }

    /// A writer of the backup of the users in `hashes`, as the first cluster version has it. The
    /// state must own them or have released them.
    pub fn backup(hashes: HashRange, checksum: Checksum) -> Self {
        let source = Source::Verified(VerifiedScan::of_backup(checksum, hashes.start));
        Self::new(Content::Backup, VERSION, hashes, source)
    }

    /// The same for later cluster versions. With a `checksum` it reads all users of the state, and
    /// without one only those in `hashes`.
    pub fn packed_backup(hashes: HashRange, checksum: Option<Checksum>) -> Self {
        let source = match checksum {
            Some(checksum) => Source::Verified(VerifiedScan::of_backup(checksum, hashes.start)),
            None => Source::Unverified(Content::Backup.scan(hashes)),
        };
        Self::new(Content::Backup, PACKED_VERSION, hashes, source)
    }

    fn new(content: Content, version: u8, users: HashRange, source: Source) -> Self {
        let step = WriterStep::Header;
        Self { content, step, version, source, users, records: 0, chunks: Sha256::new() }
    }

    /// The next chunk; `None` after the last one.
    ///
    /// Every call must pass the same, unchanged `state`.
    ///
    /// # Errors
    ///
    /// Returns [`ApplyFault::ChecksumMismatch`] if the records do not match the checksum, and
    /// another [`ApplyFault`] if a record cannot be read or is corrupt.
    pub fn next_chunk(&mut self, state: &impl StateScan) -> Result<Option<Vec<u8>>, ApplyFault> {
        let chunk = match self.step {
            WriterStep::Header => {
                self.step = WriterStep::Records;
                self.content.header(self.version)
            }
            WriterStep::Records => match self.records_chunk(state)? {
                Some(chunk) => chunk,
                None => {
                    self.step = WriterStep::End;
                    return Ok(Some(trailer(self.records, &self.chunks)));
                }
            },
            WriterStep::End => return Ok(None),
        };

        self.chunks.update(&chunk);
        Ok(Some(chunk))
    }

    /// Encodes the next records into a chunk. Returns `None` if no records are left.
    fn records_chunk(&mut self, state: &impl StateScan) -> Result<Option<Vec<u8>>, ApplyFault> {
        let is_packed = self.version == PACKED_VERSION;
        let mut chunk = Chunk::new();
        let mut read = 0;
        while !chunk.is_full()
            && let Some((key, value)) = self.source.next(state)?
        {
            if scan::hash_in(&key).is_none_or(|user| self.users.contains(user)) {
                let value = match self.content {
                    Content::Snapshot => value,
                    Content::Backup => backup::reduced(&key, value)?,
                };
                if is_packed {
                    chunk.pack(&key, &value)
                } else {
                    chunk.push(&key, &value)
                }
                self.records += 1;
            }

            read += 1;
            if is_packed && read == READ_PER_CHUNK_MAX {
                return Ok(Some(chunk.finish()));
            }
        }

        Ok(Some(chunk.finish()).filter(|chunk| chunk.len() > 1))
    }
}

impl Source {
    fn next(&mut self, state: &impl StateScan) -> Result<Option<Record>, ApplyFault> {
        match self {
            Self::Verified(scan) => scan.next(state),
            Self::Unverified(scan) => Ok(scan.next(state)?),
        }
    }
}

/// A chunk of records that is being encoded.
struct Chunk {
    bytes: Vec<u8>,
    /// The used keys that follow the `bytes`.
    run: Option<Run>,
}

impl Chunk {
    fn new() -> Self {
        Self { bytes: vec![RECORDS], run: None }
    }

    fn is_full(&self) -> bool {
        let run = self.run.as_ref().map_or(0, |run| run.value.len());
        self.bytes.len() + run >= SNAPSHOT_CHUNK_BYTES
    }

    fn push(&mut self, key: &[u8], value: &[u8]) {
        append(&mut self.bytes, key, value);
    }

    /// Like [`push`](Self::push), but a used key joins those of its account.
    fn pack(&mut self, key: &[u8], value: &[u8]) {
        if self.run.as_mut().is_some_and(|run| run.push(key, value)) {
            return;
        }

        self.end_run();
        self.run = Run::begin(key, value);
        if self.run.is_none() {
            self.push(key, value);
        }
    }

    fn end_run(&mut self) {
        if let Some(run) = self.run.take() {
            self.push(&run.key, &run.value);
        }
    }

    fn finish(mut self) -> Vec<u8> {
        self.end_run();
        self.bytes
    }
}

/// Encodes `records` as chunks for [`records_of`], without a header or a trailer.
pub fn chunks_of(mut records: impl Iterator<Item = Record>) -> impl Iterator<Item = Vec<u8>> {
    std::iter::from_fn(move || {
        let mut chunk = Chunk::new();
        while !chunk.is_full()
            && let Some((key, value)) = records.next()
        {
            chunk.push(&key, &value);
        }
        Some(chunk.finish()).filter(|chunk| chunk.len() > 1)
    })
}

/// The hashes of the users whose records are part of `state`. That includes those of an unfinished
/// ingest.
fn kept(state: &impl StateScan) -> Result<HashRange, ApplyFault> {
    Ok(HashRange { start: query::meta(state)?.ownership.kept_from, ..HashRange::ALL })
}

/// Why a snapshot or a backup is invalid.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ReadError {
    #[error("a chunk of the snapshot has {bytes} bytes, over the limit of {CHUNK_MAX_BYTES}")]
    ChunkTooLong { bytes: usize },
    /// The first chunk is not a header that this program knows.
    #[error("the snapshot has no header of a known version")]
    Header,
    #[error("a chunk of the snapshot is malformed or out of place")]
    Chunk,
    #[error("the records of the snapshot are out of order")]
    Order,
    /// The kind of a record is unknown, or does not belong in the stream.
    #[error("the snapshot has a record of an unknown kind")]
    UnknownKind,
    #[error("the snapshot has a malformed record")]
    Record(#[from] CorruptRecord),
    #[error("the checksum of the snapshot does not match")]
    Trailer,
    #[error("the snapshot is truncated")]
    Truncated,
}

/// Decodes and checks a snapshot or a backup, chunk by chunk.
#[derive(Debug)]
pub struct Reader {
    content: Content,
    step: ReaderStep,
    is_packed: bool,
    last_key: Vec<u8>,
    records: u64,
    chunks: Sha256,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum ReaderStep {
    Header,
    Records,
    End,
    Failed,
}

impl Reader {
    /// A reader at the start of the stream.
    pub fn of(content: Content) -> Self {
        Self {
            content,
            step: ReaderStep::Header,
            is_packed: false,
            last_key: Vec::new(),
            records: 0,
            chunks: Sha256::new(),
        }
    }

    /// Decodes the next chunk and returns its records, ordered by key. Do not use them before
    /// [`finish`](Self::finish) has succeeded.
    ///
    /// # Errors
    ///
    /// Returns a [`ReadError`] if the chunk is too long, malformed or out of place, if a record is
    /// invalid or out of order, or if the trailer does not match. Every later call then fails too.
    pub fn push(&mut self, chunk: &[u8]) -> Result<Vec<Record>, ReadError> {
        let result = self.read_chunk(chunk);
        if result.is_err() {
            self.step = ReaderStep::Failed;
        }
        result
    }

    /// Ends the stream and returns the number of records.
    ///
    /// # Errors
    ///
    /// Returns [`ReadError::Truncated`] if the trailer is missing or a chunk was refused.
    pub fn finish(self) -> Result<u64, ReadError> {
        match self.step {
            ReaderStep::End => Ok(self.records),
            ReaderStep::Header | ReaderStep::Records | ReaderStep::Failed => {
                Err(ReadError::Truncated)
            }
        }
    }

    /// Checks that `chunk` is what the stream must have next, and decodes it.
    fn read_chunk(&mut self, chunk: &[u8]) -> Result<Vec<Record>, ReadError> {
        if chunk.len() > CHUNK_MAX_BYTES {
            return Err(ReadError::ChunkTooLong { bytes: chunk.len() });
        }

        let records = match (self.step, chunk.split_first()) {
            (ReaderStep::Header, _) => {
                self.is_packed = chunk == Content::Backup.header(PACKED_VERSION);
                let version = if self.is_packed { PACKED_VERSION } else { VERSION };
                if chunk != self.content.header(version) {
                    return Err(ReadError::Header);
                }
                self.step = ReaderStep::Records;
                Vec::new()
            }
            (ReaderStep::Records, Some((&RECORDS, body))) if self.is_packed || !body.is_empty() => {
                self.read_records(body)?
            }
            (ReaderStep::Records, Some((&TRAILER, _))) => {
                if chunk != trailer(self.records, &self.chunks) {
                    return Err(ReadError::Trailer);
                }
                self.step = ReaderStep::End;
                Vec::new()
            }
            (ReaderStep::Records | ReaderStep::End | ReaderStep::Failed, _) => {
                return Err(ReadError::Chunk);
            }
        };

        self.chunks.update(chunk);
        Ok(records)
    }

    fn read_records(&mut self, body: &[u8]) -> Result<Vec<Record>, ReadError> {
        let records = decode_records(body, self.is_packed)?;

        let mut last_key = &self.last_key;
        for (key, value) in &records {
            if key <= last_key {
                return Err(ReadError::Order);
            }
            let kind = Kind::of(key).filter(|kind| self.content.kinds().contains(kind));
            kind.ok_or(ReadError::UnknownKind)?.check(key, value)?;
            last_key = key;
        }

        self.last_key = last_key.clone();
        self.records += records.len() as u64;
        Ok(records)
    }
}

fn decode_records(mut body: &[u8], is_packed: bool) -> Result<Vec<Record>, ReadError> {
    let mut records = Vec::new();
    while !body.is_empty() {
        let (key, value) = split_record(&mut body).ok_or(ReadError::Chunk)?;
        if is_packed && Run::is_key(key) {
            Run::unpack(key, value, &mut records).ok_or(ReadError::Chunk)?;
        } else {
            records.push((key.to_vec(), value.to_vec()));
        }
    }
    Ok(records)
}

/// Splits a single chunk into its records, without checking them. A header or a trailer has none.
///
/// # Errors
///
/// Returns [`ReadError::Chunk`] if the chunk is malformed.
pub fn records_of(chunk: &[u8]) -> Result<Vec<Record>, ReadError> {
    match chunk.split_first() {
        Some((&RECORDS, body)) => decode_records(body, true),
        Some((&(HEADER | TRAILER), _)) => Ok(Vec::new()),
        Some(_) | None => Err(ReadError::Chunk),
    }
}

/// SHA-256 over all records, to compare replicas at the same log index.
///
/// `SHA-256((u16 key length ‖ key ‖ u32 value length ‖ value) …)`, ordered by key.
///
/// # Errors
///
/// Returns an [`ApplyFault`] if the state cannot be read or its meta record is corrupt.
pub fn state_digest(state: &impl StateScan) -> Result<[u8; 32], ApplyFault> {
    let mut hash = Sha256::new();
    let mut records = Content::Snapshot.scan(kept(state)?);
    let mut bytes = Vec::new();

    while let Some((key, value)) = records.next(state)? {
        bytes.clear();
        append(&mut bytes, &key, &value);
        hash.update(&bytes);
    }
    Ok(hash.finalize().into())
}

#[expect(clippy::cast_possible_truncation, reason = "keys and values are far below these lengths")]
fn append(chunk: &mut Vec<u8>, key: &[u8], value: &[u8]) {
    chunk.extend_from_slice(&(key.len() as u16).to_be_bytes());
    chunk.extend_from_slice(key);
    chunk.extend_from_slice(&(value.len() as u32).to_be_bytes());
    chunk.extend_from_slice(value);
}

/// Takes the key and the value of the next record off the front of `body`.
fn split_record<'a>(body: &mut &'a [u8]) -> Option<(&'a [u8], &'a [u8])> {
    let (len, rest) = body.split_first_chunk()?;
    let (key, rest) = rest.split_at_checked(usize::from(u16::from_be_bytes(*len)))?;

    let (len, rest) = rest.split_first_chunk()?;
    let len = usize::try_from(u32::from_be_bytes(*len)).ok()?;
    let (value, rest) = rest.split_at_checked(len)?;

    *body = rest;
    Some((key, value))
}

fn trailer(records: u64, chunks: &Sha256) -> Vec<u8> {
    let digest = chunks.clone().finalize();
    [&[TRAILER][..], &records.to_be_bytes(), &digest].concat()
}

#[cfg(test)]
mod tests {
    use oncekey_types::key::OneTimePreKey;
    use proptest::{prelude::*, sample::Index};

    use super::*;
    use crate::{
        record::{
            Key,
            account::{Account, AccountRecordKey},
            pool::{PreKeyChunk, PreKeyChunkKey},
            tests::to_bytes,
        },
        state::MemoryState,
    };

    /// A state with so many chunks of one-time prekeys, each of about 1 KB.
    fn state_with(count: u64) -> MemoryState {
        let user = oncekey_types::UserId::new("bob").unwrap();
        let chunk =
            to_bytes(&PreKeyChunk { expires: None, keys: OneTimePreKey::samples(1, 1..=8) });
        let keys = (0..count).map(|number| {
            let installation = oncekey_types::InstallationId(1);
            let kind = oncekey_types::PreKeyKind::X25519;
            PreKeyChunkKey { user: crate::digest::user(&user), installation, kind, number }
                .to_bytes()
        });
        keys.map(|key| (key, chunk.clone())).collect()
    }

    fn chunks(state: &MemoryState) -> Vec<Vec<u8>> {
        let mut writer = Writer::snapshot(state, Checksum::of(state).unwrap()).unwrap();
        let mut chunks = Vec::new();
        while let Some(chunk) = writer.next_chunk(state).unwrap() {
            assert!(chunk.len() <= CHUNK_MAX_BYTES);
            chunks.push(chunk);
        }
        chunks
    }

    fn read(chunks: &[Vec<u8>]) -> Result<MemoryState, ReadError> {
        let mut reader = Reader::of(Content::Snapshot);
        let mut records = Vec::new();
        for chunk in chunks {
            records.extend(reader.push(chunk)?);
        }
        let count = reader.finish()?;
        assert_eq!(count, records.len() as u64);
        Ok(records.into_iter().collect())
    }

    #[test]
    fn snapshots_of_large_and_empty_states_round_trip() {
        for (records, fewest_chunks) in [(0, 2), (1, 3), (256, 3), (257, 3), (1200, 6)] {
            let state = state_with(records);
            let chunks = chunks(&state);
            assert!(chunks.len() >= fewest_chunks, "{records}: {} chunks", chunks.len());
            let back = read(&chunks).unwrap();
            assert_eq!(back, state);
            assert_eq!(state_digest(&back).unwrap(), state_digest(&state).unwrap());
        }
    }

    #[test]
    fn a_lost_duplicated_or_moved_chunk_is_detected() {
        let whole = chunks(&state_with(300));
        for place in 0..whole.len() {
            let mut lost = whole.clone();
            lost.remove(place);
            assert!(read(&lost).is_err(), "without chunk {place}");
            let mut doubled = whole.clone();
            doubled.insert(place, whole[place].clone());
            assert!(read(&doubled).is_err(), "chunk {place} twice");
            assert!(read(&whole[..place]).is_err(), "cut off before chunk {place}");
            if place > 0 {
                let mut moved = whole.clone();
                moved.swap(place - 1, place);
                assert!(read(&moved).is_err(), "chunk {place} moved");
            }
        }
    }

    #[test]
    fn a_record_of_an_unknown_kind_or_with_a_broken_value_is_refused() {
        let key = AccountRecordKey(&oncekey_types::UserId::new("bob").unwrap()).to_bytes();
        let refused = |key: &[u8], value: &[u8]| {
            let mut reader = Reader::of(Content::Snapshot);
            reader.push(&Content::Snapshot.header(VERSION)).unwrap();
            let mut chunk = vec![RECORDS];
            append(&mut chunk, key, value);
            let error = reader.push(&chunk).unwrap_err();
            assert!(reader.finish().is_err());
            error
        };
        assert!(matches!(refused(&[0x7f], &[]), ReadError::UnknownKind));
        assert!(matches!(refused(&key, &[1, 2, 3]), ReadError::Record(_)));
        assert!(matches!(refused(&key[..3], &[]), ReadError::Record(_)));
    }

    #[test]
    fn records_out_of_order_are_refused_within_and_across_chunks() {
        let records: Vec<Record> =
            state_with(2).records().map(|(k, v)| (k.into(), v.into())).collect();
        let chunk = |places: &[usize]| {
            let mut chunk = vec![RECORDS];
            for &place in places {
                append(&mut chunk, &records[place].0, &records[place].1);
            }
            chunk
        };
        let header = Content::Snapshot.header(VERSION);
        for chunks in [vec![chunk(&[1, 0])], vec![chunk(&[0, 0])], vec![chunk(&[1]), chunk(&[0])]] {
            let mut reader = Reader::of(Content::Snapshot);
            reader.push(&header).unwrap();
            let results: Vec<_> = chunks.iter().map(|chunk| reader.push(chunk)).collect();
            assert!(matches!(results.last(), Some(Err(ReadError::Order))), "{results:?}");
        }
    }

    #[test]
    fn a_backup_has_no_one_time_prekeys_and_is_not_a_valid_snapshot() {
        let bob = oncekey_types::UserId::new("bob").unwrap();
        let account = (AccountRecordKey(&bob).to_bytes(), to_bytes(&Account::default()));
        let pool = state_with(3);
        let all = pool.records().map(|(key, value)| (key.to_vec(), value.to_vec()));
        let state: MemoryState = all.chain([account.clone()]).collect();
        let mut writer = Writer::backup(HashRange::ALL, Checksum::of(&state).unwrap());
        let mut backup = Vec::new();
        while let Some(chunk) = writer.next_chunk(&state).unwrap() {
            backup.push(chunk);
        }
        let mut reader = Reader::of(Content::Backup);
        let records: Vec<_> = backup.iter().flat_map(|chunk| reader.push(chunk).unwrap()).collect();
        assert_eq!(reader.finish().unwrap(), 1);
        assert_eq!(records, [account]);
        assert!(matches!(read(&backup), Err(ReadError::Header)));

        let mut reader = Reader::of(Content::Backup);
        reader.push(&Content::Backup.header(VERSION)).unwrap();
        let refused = reader.push(&chunks(&pool)[1]);
        assert!(matches!(refused, Err(ReadError::UnknownKind)), "{refused:?}");
    }

    proptest! {
        #[test]
        fn prop_every_flipped_bit_is_detected(chunk: Index, byte: Index, bit in 0..8) {
            let mut chunks = chunks(&state_with(3));
            let chunk = chunk.get_mut(&mut chunks);
            *byte.get_mut(chunk) ^= 1u8 << bit;
            prop_assert!(read(&chunks).is_err());
        }
    }
}
