//! What commands print, and files that they create. A closed pipe (`oncekey config | head -1`) is
//! not an error.
//!
//! Nothing that is printed here can control the terminal. A name must also be
//! [`Escaped`](oncekey_types::Escaped), so that it cannot begin a line of its own.

use std::{
    fmt::Display,
    fs,
    io::{self, Write},
    os::unix::fs::OpenOptionsExt as _,
    path::Path,
};

use anyhow::{Context as _, Result};
use oncekey_types::escape_output;

use crate::stderr::Stderr;

/// Prints a line on standard output.
pub fn line(text: impl Display) {
    let _ = writeln!(io::stdout(), "{}", escape_output(&text.to_string()));
}

/// Prints a line on standard error.
pub fn warn(text: impl Display) {
    let _ = Stderr.write_all(escape_output(&format!("{text}\n")).as_bytes());
}

/// Creates a file with the Unix permissions `mode`, writes `bytes`, and syncs it.
///
/// # Errors
///
/// Fails if the file already exists or cannot be written.
pub fn file(path: &Path, mode: u32, bytes: &[u8]) -> Result<()> {
    let create = || {
        let mut file = fs::File::options().write(true).create_new(true).mode(mode).open(path)?;
        file.write_all(bytes)?;
        file.sync_all()
    };
    create().with_context(|| format!("cannot create {}", path.display()))
}
