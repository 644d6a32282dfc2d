//! The value log of a tree: append-only files with the values that are too large to keep in its
//! tables.
//!
//! A file `values/<number>` is a sequence of entries, each
//! `u64 checksum ‖ u32 key length ‖ u32 value length ‖ key ‖ value`, little-endian. The checksum is
//! the XXH3 of the rest of the entry. The key lets the garbage collector ask the tree whether the
//! entry is still in use.
//!
//! The tree stores a [list of the files](Appender::sync) with their lengths. Opening the log drops
//! whatever a crash has left beyond those lengths, and then appends to a new file. So listed bytes
//! are never overwritten, and an outdated copy of a file can be recognized by being too short.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{BufReader, ErrorKind, Read as _, Write as _};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};

use parking_lot::RwLock;
use quick_cache::sync::Cache;
use xxhash_rust::xxh3::xxh3_64;

use super::files::{damaged, list, read_error, sync_dir, sync_file};
use crate::state::EngineError;

const DIRECTORY: &str = "values";
/// A file is full when it reaches the size of the whole log divided by this number, so that
/// rewriting one file fits into any disk's reserve.
const FILE_FRACTION: u64 = 32;
/// A file of this length is full, however large the log is.
const FILE_MAX_BYTES: u64 = 64 << 20;
/// Size of one read or write of many entries.
const BUFFER_BYTES: usize = 256 << 10;
/// At most this many bytes are written between two syncs, because a larger sync would delay those
/// of the write-ahead log.
const SYNC_BYTES: usize = 4 << 20;
const CHECKSUM_BYTES: usize = 8;
const HEADER_BYTES: usize = CHECKSUM_BYTES + 8;

/// The value files of all trees that are open for reading, by [`ValueFile::id`].
pub(super) type OpenFiles = Cache<u64, Arc<File>>;

/// The place of an entry.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Pointer {
    pub(super) file: u32,
    pub(super) offset: u32,
    /// The length of the whole entry.
    pub(super) length: u32,
}

/// The files of one tree.
pub(super) struct ValueLog {
    dir: PathBuf,
    open_files: Arc<OpenFiles>,
    files: RwLock<ValueFiles>,
}

/// A set of files by their numbers. A clone is cheap, and keeps its files from being deleted.
#[derive(Clone)]
pub(super) struct ValueFiles(Arc<BTreeMap<u32, Arc<ValueFile>>>);

pub(super) struct ValueFile {
    pub(super) number: u32,
    /// Unique in this process.
    id: u64,
    path: PathBuf,
    /// The bytes that have been written.
    length: AtomicU32,
    is_obsolete: AtomicBool,
    open_files: Arc<OpenFiles>,
}

impl ValueLog {
    /// Opens the files in `file_list`, and deletes all other files, which a crash has left behind.
    ///
    /// A listed file that is missing or too short is no error here. It is registered with its
    /// actual length, and the caller checks whether live entries are lost.
    pub(super) fn open(
        tree_dir: &Path,
        file_list: &[u8],
        open_files: Arc<OpenFiles>,
        file_min_bytes: u64,
    ) -> Result<(Arc<Self>, Appender), EngineError> {
        let dir = tree_dir.join(DIRECTORY);
        fs::create_dir_all(&dir).map_err(EngineError::io(&dir))?;
        // The last process may have been killed before it synced the rename of a manifest. Sync it
        // now, because the previous manifest may need files that are deleted below.
        sync_dir(tree_dir)?;

        let log =
            Arc::new(Self { dir, open_files, files: RwLock::new(ValueFiles(Arc::default())) });
        let (numbers, _) = file_list.as_chunks::<4>();
        for &[number, length] in numbers.as_chunks().0 {
            let file = log.add(u32::from_le_bytes(number), u32::from_le_bytes(length));
            file.trim()?;
        }

        let mut next_number = log.files().last_number().map_or(0, |last| last + 1);
        for path in list(&log.dir)? {
            let Some(number) = number_in(&path) else { continue };
            next_number = next_number.max(number.saturating_add(1));
            if log.files().get(number).is_none() {
                fs::remove_file(&path).map_err(EngineError::io(&path))?;
            }
        }

        let appender = Appender {
            log: Arc::clone(&log),
            file_min_bytes,
            next_number,
            head: None,
            buffer: Vec::new(),
            is_changed: false,
            failure: None,
        };
        Ok((log, appender))
    }

    pub(super) fn files(&self) -> ValueFiles {
        self.files.read().clone()
    }

    /// Calls `read`, which reads pointers from the tree and then their values, with the current
    /// files.
    ///
    /// None of these files is deleted during the call. But a concurrent write may add a file, and a
    /// pointer into it. So if `read` fails and the set of files has changed, it is called again.
    pub(super) fn read<T>(
        &self,
        read: impl Fn(&ValueFiles) -> Result<T, EngineError>,
    ) -> Result<T, EngineError> {
        loop {
            let files = self.files();
            let result = read(&files);
            if result.is_ok() || Arc::ptr_eq(&files.0, &self.files().0) {
                return result;
            }
        }
    }

    fn path(&self, number: u32) -> PathBuf {
        self.dir.join(number.to_string())
    }

    fn add(&self, number: u32, length: u32) -> Arc<ValueFile> {
        static NEXT_ID: AtomicU64 = AtomicU64::new(0);
        let file = Arc::new(ValueFile {
            number,
            id: NEXT_ID.fetch_add(1, Ordering::Relaxed),
            path: self.path(number),
            length: AtomicU32::new(length),
            is_obsolete: AtomicBool::new(false),
            open_files: Arc::clone(&self.open_files),
        });
        Arc::make_mut(&mut self.files.write().0).insert(number, Arc::clone(&file));
        file
    }
}

fn number_in(path: &Path) -> Option<u32> {
    path.file_name()?.to_str()?.parse().ok()
}

impl ValueFiles {
    pub(super) fn get(&self, number: u32) -> Option<&Arc<ValueFile>> {
        self.0.get(&number)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Arc<ValueFile>> {
        self.0.values()
    }

    pub(super) fn last_number(&self) -> Option<u32> {
        self.0.keys().next_back().copied()
    }

    /// The file list: the number and the length of each file, as little-endian `u32`.
    pub(super) fn encode(&self) -> Vec<u8> {
        let numbers = self.iter().flat_map(|file| [file.number, file.length()]);
        numbers.flat_map(u32::to_le_bytes).collect()
    }

    pub(super) fn bytes(&self) -> u64 {
        self.iter().map(|file| u64::from(file.length())).sum()
    }
}

impl ValueFile {
    pub(super) fn length(&self) -> u32 {
        self.length.load(Ordering::Acquire)
    }

    /// Reads the entry of `key`, which is at `pointer` in this file.
    pub(super) fn read(&self, key: &[u8], pointer: Pointer) -> Result<Entry, EngineError> {
        let open = || File::open(&self.path).map(Arc::new);
        let file = self.open_files.get_or_insert_with(&self.id, open);
        let file = file.map_err(|error| read_error(&self.path, error))?;

        let mut bytes = vec![0; pointer.length as usize];
        let read = file.read_exact_at(&mut bytes, pointer.offset.into());
        read.map_err(|error| read_error(&self.path, error))?;

        let entry = Entry::decode(pointer, bytes).filter(|entry| entry.key() == key);
        entry.ok_or_else(|| self.mismatch())
    }

    /// Reads the entries that the file has now, in their order.
    pub(super) fn scan(self: &Arc<Self>) -> Result<Scan, EngineError> {
        let file = File::open(&self.path).map_err(|error| read_error(&self.path, error))?;
        let reader = BufReader::with_capacity(BUFFER_BYTES, file);
        Ok(Scan { file: Arc::clone(self), reader, offset: 0, end: self.length() })
    }

    /// Makes the next read open the file again.
    pub(super) fn close(&self) {
        self.open_files.remove(&self.id);
    }

    /// Fails if the file ends before the entry at `pointer` does.
    pub(super) fn check_contains(&self, pointer: Pointer) -> Result<(), EngineError> {
        if pointer.offset + pointer.length > self.length() {
            return Err(damaged(&self.path, "the file is truncated or missing"));
        }
        Ok(())
    }

    /// Marks the file for deletion, which happens when the last snapshot that uses it is dropped.
    /// The durable file list must no longer contain it.
    pub(super) fn mark_obsolete(&self) {
        self.is_obsolete.store(true, Ordering::Release);
    }

    /// Cuts off what a crash has left beyond the length in the file list.
    fn trim(&self) -> Result<(), EngineError> {
        let found = match fs::metadata(&self.path) {
            Ok(metadata) => u32::try_from(metadata.len()).unwrap_or(u32::MAX),
            Err(error) if error.kind() == ErrorKind::NotFound => 0,
            Err(error) => return Err(read_error(&self.path, error)),
        };

        let listed = self.length.fetch_min(found, Ordering::AcqRel);
        if found > listed {
            let file = File::options().write(true).open(&self.path);
            file.and_then(|file| file.set_len(listed.into()))
                .map_err(EngineError::io(&self.path))?;
        }
        Ok(())
    }

    fn mismatch(&self) -> EngineError {
        damaged(&self.path, "a value does not match its checksum")
    }
}

impl Drop for ValueFile {
    fn drop(&mut self) {
        self.close();
        if self.is_obsolete.load(Ordering::Acquire) {
            // If this fails, the next start deletes the file.
            let _ = fs::remove_file(&self.path);
        }
    }
}

/// An entry that matches its checksum.
pub(super) struct Entry {
    pub(super) pointer: Pointer,
    bytes: Vec<u8>,
    key_end: usize,
}

impl Entry {
    fn decode(pointer: Pointer, bytes: Vec<u8>) -> Option<Self> {
        let (checksum, rest) = bytes.split_first_chunk()?;
        if u64::from_le_bytes(*checksum) != xxh3_64(rest) {
            return None;
        }

        let key_length = u32::from_le_bytes(*rest.first_chunk()?);
        let key_end = HEADER_BYTES + key_length as usize;
        (key_end <= bytes.len()).then_some(Self { pointer, bytes, key_end })
    }

    pub(super) fn key(&self) -> &[u8] {
        &self.bytes[HEADER_BYTES..self.key_end]
    }

    pub(super) fn value(&self) -> &[u8] {
        &self.bytes[self.key_end..]
    }

    pub(super) fn into_value(mut self) -> Vec<u8> {
        self.bytes.drain(..self.key_end);
        self.bytes
    }
}

/// Reads a file from its start.
pub(super) struct Scan {
    file: Arc<ValueFile>,
    reader: BufReader<File>,
    offset: u32,
    end: u32,
}

impl Scan {
    /// The next entries, of about this many `bytes`; `None` after the last.
    pub(super) fn next_batch(&mut self, bytes: u32) -> Result<Option<Vec<Entry>>, EngineError> {
        let end = self.end.min(self.offset + bytes);
        let mut entries = Vec::new();
        while self.offset < end {
            entries.push(self.next_entry()?);
        }
        Ok((!entries.is_empty()).then_some(entries))
    }

    fn next_entry(&mut self) -> Result<Entry, EngineError> {
        let failed = |error| read_error(&self.file.path, error);
        let mut bytes = vec![0; HEADER_BYTES];
        self.reader.read_exact(&mut bytes).map_err(failed)?;

        let (lengths, _) = bytes[CHECKSUM_BYTES..].as_chunks();
        let body: u64 = lengths.iter().map(|length| u64::from(u32::from_le_bytes(*length))).sum();
        // The checksum is not verified yet, so the lengths may be garbage. Bound them by the rest
        // of the file before allocating.
        let length = u32::try_from(HEADER_BYTES as u64 + body).ok();
        let length = length.filter(|length| *length <= self.end - self.offset);
        let length = length.ok_or_else(|| self.file.mismatch())?;

        bytes.resize(length as usize, 0);
        self.reader.read_exact(&mut bytes[HEADER_BYTES..]).map_err(failed)?;
        let pointer = Pointer { file: self.file.number, offset: self.offset, length };
        self.offset += length;
        Entry::decode(pointer, bytes).ok_or_else(|| self.file.mismatch())
    }
}

/// The only writer of a log.
///
/// After one error it fails for good, because Linux may drop the data of a failed sync and report
/// the next one as a success.
pub(super) struct Appender {
    log: Arc<ValueLog>,
    /// No file is full before it has this length.
    file_min_bytes: u64,
    next_number: u32,
    head: Option<Head>,
    /// Entries that have been appended, but not yet written to the `head` file.
    buffer: Vec<u8>,
    /// Whether the file list has changed since the last [`sync`](Self::sync).
    is_changed: bool,
    failure: Option<EngineError>,
}

/// The file that gets new entries.
struct Head {
    file: Arc<ValueFile>,
    writer: File,
    /// The length of the file with the buffered entries.
    end: u32,
    full_at: u64,
    unsynced_bytes: usize,
}

impl Head {
    /// Writes and empties `buffer`.
    fn write(&mut self, buffer: &mut Vec<u8>) -> Result<(), EngineError> {
        self.writer.write_all(buffer).map_err(EngineError::io(&self.file.path))?;
        self.file.length.store(self.end, Ordering::Release);
        self.unsynced_bytes += buffer.len();
        buffer.clear();

        if self.unsynced_bytes >= SYNC_BYTES {
            self.sync()?;
        }
        Ok(())
    }

    fn sync(&mut self) -> Result<(), EngineError> {
        if self.unsynced_bytes > 0 {
            sync_file(&self.writer, &self.file.path)?;
            self.unsynced_bytes = 0;
        }
        Ok(())
    }
}

impl Appender {
    /// Appends an entry. It can be read after the next [`write`](Self::write).
    pub(super) fn append(&mut self, key: &[u8], value: &[u8]) -> Result<Pointer, EngineError> {
        if self.buffer.len() >= BUFFER_BYTES {
            self.write()?;
        }
        if self.head.as_ref().is_some_and(|head| u64::from(head.end) >= head.full_at) {
            self.seal_head()?;
        }
        let mut head = match self.head.take() {
            Some(head) => head,
            None => self.unless_failed(Self::create_file)?,
        };

        let start = self.buffer.len();
        self.buffer.extend_from_slice(&[0; CHECKSUM_BYTES]);
        self.buffer.extend_from_slice(&to_u32(key.len()).to_le_bytes());
        self.buffer.extend_from_slice(&to_u32(value.len()).to_le_bytes());
        self.buffer.extend_from_slice(key);
        self.buffer.extend_from_slice(value);
        let (checksum, rest) = self.buffer[start..].split_at_mut(CHECKSUM_BYTES);
        checksum.copy_from_slice(&xxh3_64(rest).to_le_bytes());

        let length = to_u32(self.buffer.len() - start);
        let pointer = Pointer { file: head.file.number, offset: head.end, length };
        head.end += length;
        self.head = Some(head);
        self.is_changed = true;
        Ok(pointer)
    }

    /// Writes the buffered entries, and syncs once [`SYNC_BYTES`] are unsynced.
    pub(super) fn write(&mut self) -> Result<(), EngineError> {
        self.unless_failed(|Self { head, buffer, .. }| {
            head.as_mut().map_or(Ok(()), |head| head.write(buffer))
        })
    }

    /// Makes all entries durable. Returns the file list if it has changed.
    pub(super) fn sync(&mut self) -> Result<Option<Vec<u8>>, EngineError> {
        self.sync_head()?;
        if !self.is_changed {
            return Ok(None);
        }
        self.is_changed = false;
        Ok(Some(self.log.files().encode()))
    }

    /// Makes sure that `file` gets no more entries.
    pub(super) fn seal(&mut self, file: &ValueFile) -> Result<(), EngineError> {
        if self.head.as_ref().is_some_and(|head| head.file.number == file.number) {
            self.seal_head()?;
        }
        Ok(())
    }

    /// Takes a sealed `file` out of the log and of the next file list.
    pub(super) fn remove(&mut self, file: &ValueFile) {
        Arc::make_mut(&mut self.log.files.write().0).remove(&file.number);
        self.is_changed = true;
    }

    fn seal_head(&mut self) -> Result<(), EngineError> {
        self.sync_head()?;
        self.head = None;
        Ok(())
    }

    fn create_file(&mut self) -> Result<Head, EngineError> {
        let path = self.log.path(self.next_number);
        let writer = File::create_new(&path).map_err(EngineError::io(&path))?;
        sync_dir(&self.log.dir)?;

        let file = self.log.add(self.next_number, 0);
        self.next_number += 1;
        let full_at =
            (self.log.files().bytes() / FILE_FRACTION).clamp(self.file_min_bytes, FILE_MAX_BYTES);
        Ok(Head { file, writer, end: 0, full_at, unsynced_bytes: 0 })
    }

    fn sync_head(&mut self) -> Result<(), EngineError> {
        self.write()?;
        self.unless_failed(|Self { head, .. }| head.as_mut().map_or(Ok(()), Head::sync))
    }

    /// Runs `work` unless an earlier call has failed, and remembers its error.
    fn unless_failed<T>(
        &mut self,
        work: impl FnOnce(&mut Self) -> Result<T, EngineError>,
    ) -> Result<T, EngineError> {
        if let Some(failure) = &self.failure {
            return Err(failure.clone());
        }
        work(self).inspect_err(|error| self.failure = Some(error.clone()))
    }
}

/// Converts the length of a record. It never saturates, because records are far below 4 GiB.
fn to_u32(length: usize) -> u32 {
    u32::try_from(length).unwrap_or(u32::MAX)
}
