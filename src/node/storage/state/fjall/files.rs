//! Finds damage in the files of an LSM-tree. That includes verifying the checksums that `lsm-tree`
//! writes but never reads.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Read as _};
use std::os::unix::fs::FileExt as _;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};

use rustix::io::Errno;
use xxhash_rust::xxh3::Xxh3Default;

use crate::state::EngineError;

/// The file that names the manifest: `u64 its number ‖ u128 its XXH3 ‖ 0x00`, little-endian.
const CURRENT: &str = "current";
const TABLES: &str = "tables";
/// The size of the trailer of a table:
/// `"SFA!" ‖ 0x01 0x00 ‖ u128 checksum ‖ u64 offset ‖ u64 length`, little-endian. The last three
/// fields describe the table of contents, which begins with `"TOC!" ‖ u32 number of sections`.
const TRAILER_BYTES: u64 = 38;

/// Whether `dir` has no tree yet. A directory with tables but without [`CURRENT`] is damaged,
/// although `lsm-tree` would take it for new and create an empty tree.
pub(super) fn is_new(dir: &Path) -> bool {
    let has_tables = fs::read_dir(dir.join(TABLES)).is_ok_and(|mut files| files.next().is_some());
    !has_tables && !dir.join(CURRENT).exists()
}

/// Verifies the manifest of the tree in `dir`, and returns its size.
///
/// One flipped bit in it can hide a table, or make old values look newer than those that have
/// replaced them.
pub(super) fn verify_manifest(dir: &Path) -> Result<u64, EngineError> {
    let path = dir.join(CURRENT);
    let current = fs::read(&path).map_err(|error| read_error(&path, error))?;
    let malformed = || damaged(&path, "the file is malformed");
    let (number, rest) = current.split_first_chunk().ok_or_else(malformed)?;
    let Some((checksum, [0])) = rest.split_first_chunk() else { return Err(malformed()) };

    let manifest = dir.join(format!("v{}", u64::from_le_bytes(*number)));
    verify(&manifest, u128::from_le_bytes(*checksum))
}

/// Checks that no table in `dir` claims more sections than it has room for.
///
/// `sfa`, which reads tables for `lsm-tree`, allocates memory for the sections before it verifies
/// their checksum. So one flipped bit could abort the process. All other damage is left to
/// `lsm-tree`, because only the manifest tells a damaged table from an unfinished one that a crash
/// has left behind.
pub(super) fn check_section_counts(dir: &Path) -> Result<(), EngineError> {
    let tables = dir.join(TABLES);
    if !tables.exists() {
        return Ok(());
    }

    for path in list(&tables)? {
        if has_too_many_sections(&path).map_err(|error| read_error(&path, error))? {
            return Err(damaged(&path, "the table of contents is malformed"));
        }
    }
    Ok(())
}

fn has_too_many_sections(path: &Path) -> io::Result<bool> {
    let file = File::open(path)?;
    let size = file.metadata()?.len();
    let Some(trailer_offset) = size.checked_sub(TRAILER_BYTES) else { return Ok(false) };
    if read_at(&file, trailer_offset)? != *b"SFA!" {
        return Ok(false);
    }

    let contents_offset = u64::from_le_bytes(read_at(&file, size - 16)?);
    if contents_offset >= trailer_offset || read_at(&file, contents_offset)? != *b"TOC!" {
        return Ok(false);
    }

    let sections = u32::from_le_bytes(read_at(&file, contents_offset + 4)?);
    Ok(u64::from(sections) > trailer_offset - contents_offset)
}

fn read_at<const N: usize>(file: &File, offset: u64) -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    file.read_exact_at(&mut bytes, offset)?;
    Ok(bytes)
}

/// Verifies that the file at `path` has this XXH3 `checksum`, and returns its size.
pub(super) fn verify(path: &Path, checksum: u128) -> Result<u64, EngineError> {
    let mut file = File::open(path).map_err(|error| read_error(path, error))?;
    let mut hash = Xxh3Default::new();
    let mut buffer = vec![0; 256 << 10];
    let mut size = 0;

    loop {
        let length = file.read(&mut buffer).map_err(|error| read_error(path, error))?;
        if length == 0 {
            break;
        }
        hash.update(&buffer[..length]);
        size += length as u64;
    }

    if hash.digest128() != checksum {
        return Err(damaged(path, "the file does not match its checksum"));
    }
    Ok(size)
}

/// Distinguishes damage from a lack of memory, descriptors, space or permissions, which a new copy
/// of the state would not fix.
pub(super) fn read_error(path: &Path, error: io::Error) -> EngineError {
    let is_damage = match Errno::from_io_error(&error) {
        // Disks report a bad sector as EIO, and ZFS and Btrfs a wrong checksum. A seek in a
        // truncated file gives EINVAL.
        Some(errno) => [Errno::NOENT, Errno::IO, Errno::INVAL].contains(&errno),
        // `lsm-tree` wraps the errors of writing its manifest, so only their kind is left.
        None => !matches!(
            error.kind(),
            ErrorKind::OutOfMemory | ErrorKind::StorageFull | ErrorKind::QuotaExceeded
        ),
    };
    if is_damage { damaged(path, error) } else { EngineError::io(path)(error) }
}

pub(super) fn damaged(path: &Path, what: impl std::fmt::Display) -> EngineError {
    EngineError::Damaged(format!("{}: {what}", path.display()))
}

/// Runs `work`, which reads the files in `dir`. A panic is reported as damage, because `lsm-tree`
/// panics on some damaged files.
pub(super) fn reading<T>(
    dir: &Path,
    work: impl FnOnce() -> lsm_tree::Result<T>,
) -> Result<T, EngineError> {
    match catch_unwind(AssertUnwindSafe(work)) {
        Ok(Ok(value)) => Ok(value),
        Ok(Err(lsm_tree::Error::Io(error))) => Err(read_error(dir, error)),
        Ok(Err(lsm_tree::Error::ChecksumMismatch { .. })) => {
            Err(damaged(dir, "a table does not match its checksum"))
        }
        Ok(Err(lsm_tree::Error::Unrecoverable)) => {
            Err(damaged(dir, "a table is missing or malformed"))
        }
        Ok(Err(error)) => Err(damaged(dir, format_args!("a table is malformed ({error:?})"))),
        Err(_) => Err(damaged(dir, "the engine panicked while it read a table")),
    }
}

pub(super) fn list(dir: &Path) -> Result<Vec<PathBuf>, EngineError> {
    let entries = fs::read_dir(dir).map_err(EngineError::io(dir))?;
    entries.map(|entry| Ok(entry.map_err(EngineError::io(dir))?.path())).collect()
}

/// The size of a file, or of all files below a directory. A file that is deleted during the call
/// counts as empty.
pub(super) fn size(path: &Path) -> u64 {
    match list(path) {
        Ok(entries) => entries.iter().map(|entry| size(entry)).sum(),
        Err(_) => fs::metadata(path).map_or(0, |file| file.len()),
    }
}

pub(super) fn sync_dir(dir: &Path) -> Result<(), EngineError> {
    File::open(dir).and_then(|dir| dir.sync_all()).map_err(EngineError::io(dir))?;
    #[cfg(test)]
    super::power_failure::record_dir_sync(dir);
    Ok(())
}

/// Makes the content of `file`, which is at `path`, durable.
pub(super) fn sync_file(file: &File, path: &Path) -> Result<(), EngineError> {
    file.sync_data().map_err(EngineError::io(path))?;
    #[cfg(test)]
    super::power_failure::record_file_sync(path);
    Ok(())
}
