//! How the keys and values of records are encoded. Each key type determines its value type, so the
//! compiler ensures that a record is read as the same type as it was written.

use oncekey_types::{AnyDeviceId, PreKeyKind, UserHash, UserId};
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use super::kind::{CorruptRecord, Kind, corrupt};
use crate::codec::{DecodeError, value};

/// The key of a record, with the type of its value.
pub(crate) trait Key {
    type Value: Value;

    /// Writes the parts after the prefix byte.
    fn write(&self, bytes: &mut KeyWriter<'_>);

    fn append_to(&self, bytes: &mut Vec<u8>) {
        bytes.push(Self::Value::KIND as u8);
        self.write(&mut KeyWriter(bytes));
    }

    fn to_bytes(&self) -> Vec<u8> {
        // Avoids reallocation for most keys.
        let mut bytes = Vec::with_capacity(64);
        self.append_to(&mut bytes);
        bytes
    }
}

/// The value of a record.
pub(crate) trait Value: Sized {
    const KIND: Kind;

    fn append_to(&self, bytes: &mut Vec<u8>);
    fn from_bytes(bytes: &[u8]) -> Result<Self, CorruptRecord>;
}

/// A value that is encoded with a version byte and bincode.
pub(crate) trait BincodeValue: Serialize + DeserializeOwned {
    const KIND: Kind;
}

impl<T: BincodeValue> Value for T {
    const KIND: Kind = T::KIND;

    fn append_to(&self, bytes: &mut Vec<u8>) {
        value::encode(self, bytes);
    }

    fn from_bytes(bytes: &[u8]) -> Result<Self, CorruptRecord> {
        value::decode(bytes).map_err(|error| undecoded::<T>(&error))
    }
}

/// Writes the parts of a key.
pub(crate) struct KeyWriter<'a>(&'a mut Vec<u8>);

impl KeyWriter<'_> {
    /// Writes a user as hash, length and name. The hash comes first, so that the users in a range
    /// of hashes form a range of keys. A name has at most 255 bytes, so its length fits in one
    /// byte.
    pub(super) fn user(&mut self, user: &UserId) {
        let name = user.as_str();
        self.hash(UserHash::of(user));
        debug_assert!(u8::try_from(name.len()).is_ok(), "a name of {} bytes", name.len());
        self.0.push(u8::try_from(name.len()).unwrap_or(u8::MAX));
        self.0.extend_from_slice(name.as_bytes());
    }

    pub(super) fn hash(&mut self, hash: UserHash) {
        self.0.extend_from_slice(&hash.0.to_be_bytes());
    }

    pub(super) fn device(&mut self, device: AnyDeviceId) {
        device.append_to(self.0);
    }

    pub(super) fn kind(&mut self, kind: PreKeyKind) {
        self.0.extend_from_slice(&kind.number().to_be_bytes());
    }

    pub(super) fn number(&mut self, number: u64) {
        self.0.extend_from_slice(&number.to_be_bytes());
    }

    /// Writes parts that are already encoded.
    pub(super) fn raw(&mut self, parts: &[u8]) {
        self.0.extend_from_slice(parts);
    }
}

/// Parses the parts of a key. Each method consumes one part, and returns `None` if it is malformed.
pub(crate) struct KeyReader<'a>(pub(super) &'a [u8]);

impl<'a> KeyReader<'a> {
    pub(super) fn user(&mut self) -> Option<UserId> {
        let hash = self.hash()?;
        let user = UserId::new(self.name()?).ok()?;
        (hash == UserHash::of(&user)).then_some(user)
    }

    pub(super) fn hash(&mut self) -> Option<UserHash> {
        let (hash, rest) = self.0.split_first_chunk()?;
        self.0 = rest;
        Some(UserHash(u32::from_be_bytes(*hash)))
    }

    pub(super) fn device(&mut self) -> Option<AnyDeviceId> {
        let (device, rest) = AnyDeviceId::split_off(self.0)?;
        self.0 = rest;
        Some(device)
    }

    pub(super) fn kind(&mut self) -> Option<PreKeyKind> {
        let (number, rest) = self.0.split_first_chunk()?;
        self.0 = rest;
        PreKeyKind::from_number(u32::from_be_bytes(*number))
    }

    pub(super) fn number(&mut self) -> Option<u64> {
        let (number, rest) = self.0.split_first_chunk()?;
        self.0 = rest;
        Some(u64::from_be_bytes(*number))
    }

    fn name(&mut self) -> Option<&'a str> {
        let &[len] = self.take(1)? else { return None };
        core::str::from_utf8(self.take(usize::from(len))?).ok()
    }

    pub(super) fn take(&mut self, len: usize) -> Option<&'a [u8]> {
        let (head, rest) = self.0.split_at_checked(len)?;
        self.0 = rest;
        Some(head)
    }
}

/// Decodes only the first field of a value, or several as a tuple.
pub(super) fn first_fields<'a, V: Value, T: Deserialize<'a>>(
    bytes: &'a [u8],
) -> Result<T, CorruptRecord> {
    value::decode_first(bytes).map_err(|error| undecoded::<V>(&error))
}

fn undecoded<T: Value>(error: &DecodeError) -> CorruptRecord {
    corrupt(T::KIND, "value", error.to_string())
}
