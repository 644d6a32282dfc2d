//! Names of users and callers, and idempotency keys. Names are compared byte by byte; servers
//! refuse user names that are not normalized (NFC).

use alloc::{string::String, sync::Arc};
use core::{borrow::Borrow, fmt, str::FromStr};

use crate::limits;

/// Why a name was refused.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum TextError {
    /// The string is empty.
    #[error("is empty")]
    Empty,
    /// The string is longer than the limit of its type.
    #[error("has {bytes} bytes, over the limit of {limit}")]
    TooLong { bytes: usize, limit: usize },
    /// An idempotency key has a space, a control character or a character outside ASCII.
    #[error("has a character that is not visible ASCII")]
    NotVisibleAscii,
    /// The name of a user or a device is `.` or `..`. Names appear in URL paths, where such a
    /// segment would resolve to a different path.
    #[error("must not be `.` or `..`")]
    DotSegment,
}

/// A serde visitor that parses a string without copying it.
#[cfg(feature = "serde")]
pub(crate) struct StrVisitor<T, E>(pub(crate) fn(&str) -> Result<T, E>);

#[cfg(feature = "serde")]
impl<T, E: fmt::Display> serde::de::Visitor<'_> for StrVisitor<T, E> {
    type Value = T;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a string")
    }

    fn visit_str<D: serde::de::Error>(self, text: &str) -> Result<T, D> {
        self.0(text).map_err(D::custom)
    }
}

macro_rules! text_id {
    ($(#[$doc:meta])* $name:ident, $limit:expr, $check:expr) => {
        $(#[$doc])*
        ///
        /// Cloning is cheap: clones share the string.
        #[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
        pub struct $name(Arc<str>);

        impl $name {
            /// Checks `text` and wraps it.
            ///
            /// # Errors
            ///
            /// Returns a [`TextError`] if `text` is empty, is too long, or has content that this
            /// type does not allow.
            pub fn new(text: impl AsRef<str>) -> Result<Self, TextError> {
                let text = text.as_ref();
                if text.is_empty() {
                    return Err(TextError::Empty);
                }
                if text.len() > $limit {
                    return Err(TextError::TooLong { bytes: text.len(), limit: $limit });
                }

                let check: fn(&str) -> Result<(), TextError> = $check;
                check(text)?;
                Ok(Self(text.into()))
            }

            /// The id as a string.
            pub fn as_str(&self) -> &str {
                &self.0
            }

            /// The UTF-8 bytes of the id.
            pub fn as_bytes(&self) -> &[u8] {
                self.0.as_bytes()
            }
        }

        #[cfg(feature = "serde")]
        impl serde::Serialize for $name {
            fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                serializer.serialize_str(&self.0)
            }
        }

        #[cfg(feature = "serde")]
        impl<'de> serde::Deserialize<'de> for $name {
            fn deserialize<D: serde::Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
                from.deserialize_str(StrVisitor(Self::from_str))
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(&self.0)
            }
        }

        impl FromStr for $name {
            type Err = TextError;

            fn from_str(text: &str) -> Result<Self, Self::Err> {
                Self::new(text)
            }
        }

        impl From<$name> for String {
            fn from(id: $name) -> Self {
                id.as_str().into()
            }
        }

        impl Borrow<str> for $name {
            fn borrow(&self) -> &str {
                &self.0
            }
        }
    };
}

fn any_text(_: &str) -> Result<(), TextError> {
    Ok(())
}

pub(crate) fn check_path_segment(text: &str) -> Result<(), TextError> {
    if [".", ".."].contains(&text) { Err(TextError::DotSegment) } else { Ok(()) }
}

fn visible_ascii(text: &str) -> Result<(), TextError> {
    if text.bytes().all(|byte| byte.is_ascii_graphic()) {
        Ok(())
    } else {
        Err(TextError::NotVisibleAscii)
    }
}

text_id! {
    /// The owner of devices: an opaque UTF-8 string of 1 to
    /// [`USER_ID_MAX_BYTES`](limits::USER_ID_MAX_BYTES) bytes, except `.` and `..`.
    UserId, limits::USER_ID_MAX_BYTES, check_path_segment
}
text_id! {
    /// Who fetches a bundle, for rate limits and idempotency: an opaque UTF-8 string of 1 to
    /// [`CALLER_ID_MAX_BYTES`](limits::CALLER_ID_MAX_BYTES) bytes.
    CallerId, limits::CALLER_ID_MAX_BYTES, any_text
}
text_id! {
    /// An idempotency key: 1 to [`IDEMPOTENCY_KEY_MAX_BYTES`](limits::IDEMPOTENCY_KEY_MAX_BYTES)
    /// visible ASCII characters, unique within its caller.
    IdempotencyKey, limits::IDEMPOTENCY_KEY_MAX_BYTES, visible_ascii
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_that_is_no_part_of_a_path_is_refused() {
        assert_eq!(UserId::new(""), Err(TextError::Empty));
        for name in [".", ".."] {
            assert_eq!(UserId::new(name), Err(TextError::DotSegment));
        }
        assert!(UserId::new("...").is_ok() && CallerId::new(".").is_ok());
    }

    #[test]
    fn the_limit_counts_bytes_and_not_characters() {
        assert!(UserId::new("é".repeat(127)).is_ok());
        assert_eq!(
            UserId::new("é".repeat(128)),
            Err(TextError::TooLong { bytes: 256, limit: 255 })
        );
    }

    #[test]
    fn a_request_id_is_visible_ascii() {
        assert!(IdempotencyKey::new("0f8fad5b-d9cb-469f-a165-70867728950e").is_ok());
        assert_eq!(IdempotencyKey::new("a b"), Err(TextError::NotVisibleAscii));
        assert_eq!(IdempotencyKey::new("ü"), Err(TextError::NotVisibleAscii));
    }
}
