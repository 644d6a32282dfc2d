//! Serializes the validated keys of `oncekey-x3dh`, for `#[serde(with = "encoding")]`. Decoding validates them again.

use oncekey_types::{ByteString, DeviceId, UnixSeconds, UserId, key::DeviceList as WireList};
use oncekey_x3dh::{
    Address,
    device_list::ListedDevice,
    keys::{AccountPublic, AuthenticationPublic, IdentityPublic},
};
use serde::{
    Deserialize as _, Deserializer, Serialize, Serializer,
    de::{DeserializeOwned, Error as _},
};

use super::PinnedDeviceList;

pub(crate) trait Validated: Sized {
    type Raw: Serialize + DeserializeOwned;

    fn to_raw(&self) -> Self::Raw;
    fn from_raw(raw: Self::Raw) -> Option<Self>;
}

pub(crate) fn serialize<S: Serializer>(value: &impl Validated, to: S) -> Result<S::Ok, S::Error> {
    value.to_raw().serialize(to)
}

pub(crate) fn deserialize<'de, T: Validated, D: Deserializer<'de>>(from: D) -> Result<T, D::Error> {
    T::from_raw(T::Raw::deserialize(from)?).ok_or_else(|| D::Error::custom("invalid key"))
}

impl Validated for IdentityPublic {
    type Raw = ByteString;

    fn to_raw(&self) -> Self::Raw {
        self.to_tagged_bytes().into()
    }

    fn from_raw(raw: Self::Raw) -> Option<Self> {
        Self::from_tagged_bytes(&raw.0).ok()
    }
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

impl Validated for Address {
    type Raw = (ByteString, DeviceId);

    fn to_raw(&self) -> Self::Raw {
        (self.user().to_vec().into(), self.device())
    }

    fn from_raw((user, device): Self::Raw) -> Option<Self> {
        Self::from_bytes(&user.0, device).ok()
    }
}

impl Validated for ListedDevice {
    type Raw = (DeviceId, ByteString, ByteString, UnixSeconds);

    fn to_raw(&self) -> Self::Raw {
        let authentication = (*self.authentication.as_bytes()).into();
        (self.device, self.identity.to_raw(), authentication, self.added_at)
    }

    fn from_raw((device, identity, authentication, added_at): Self::Raw) -> Option<Self> {
        let identity = IdentityPublic::from_raw(identity)?;
        let authentication = AuthenticationPublic::from_bytes(&authentication.0).ok()?;
        Some(Self { device, identity, authentication, added_at })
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

impl<T: Validated> Validated for (DeviceId, T) {
    type Raw = (DeviceId, T::Raw);

    fn to_raw(&self) -> Self::Raw {
        (self.0, self.1.to_raw())
    }

    fn from_raw((device, raw): Self::Raw) -> Option<Self> {
        Some((device, T::from_raw(raw)?))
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

impl<T: Validated> Validated for Vec<T> {
    type Raw = Vec<T::Raw>;

    fn to_raw(&self) -> Self::Raw {
        self.iter().map(T::to_raw).collect()
    }

    fn from_raw(raw: Self::Raw) -> Option<Self> {
        raw.into_iter().map(T::from_raw).collect()
    }
}
