//! Reads the files that have one JSON object in each line.

use std::io::{self, BufRead, Read as _};

use oncekey_types::UserId;
use serde::de::DeserializeOwned;
use unicode_normalization::is_nfc;

/// This bounds the memory for a file that has no line breaks.
pub(crate) const LINE_MAX_BYTES: usize = 16 * 1024 * 1024;
const BYTE_ORDER_MARK: &[u8] = "\u{feff}".as_bytes();

/// Why a file of records is refused. No message quotes a line, which may contain a user name.
#[derive(Debug, thiserror::Error)]
pub enum RecordsError {
    #[error("cannot read the file")]
    Read(#[from] io::Error),
    #[error(
        "line {line} is not a record such as {example}, on a line of its own; see column {column}"
    )]
    Malformed { line: u64, column: usize, example: &'static str },
    #[error(
        "line {0} has a name that no user can have, because it is not in Unicode Normalization Form C \
         (NFC); normalize it, as you do for requests"
    )]
    NotNormalized(u64),
    #[error("lines {0} and {1} give one device different installations; list only the current one")]
    Contradiction(u64, u64),
    #[error(
        "the file is empty, so every device would be left out; check the export that has written it"
    )]
    NoDevices,
}

pub(crate) struct Line {
    /// It starts at 1.
    pub(crate) number: u64,
    /// The length of the line in the file.
    pub(crate) bytes: usize,
    /// `None` if the line is too long.
    pub(crate) text: Option<Vec<u8>>,
}

/// The lines of a file that are not blank.
pub(crate) struct Lines<R> {
    file: R,
    number: u64,
}

impl<R: BufRead> Lines<R> {
    pub(crate) fn new(mut file: R) -> io::Result<Self> {
        check_encoding(file.fill_buf()?)?;
        Ok(Self { file, number: 0 })
    }

    pub(crate) fn next(&mut self) -> io::Result<Option<Line>> {
        loop {
            let mut text = Vec::new();
            let mut limited = self.file.by_ref().take(LINE_MAX_BYTES as u64 + 1);
            let mut bytes = limited.read_until(b'\n', &mut text)?;
            if bytes == 0 {
                return Ok(None);
            }
            self.number += 1;

            let newline = text.pop_if(|last| *last == b'\n');
            if newline.is_none() && bytes > LINE_MAX_BYTES {
                bytes += self.file.skip_until(b'\n')?;
                return Ok(Some(Line { number: self.number, bytes, text: None }));
            }

            // Some Windows tools begin a file with a byte order mark, and files get joined.
            if text.starts_with(BYTE_ORDER_MARK) {
                text.drain(..BYTE_ORDER_MARK.len());
            }
            if !text.trim_ascii().is_empty() {
                return Ok(Some(Line { number: self.number, bytes, text: Some(text) }));
            }
        }
    }
}

/// A line that is about one user.
pub(crate) trait UserRecord: DeserializeOwned {
    const EXAMPLE: &'static str;

    fn user(&self) -> &UserId;
}

/// Calls `each` with the number and the record of every line.
pub(crate) fn read_records<T: UserRecord>(
    file: impl BufRead,
    mut each: impl FnMut(u64, T) -> Result<(), RecordsError>,
) -> Result<(), RecordsError> {
    let mut lines = Lines::new(file)?;
    while let Some(Line { number, text, .. }) = lines.next()? {
        let malformed =
            |column| RecordsError::Malformed { line: number, column, example: T::EXAMPLE };
        let text = text.ok_or_else(|| malformed(LINE_MAX_BYTES))?;
        let record: T = serde_json::from_slice(&text).map_err(|error| malformed(error.column()))?;
        if !is_nfc(record.user().as_str()) {
            return Err(RecordsError::NotNormalized(number));
        }
        each(number, record)?;
    }
    Ok(())
}

/// Checks the `beginning` of a file, so that a wrong encoding gives one clear error, and not an
/// obscure one for each line. PowerShell writes UTF-16, whose letters have zero bytes.
fn check_encoding(beginning: &[u8]) -> io::Result<()> {
    let reason = match beginning {
        [0x1f, 0x8b, ..] | [0x28, 0xb5, 0x2f, 0xfd, ..] | [b'P', b'K', 3, 4, ..] => {
            "it is compressed; unpack it first"
        }
        _ if beginning.iter().take(4).any(|byte| *byte == 0) => {
            "it is encoded as UTF-16 or UTF-32; convert it to UTF-8"
        }
        _ => return Ok(()),
    };
    Err(io::Error::new(io::ErrorKind::InvalidData, reason))
}
