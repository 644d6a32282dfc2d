//! Reads the files that users provide, such as settings, certificates, keys and tokens.
//!
//! Editors and shells of Windows add a byte order mark, or write UTF-16. Such a file reads like one
//! in plain UTF-8. No error quotes a file, because it may contain a secret.

use std::{
    fs::File,
    io::{self, ErrorKind, Read},
    path::Path,
};

use encoding_rs_io::DecodeReaderBytesBuilder;
use oncekey_types::limits::FILE_MAX_BYTES;
use zeroize::Zeroizing;

/// Keys and tokens have longer words than this, and names of files rarely do.
const WORD_MAX_BYTES: usize = 40;

/// Why a file cannot be read.
#[derive(Debug, thiserror::Error)]
#[error("cannot read {name}: {reason}")]
pub struct FileError {
    name: String,
    /// The error of the operating system, or what is wrong with the content.
    pub reason: io::Error,
}

impl FileError {
    fn new(path: &Path, reason: io::Error) -> Self {
        Self { name: name(path), reason }
    }
}

/// Opens a file of any size, to read it as a stream in UTF-8.
///
/// # Errors
///
/// Fails if the file cannot be opened.
pub fn open(path: &Path) -> Result<impl Read + Send + use<>, FileError> {
    let file = File::open(path).map_err(|error| FileError::new(path, error))?;
    // Bytes that are not UTF-8 pass unchanged. Replacing them would silently alter names.
    Ok(DecodeReaderBytesBuilder::new().utf8_passthru(true).strip_bom(true).build(file))
}

/// Reads a whole file, which may have bytes that are not UTF-8.
///
/// # Errors
///
/// Fails if the file cannot be read, or has more than [`FILE_MAX_BYTES`].
pub fn read(path: &Path) -> Result<Zeroizing<Vec<u8>>, FileError> {
    // A buffer that grows leaves copies of a secret behind, so this one has room for any key.
    let mut bytes = Zeroizing::new(Vec::with_capacity(32 * 1024));
    let read = open(path)?.take(FILE_MAX_BYTES as u64 + 1).read_to_end(&mut bytes);
    if read.map_err(|error| FileError::new(path, error))? > FILE_MAX_BYTES {
        let reason = format!("it is larger than the limit of {} MiB", FILE_MAX_BYTES >> 20);
        return Err(FileError::new(path, io::Error::new(ErrorKind::FileTooLarge, reason)));
    }
    Ok(bytes)
}

/// Reads a whole file as text.
///
/// # Errors
///
/// Fails like [`read`], and if the file is not text in a known encoding.
pub fn read_text(path: &Path) -> Result<Zeroizing<String>, FileError> {
    match str::from_utf8(&read(path)?) {
        Ok(text) if !text.contains('\0') => Ok(Zeroizing::new(text.to_owned())),
        _ => {
            let reason = "it is not text, or has an unknown encoding; save it as UTF-8";
            Err(FileError::new(path, io::Error::new(ErrorKind::InvalidData, reason)))
        }
    }
}

/// Names a file in a message. People often give a secret where the path of its file is expected, so
/// this hides a `path` that does not exist and looks like a key or a token.
pub fn name(path: &Path) -> String {
    let text = path.to_string_lossy();
    if looks_secret(&text) && !path.exists() {
        return "a file whose path looks like a secret (give its path, not its content)".to_owned();
    }
    text.into_owned()
}

/// Whether `text`, which should be a path or another plain value, looks like a key or a token.
pub fn looks_secret(text: &str) -> bool {
    let has_long_word = text.split(['/', '.']).any(|word| word.len() > WORD_MAX_BYTES);
    let is_base64 = text.len() > WORD_MAX_BYTES && text.ends_with('=');
    has_long_word || is_base64 || text.contains(['{', '\n']) || text.contains("-----")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn text_of(bytes: &[u8]) -> Result<String, String> {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, bytes).unwrap();
        read_text(file.path()).map(|text| text.to_string()).map_err(|error| error.to_string())
    }

    #[test]
    fn a_byte_order_mark_chooses_the_encoding_and_is_no_part_of_the_text() {
        for text in ["", "a", "zoë 🐟\r\n"] {
            let marked = format!("\u{feff}{text}");
            let little = Vec::from_iter(marked.encode_utf16().flat_map(u16::to_le_bytes));
            let big = Vec::from_iter(marked.encode_utf16().flat_map(u16::to_be_bytes));
            for bytes in [text.as_bytes(), marked.as_bytes(), &little, &big] {
                assert_eq!(text_of(bytes).as_deref(), Ok(text), "{bytes:?}");
            }
        }
    }

    #[test]
    fn another_encoding_is_not_guessed() {
        for bytes in [&b"zo\xeb"[..], b"\xef\xbb\xbfzo\xeb", b"z\0o\0"] {
            assert!(text_of(bytes).unwrap_err().contains("save it as UTF-8"), "{bytes:?}");
        }
    }

    #[test]
    fn reading_ends_at_the_limit() {
        assert_eq!(text_of(&vec![b'a'; FILE_MAX_BYTES]).unwrap().len(), FILE_MAX_BYTES);
        let endless = read(Path::new("/dev/zero")).unwrap_err();
        assert_eq!(endless.reason.kind(), ErrorKind::FileTooLarge);
    }

    #[test]
    fn a_secret_in_the_place_of_a_path_is_not_shown() {
        let error = |path: &str| read(Path::new(path)).unwrap_err().to_string();
        let base64 = format!("{}=", "hush/".repeat(9));
        for secret in [r#"{"d":"hush"}"#, "-----BEGIN A----- hush", &"hush".repeat(16), &base64] {
            assert!(!error(secret).contains("hush"));
        }
        assert!(error("/nowhere/node-1-key.pem").contains("/nowhere/node-1-key.pem"));
    }
}
