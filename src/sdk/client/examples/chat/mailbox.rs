//! A stand-in for the application's delivery service: a folder for each device, with a file for
//! each envelope.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use oncekey_client::Address;

use crate::terminal::{folder_of, new_id};

pub(crate) fn put(to: &Address, bytes: &[u8]) -> io::Result<()> {
    let file = open(to)?.join(new_id());
    // Write under another name and then rename, so that the recipient never reads half a file.
    fs::write(file.with_extension("part"), bytes)?;
    fs::rename(file.with_extension("part"), file)
}

/// The envelopes that wait for a device, the oldest first.
pub(crate) fn list(device: &Address) -> io::Result<Vec<(PathBuf, Vec<u8>)>> {
    let mut files = fs::read_dir(open(device)?)?
        .map(|file| Ok(file?.path()))
        .collect::<io::Result<Vec<_>>>()?;
    files.retain(|file| file.extension().is_none());
    files.sort();
    files.into_iter().map(|file| fs::read(&file).map(|bytes| (file, bytes))).collect()
}

pub(crate) fn delete(file: &Path) -> io::Result<()> {
    fs::remove_file(file)
}

fn open(device: &Address) -> io::Result<PathBuf> {
    let folder = folder_of(device).join("mailbox");
    fs::create_dir_all(&folder).map(|()| folder)
}
