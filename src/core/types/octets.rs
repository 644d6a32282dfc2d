//! Serializes a byte vector or array as one byte string, where serde would by default handle it
//! element by element. Use it in binary formats, with `#[serde(with = "oncekey_types::octets")]`.

use core::{fmt, marker::PhantomData};

use serde::{Deserializer, Serializer, de};

/// Serializes `value` as one byte string.
///
/// # Errors
///
/// Passes on the error of the serializer.
pub fn serialize<T: AsRef<[u8]>, S: Serializer>(
    value: &T,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    serializer.serialize_bytes(value.as_ref())
}

/// Deserializes a byte string into a `T`.
///
/// # Errors
///
/// Fails if the input is not a byte string, or has a length that `T` does not accept.
pub fn deserialize<'de, T, D>(deserializer: D) -> Result<T, D::Error>
where
    T: for<'a> TryFrom<&'a [u8]>,
    D: Deserializer<'de>,
{
    deserializer.deserialize_bytes(Octets(PhantomData))
}

struct Octets<T>(PhantomData<T>);

impl<T: for<'a> TryFrom<&'a [u8]>> de::Visitor<'_> for Octets<T> {
    type Value = T;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("bytes of the right length")
    }

    fn visit_bytes<E: de::Error>(self, bytes: &[u8]) -> Result<T, E> {
        T::try_from(bytes).map_err(|_| E::invalid_length(bytes.len(), &self))
    }
}
