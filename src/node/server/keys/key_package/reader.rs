//! The encoding of MLS (RFC 9420, section 2.1).

use super::error::KeyPackageError;

/// Encodes the length prefix of a vector, in as few bytes as possible (section 2.1.2).
pub(super) fn encode_length(length: usize) -> Vec<u8> {
    let length = length as u64;
    match length {
        0..0x40 => length.to_be_bytes()[7..].to_vec(),
        0x40..0x4000 => (length | 0x4000).to_be_bytes()[6..].to_vec(),
        _ => (length | 0x8000_0000).to_be_bytes()[4..].to_vec(),
    }
}

/// Reads a message from its start. `at` is never past the end of `bytes`.
pub(super) struct Reader<'a> {
    bytes: &'a [u8],
    at: usize,
}

impl<'a> Reader<'a> {
    pub(super) fn new(bytes: &'a [u8]) -> Self {
        Self { bytes, at: 0 }
    }

    /// How many bytes of the message lie before the next value.
    pub(super) fn position(&self) -> usize {
        self.at
    }

    pub(super) fn is_at_end(&self) -> bool {
        self.at == self.bytes.len()
    }

    pub(super) fn array<const N: usize>(&mut self) -> Result<[u8; N], KeyPackageError> {
        let array = self.bytes[self.at..].first_chunk();
        let array = *array.ok_or(KeyPackageError::Malformed(self.at))?;
        self.at += N;
        Ok(array)
    }

    pub(super) fn u16(&mut self) -> Result<u16, KeyPackageError> {
        self.array().map(u16::from_be_bytes)
    }

    /// Reads a length-prefixed vector, and returns its content (section 2.1.2).
    pub(super) fn vector(&mut self) -> Result<&'a [u8], KeyPackageError> {
        // The two high bits of the first byte say how many bytes the length has, as a power of two.
        let start = self.at;
        let [first] = self.array()?;
        let mut length = usize::from(first & 0x3f);
        for _ in 1..1 << (first >> 6) {
            let [next] = self.array()?;
            length = length << 8 | usize::from(next);
        }

        // Only the shortest encoding of the length is valid.
        match self.bytes[self.at..].get(..length) {
            Some(content) if self.bytes[start..self.at] == encode_length(length) => {
                self.at += length;
                Ok(content)
            }
            _ => Err(KeyPackageError::Malformed(start)),
        }
    }

    /// Reads a vector, and returns a reader for its content. That reader's positions still count
    /// from the start of the whole message.
    pub(super) fn list(&mut self) -> Result<Self, KeyPackageError> {
        let content = self.vector()?;
        Ok(Self { bytes: &self.bytes[..self.at], at: self.at - content.len() })
    }

    /// Reads a vector of values, calling `read` for each.
    pub(super) fn values<T>(
        &mut self,
        read: impl Fn(&mut Self) -> Result<T, KeyPackageError>,
    ) -> Result<Vec<T>, KeyPackageError> {
        let mut list = self.list()?;
        let mut values = Vec::new();
        while !list.is_at_end() {
            values.push(read(&mut list)?);
        }
        Ok(values)
    }
}
