//! Reads the files that have one JSON object in each line.

use std::{
    io::{self, BufRead, Read as _},
    mem,
};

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
    #[error("line {0} has more than {LINE_MAX_BYTES} bytes")]
    TooLong(u64),
    #[error("line {0} has an unknown encoding; save the file as UTF-8")]
    Encoding(u64),
    #[error(
        "line {0} has a name that no user or device can have, because it is not in Unicode \
         Normalization Form C (NFC); normalize it, as you do for requests"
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
    /// The length of the line, up to the limit.
    pub(crate) bytes: usize,
    /// `None` if the line is too long.
    pub(crate) text: Option<Vec<u8>>,
}

/// The lines of a file that are not blank.
pub(crate) struct Lines<R> {
    file: R,
    number: u64,
    has_content: bool,
    /// Whether the rest of a line that was too long is still unread.
    is_cut_off: bool,
}

impl<R: BufRead> Lines<R> {
    pub(crate) fn new(file: R) -> Self {
        Self { file, number: 0, has_content: false, is_cut_off: false }
    }

    pub(crate) fn next(&mut self) -> io::Result<Option<Line>> {
        if mem::take(&mut self.is_cut_off) {
            self.file.skip_until(b'\n')?;
        }

        loop {
            let mut text = Vec::new();
            let mut limited = self.file.by_ref().take(LINE_MAX_BYTES as u64 + 1);
            let bytes = limited.read_until(b'\n', &mut text)?;
            if bytes == 0 {
                return Ok(None);
            }
            self.number += 1;
            self.is_cut_off =
                text.pop_if(|last| *last == b'\n').is_none() && bytes > LINE_MAX_BYTES;

            // Each of several files that were joined may begin with a byte order mark.
            if text.starts_with(BYTE_ORDER_MARK) {
                text.drain(..BYTE_ORDER_MARK.len());
            }
            if text.trim_ascii().is_empty() && !self.is_cut_off {
                continue;
            }

            if !mem::replace(&mut self.has_content, true) {
                check_format(text.trim_ascii())?;
            }
            let text = (!self.is_cut_off).then_some(text);
            return Ok(Some(Line { number: self.number, bytes, text }));
        }
    }
}

/// A line that is about one user.
pub(crate) trait UserRecord: DeserializeOwned {
    const EXAMPLE: &'static str;

    fn user(&self) -> &UserId;

    /// The name of the device that the line is about, if it has one.
    fn device_name(&self) -> Option<&str> {
        None
    }
}

/// Calls `each` with the number and the record of every line.
pub(crate) fn read_records<T: UserRecord>(
    file: impl BufRead,
    mut each: impl FnMut(u64, T) -> Result<(), RecordsError>,
) -> Result<(), RecordsError> {
    let mut lines = Lines::new(file);
    while let Some(Line { number, text, .. }) = lines.next()? {
        let malformed =
            |column| RecordsError::Malformed { line: number, column, example: T::EXAMPLE };
        let text = text.ok_or(RecordsError::TooLong(number))?;
        let text = str::from_utf8(&text).map_err(|_| RecordsError::Encoding(number))?;
        let record: T = serde_json::from_str(text).map_err(|error| malformed(error.column()))?;
        if !is_nfc(record.user().as_str()) || !record.device_name().is_none_or(is_nfc) {
            return Err(RecordsError::NotNormalized(number));
        }
        each(number, record)?;
    }
    Ok(())
}

/// Checks the first `line`, so that a file in another format gives one clear error, and not an
/// obscure one for each line.
fn check_format(line: &[u8]) -> io::Result<()> {
    let reason = match line {
        [0x1f, 0x8b, ..] | [0x28, 0xb5, 0x2f, 0xfd, ..] | [b'P', b'K', 3, 4, ..] => {
            "it is compressed; unpack it first"
        }
        _ if line.contains(&0) => "it is not text, or has an unknown encoding; save it as UTF-8",
        [b'[', ..] => {
            "it is a JSON array; put each object on a line of its own, with `jq -c '.[]'`"
        }
        [b'{'] => "it is indented; put each object on a line of its own, with `jq -c .`",
        _ if line.windows(3).any(|bytes| bytes == b"}\r{") => {
            "its lines end with carriage returns alone; convert them to line feeds"
        }
        _ => return Ok(()),
    };
    Err(io::Error::new(io::ErrorKind::InvalidData, reason))
}
