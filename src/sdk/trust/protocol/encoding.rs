//! Serializes the validated keys of `oncekey-x3dh`, for `#[serde(with = "encoding")]`. Decoding
//! validates them again.

use oncekey_types::{ByteString, UserId, key::DeviceList as WireList};
use oncekey_x3dh::keys::{AccountPublic, IdentityPublic};
use serde::{
    Deserialize as _, Deserializer, Serialize, Serializer,
    de::{DeserializeOwned, Error as _},
};
use zeroize::Zeroizing;

use super::PinnedDeviceList;

/// A type that is stored in a raw form, and validated again when it is loaded.
pub trait Validated: Sized {
    type Raw: Serialize + DeserializeOwned;

    fn to_raw(&self) -> Self::Raw;
    fn from_raw(raw: Self::Raw) -> Option<Self>;
}

/// Writes the raw form of `value`.
///
/// # Errors
///
/// Fails if the raw form cannot be serialized.
pub fn serialize<S: Serializer>(value: &impl Validated, to: S) -> Result<S::Ok, S::Error> {
    value.to_raw().serialize(to)
}

/// Reads a raw form, and validates it.
///
/// # Errors
///
/// Fails if the raw form cannot be decoded, or is not a valid `T`.
pub fn deserialize<'de, T: Validated, D: Deserializer<'de>>(from: D) -> Result<T, D::Error> {
    T::from_raw(T::Raw::deserialize(from)?).ok_or_else(|| D::Error::custom("invalid key"))
}

impl Validated for AccountPublic {
    type Raw = [u8; 32];

    fn to_raw(&self) -> Self::Raw {
        *self.as_bytes()
    }

    fn from_raw(raw: Self::Raw) -> Option<Self> {
        Self::from_bytes(&raw).ok()
    }
}

impl Validated for IdentityPublic {
    type Raw = ByteString;

    fn to_raw(&self) -> Self::Raw {
        self.to_tagged_bytes().to_vec().into()
    }

    fn from_raw(raw: Self::Raw) -> Option<Self> {
        Self::from_tagged_bytes(&raw.0).ok()
    }
}

impl Validated for PinnedDeviceList {
    type Raw = (ByteString, WireList);

    fn to_raw(&self) -> Self::Raw {
        (self.list().list().user().to_vec().into(), self.to_wire())
    }

    fn from_raw((user, list): Self::Raw) -> Option<Self> {
        let user = UserId::new(String::from_utf8(user.0).ok()?).ok()?;
        Self::from_wire(&list, &user).ok()
    }
}

impl<T: Validated> Validated for Option<T> {
    type Raw = Option<T::Raw>;

    fn to_raw(&self) -> Self::Raw {
        self.as_ref().map(T::to_raw)
    }

    fn from_raw(raw: Self::Raw) -> Option<Self> {
        match raw {
            Some(raw) => T::from_raw(raw).map(Some),
            None => Some(None),
        }
    }
}

/// Encodes a packet, a code or a record of the key store with postcard.
pub fn encode(value: &impl Serialize) -> Zeroizing<Vec<u8>> {
    #[expect(clippy::expect_used, reason = "only a sequence of unknown length cannot be encoded")]
    Zeroizing::new(postcard::to_allocvec(value).expect("the value can be encoded"))
}

/// Decodes the output of [`encode`]. A forged length cannot make it allocate more than the input
/// can fill.
pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Option<T> {
    postcard::from_bytes(bytes).ok()
}
