//! Byte strings.

use alloc::vec::Vec;
use core::fmt;

/// The bytes of a key, a signature or a hash. JSON has them in base64url without padding, and
/// binary formats have them raw. Deserializing also accepts standard base64 and padding, because
/// most languages encode bytes that way.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct ByteString(pub Vec<u8>);

impl ByteString {
    /// Whether it has no bytes, as the signature of an unsigned key.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the bytes as an array, or `None` unless there are exactly `N`.
    pub fn to_array<const N: usize>(&self) -> Option<[u8; N]> {
        self.0.as_slice().try_into().ok()
    }
}

impl fmt::Debug for ByteString {
    /// Prints the length only: keys do not belong in logs.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "ByteString({} bytes)", self.0.len())
    }
}

impl From<Vec<u8>> for ByteString {
    fn from(bytes: Vec<u8>) -> Self {
        Self(bytes)
    }
}

impl<const N: usize> From<[u8; N]> for ByteString {
    fn from(bytes: [u8; N]) -> Self {
        Self(bytes.to_vec())
    }
}

#[cfg(feature = "serde")]
mod encoding {
    use alloc::string::String;

    use base64::{
        Engine as _,
        engine::general_purpose::{STANDARD, STANDARD_NO_PAD, URL_SAFE, URL_SAFE_NO_PAD},
    };
    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    use super::ByteString;
    use crate::{octets, text::StrVisitor};

    impl ByteString {
        /// The bytes in base64url.
        pub fn to_text(&self) -> String {
            URL_SAFE_NO_PAD.encode(&self.0)
        }

        /// Decodes base64url. Returns `None` unless `text` is canonical: without padding, and
        /// without stray bits in the last character.
        pub fn from_text(text: &str) -> Option<Self> {
            URL_SAFE_NO_PAD.decode(text).ok().map(Self)
        }
    }

    impl Serialize for ByteString {
        fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
            if serializer.is_human_readable() {
                serializer.serialize_str(&self.to_text())
            } else {
                octets::serialize(&self.0, serializer)
            }
        }
    }

    impl<'de> Deserialize<'de> for ByteString {
        fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
            if !from.is_human_readable() {
                return octets::deserialize(from).map(Self);
            }

            // The error does not quote the input, which may be a key.
            from.deserialize_str(StrVisitor(|text| {
                let encodings = [&URL_SAFE_NO_PAD, &STANDARD, &STANDARD_NO_PAD, &URL_SAFE];
                let bytes = encodings.iter().find_map(|encoding| encoding.decode(text).ok());
                bytes.map(Self).ok_or("expected base64 or base64url without line breaks")
            }))
        }
    }
}

#[cfg(test)]
mod tests {
    use alloc::format;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn prop_bytes_come_back_as_they_went(bytes: Vec<u8>) {
            let json = serde_json::to_string(&ByteString(bytes.clone())).unwrap();
            prop_assert_eq!(serde_json::from_str::<ByteString>(&json).unwrap().0, bytes);
        }
    }

    #[test]
    fn both_alphabets_are_read_with_and_without_padding() {
        for text in ["\"-_8\"", "\"-_8=\"", "\"+/8\"", "\"+/8=\""] {
            assert_eq!(serde_json::from_str::<ByteString>(text).unwrap().0, [0xfb, 0xff]);
        }
        for other in ["\"-/8\"", "\"-_9\"", "\"-_8 \"", "\"-\""] {
            assert!(serde_json::from_str::<ByteString>(other).is_err(), "{other} was accepted");
        }
    }

    #[test]
    fn debug_output_has_no_bytes() {
        assert_eq!(format!("{:?}", ByteString(alloc::vec![1, 2, 3])), "ByteString(3 bytes)");
    }
}
