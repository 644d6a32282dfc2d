//! A file of a backup as a stream of frames: `u32 length ‖ chunk`.

use bytes::{Bytes, BytesMut};
use oncekey_state_machine::{
    BackupTotals, hash_in,
    snapshot::{self, CHUNK_MAX_BYTES, Content, Reader},
    state::Record,
};
use oncekey_types::{ByteString, HashRange};
use sha2::{Digest as _, Sha256};

/// Length of a frame's length prefix.
pub(crate) const LENGTH_BYTES: usize = 4;

/// Why the content of a backup file is invalid.
#[derive(Debug, thiserror::Error)]
pub enum StreamError {
    #[error("a frame of {0} bytes is over the limit of {CHUNK_MAX_BYTES}")]
    FrameTooLong(usize),
    #[error("the stream is truncated")]
    Truncated,
    #[error("the stream contains a user outside its hash range")]
    OutOfRange,
    #[error(transparent)]
    Content(#[from] snapshot::ReadError),
}

/// Splits a stream into frames, checks them and sums up their content.
pub(crate) struct Frames {
    hashes: HashRange,
    buffer: BytesMut,
    reader: Reader,
    hash: Sha256,
    bytes: u64,
    totals: BackupTotals,
}

/// Summary of a complete stream.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Summary {
    pub(crate) sha256: ByteString,
    pub(crate) bytes: u64,
    pub(crate) totals: BackupTotals,
}

impl Frames {
    /// Starts to read a stream, which may contain only users in `hashes`.
    pub(crate) fn new(hashes: HashRange) -> Self {
        Self {
            hashes,
            buffer: BytesMut::new(),
            reader: Reader::of(Content::Backup),
            hash: Sha256::new(),
            bytes: 0,
            totals: BackupTotals::default(),
        }
    }

    pub(crate) fn push(&mut self, bytes: &[u8]) {
        self.buffer.extend_from_slice(bytes);
    }

    /// The next frame with its length prefix and its records, if all of it has arrived.
    pub(crate) fn next(&mut self) -> Result<Option<(Bytes, Vec<Record>)>, StreamError> {
        let Some(frame) = split_frame(&mut self.buffer)? else { return Ok(None) };
        let records = self.reader.push(&frame[LENGTH_BYTES..])?;
        for (key, value) in &records {
            if hash_in(key).is_some_and(|hash| !self.hashes.contains(hash)) {
                return Err(StreamError::OutOfRange);
            }
            self.totals.count(key, value);
        }

        self.hash.update(&frame);
        self.bytes += frame.len() as u64;
        Ok(Some((frame, records)))
    }

    pub(crate) fn finish(self) -> Result<Summary, StreamError> {
        if !self.buffer.is_empty() {
            return Err(StreamError::Truncated);
        }
        self.reader.finish()?;
        let sha256 = self.hash.finalize().to_vec().into();
        Ok(Summary { sha256, bytes: self.bytes, totals: self.totals })
    }
}

/// Takes the first frame out of `buffer`, with its length prefix, if all of it has arrived.
pub(crate) fn split_frame(buffer: &mut BytesMut) -> Result<Option<Bytes>, StreamError> {
    let Some(length) = buffer.first_chunk::<LENGTH_BYTES>() else { return Ok(None) };
    let length = usize::try_from(u32::from_be_bytes(*length)).unwrap_or(usize::MAX);
    if length > CHUNK_MAX_BYTES {
        return Err(StreamError::FrameTooLong(length));
    }

    let is_whole = buffer.len() >= LENGTH_BYTES + length;
    Ok(is_whole.then(|| buffer.split_to(LENGTH_BYTES + length).freeze()))
}
