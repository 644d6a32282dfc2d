//! Devices as the servers know them: by a number, or by a name.

use alloc::vec::Vec;
use core::{fmt, str::FromStr};

use sha2::{Digest as _, Sha256};

use crate::{DeviceId, TextError, limits::DEVICE_NAME_MAX_BYTES, text::check_path_segment};

/// The id of any device, which the application chooses. It is unique within the user.
///
/// Text is a number if it is the shortest decimal form of one below 2³², and otherwise a name. So
/// `7`, `07` and `+7` are three devices. Numbers sort before names.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum AnyDeviceId {
    Number(DeviceId),
    Name(DeviceName),
}

/// 1 to [`DEVICE_NAME_MAX_BYTES`] bytes of UTF-8 that are not a number, `.` or `..`. Names are
/// compared byte by byte. To make one, parse an [`AnyDeviceId`].
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct DeviceName {
    /// Padded with zeros, so that the derived order is that of the text.
    bytes: [u8; DEVICE_NAME_MAX_BYTES],
    length: u8,
}

/// Begins the [bytes](AnyDeviceId::to_bytes) of a name.
const NAME_MARKER: [u8; 5] = [0xff; 5];

impl AnyDeviceId {
    pub fn number(self) -> Option<DeviceId> {
        match self {
            Self::Number(number) => Some(number),
            Self::Name(_) => None,
        }
    }

    pub fn name(&self) -> Option<&str> {
        match self {
            Self::Number(_) => None,
            Self::Name(name) => Some(name.as_str()),
        }
    }

    /// What a reply has in its field `device`, which is always a number. For a name, that is a
    /// placeholder between 2³⁰ and 2³¹, which addresses nothing.
    pub fn number_in_replies(self) -> DeviceId {
        self.number().unwrap_or_else(|| {
            let [a, b, c, d, ..]: [u8; 32] = Sha256::digest(self.to_bytes()).into();
            DeviceId(1 << 30 | u32::from_be_bytes([a, b, c, d]) >> 2)
        })
    }

    /// The id for storage keys and hashes: a number as four big-endian bytes, or a name as five
    /// bytes `0xff`, its length and its text. The result is unambiguous, unless the caller appends
    /// something that begins with `0xff`.
    pub fn to_bytes(self) -> Vec<u8> {
        let mut bytes = Vec::new();
        self.append_to(&mut bytes);
        bytes
    }

    /// Appends what [`to_bytes`](Self::to_bytes) returns.
    pub fn append_to(&self, bytes: &mut Vec<u8>) {
        match self {
            Self::Number(number) => bytes.extend_from_slice(&number.0.to_be_bytes()),
            Self::Name(name) => {
                bytes.extend_from_slice(&NAME_MARKER);
                bytes.push(name.length);
                bytes.extend_from_slice(name.as_str().as_bytes());
            }
        }
    }

    /// Reads the id that `bytes` begin with, and returns it with the rest.
    pub fn split_off(bytes: &[u8]) -> Option<(Self, &[u8])> {
        let Some(named) = bytes.strip_prefix(&NAME_MARKER) else {
            let (number, rest) = bytes.split_first_chunk()?;
            return Some((DeviceId(u32::from_be_bytes(*number)).into(), rest));
        };

        let (&length, named) = named.split_first()?;
        let (name, rest) = named.split_at_checked(length.into())?;
        Some((Self::only_name(core::str::from_utf8(name).ok()?)?, rest))
    }

    /// Refuses a number, which would be a second encoding of that device.
    fn only_name(text: &str) -> Option<Self> {
        text.parse().ok().filter(|id| matches!(id, Self::Name(_)))
    }
}

impl DeviceName {
    pub fn as_str(&self) -> &str {
        core::str::from_utf8(&self.bytes[..self.length.into()]).unwrap_or_default()
    }
}

impl FromStr for AnyDeviceId {
    type Err = TextError;

    fn from_str(text: &str) -> Result<Self, TextError> {
        let is_shortest = text == "0" || !text.starts_with(['0', '+']);
        if let Ok(number) = text.parse()
            && is_shortest
        {
            return Ok(Self::Number(number));
        }

        if text.is_empty() {
            return Err(TextError::Empty);
        }
        check_path_segment(text)?;

        let too_long = TextError::TooLong { bytes: text.len(), limit: DEVICE_NAME_MAX_BYTES };
        let mut bytes = [0; DEVICE_NAME_MAX_BYTES];
        bytes.get_mut(..text.len()).ok_or(too_long)?.copy_from_slice(text.as_bytes());
        Ok(Self::Name(DeviceName { bytes, length: text.len().try_into().map_err(|_| too_long)? }))
    }
}

impl From<DeviceId> for AnyDeviceId {
    fn from(number: DeviceId) -> Self {
        Self::Number(number)
    }
}

impl PartialEq<DeviceId> for AnyDeviceId {
    fn eq(&self, number: &DeviceId) -> bool {
        self.number() == Some(*number)
    }
}

impl PartialEq<AnyDeviceId> for DeviceId {
    fn eq(&self, id: &AnyDeviceId) -> bool {
        id == self
    }
}

impl fmt::Display for AnyDeviceId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Number(number) => number.fmt(f),
            Self::Name(name) => f.pad(name.as_str()),
        }
    }
}

impl fmt::Debug for DeviceName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self.as_str(), f)
    }
}

/// JSON has a number or a string. Bincode has a number of variable length, which for a
/// [`DeviceId`] gives the same bytes as that type. The first number that no device has announces a
/// name.
#[cfg(feature = "serde")]
mod serialization {
    use core::fmt;

    use serde::{
        Deserialize, Deserializer, Serialize, Serializer,
        de::{Error, SeqAccess, Visitor},
    };

    use super::{AnyDeviceId, DeviceId};

    const NAME_FOLLOWS: u64 = 1 << 32;

    impl Serialize for AnyDeviceId {
        fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
            match self {
                Self::Number(number) => number.serialize(to),
                Self::Name(name) if to.is_human_readable() => name.as_str().serialize(to),
                Self::Name(name) => (NAME_FOLLOWS, name.as_str()).serialize(to),
            }
        }
    }

    impl<'de> Deserialize<'de> for AnyDeviceId {
        fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
            if from.is_human_readable() {
                from.deserialize_any(Readable)
            } else {
                from.deserialize_tuple(2, Binary)
            }
        }
    }

    fn from_number<E: Error>(number: u64) -> Result<AnyDeviceId, E> {
        // A name must be a string, because many programs round large numbers.
        let too_high = |_| E::custom("a device number must be below 2^32; send it as a string");
        Ok(DeviceId(number.try_into().map_err(too_high)?).into())
    }

    struct Readable;

    impl Visitor<'_> for Readable {
        type Value = AnyDeviceId;

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("the number or the name of a device")
        }

        fn visit_u64<E: Error>(self, number: u64) -> Result<AnyDeviceId, E> {
            from_number(number)
        }

        fn visit_str<E: Error>(self, text: &str) -> Result<AnyDeviceId, E> {
            text.parse().map_err(|error| E::custom(format_args!("the name of a device {error}")))
        }
    }

    struct Binary;

    impl<'de> Visitor<'de> for Binary {
        type Value = AnyDeviceId;

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            Readable.expecting(f)
        }

        fn visit_seq<A: SeqAccess<'de>>(self, mut parts: A) -> Result<AnyDeviceId, A::Error> {
            let malformed = || Error::custom("the id of a device is malformed");
            match parts.next_element()?.ok_or_else(malformed)? {
                NAME_FOLLOWS => {
                    let name: Option<alloc::string::String> = parts.next_element()?;
                    name.as_deref().and_then(AnyDeviceId::only_name).ok_or_else(malformed)
                }
                number => from_number(number),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use alloc::string::ToString as _;

    use proptest::prelude::*;

    use super::*;

    fn id(text: &str) -> AnyDeviceId {
        text.parse().unwrap()
    }

    #[test]
    fn only_the_shortest_form_of_a_number_is_one() {
        for (text, number) in [("0", 0), ("7", 7), ("4294967295", u32::MAX)] {
            assert_eq!(id(text), DeviceId(number));
        }
        for text in ["00", "07", "+7", "-7", "7 ", "4294967296", "0000000000000007", "٧"] {
            assert_eq!(id(text).name(), Some(text));
        }
    }

    #[test]
    fn a_name_fits_into_a_path_and_has_at_most_64_bytes() {
        assert_eq!(id(&"é".repeat(32)).to_string(), "é".repeat(32));

        let refusal = |text: &str| text.parse::<AnyDeviceId>().unwrap_err();
        assert_eq!(refusal(&"x".repeat(65)), TextError::TooLong { bytes: 65, limit: 64 });
        assert_eq!(refusal(""), TextError::Empty);
        assert_eq!(refusal(".."), TextError::DotSegment);
    }

    #[test]
    fn json_has_a_number_or_a_string() {
        let ids: Vec<AnyDeviceId> = serde_json::from_str(r#"[7, "7", "07"]"#).unwrap();
        assert_eq!(serde_json::to_string(&ids).unwrap(), r#"[7,7,"07"]"#);

        for json in ["4294967296", "-1", "1.5", "null", r#""""#] {
            assert!(serde_json::from_str::<AnyDeviceId>(json).is_err(), "{json}");
        }
    }

    proptest! {
        #[test]
        fn prop_a_device_comes_back_from_its_text_and_its_bytes(
            text in "[0-9]{1,11}|4294967295|[a\\x00é]{1,32}",
            rest in prop::collection::vec(0..0xffu8, 0..8),
        ) {
            let device = id(&text);
            prop_assert_eq!(device.to_string(), text);

            let bytes = [device.to_bytes(), rest.clone()].concat();
            prop_assert_eq!(AnyDeviceId::split_off(&bytes), Some((device, &rest[..])));
        }
    }
}
