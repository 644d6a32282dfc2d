//! Kinds of one-time prekeys.

use core::{fmt, str::FromStr};

/// What the one-time prekeys of a pool are for. JSON has the name of a kind, and binary formats its
/// number.
///
/// Code that depends on the kind should use an exhaustive `match`, or one of the methods below.
/// When a kind is added, the compiler then points out every place that must handle it, except for
/// the parsers: add the kind to [`from_number`](Self::from_number), to `from_str` and to the
/// pattern in `openapi.rs` by hand.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub enum PreKeyKind {
    /// `x25519`: for X3DH, and for the elliptic-curve part of PQXDH.
    #[default]
    X25519,
    /// `ml-kem-1024`: for the post-quantum part of PQXDH.
    MlKem1024,
    /// `mls-N`: MLS KeyPackages of the cipher suite N, in decimal (RFC 9420, section 17.1).
    KeyPackage(u16),
}

/// The string is not the name of a [`PreKeyKind`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("the kind of one-time prekeys must be x25519, ml-kem-1024 or mls-N")]
pub struct UnknownPreKeyKind;

/// The bit that marks the number of a kind as that of KeyPackages. The bits below it are the cipher
/// suite.
const KEY_PACKAGES: u32 = 1 << 16;

impl PreKeyKind {
    /// Whether the keys are KEM prekeys, for the post-quantum part of PQXDH.
    pub fn is_kem(self) -> bool {
        match self {
            Self::MlKem1024 => true,
            Self::X25519 | Self::KeyPackage(_) => false,
        }
    }

    /// Whether the keys are MLS KeyPackages, which have size limits of their own.
    pub fn is_key_package(self) -> bool {
        match self {
            Self::KeyPackage(_) => true,
            Self::X25519 | Self::MlKem1024 => false,
        }
    }

    /// Whether each key has its own expiry time.
    pub fn has_expiry(self) -> bool {
        match self {
            Self::KeyPackage(_) => true,
            Self::X25519 | Self::MlKem1024 => false,
        }
    }

    /// Whether a sender can use a key only together with a valid signed prekey of its device.
    pub fn needs_signed_prekey(self) -> bool {
        match self {
            Self::X25519 | Self::MlKem1024 => true,
            Self::KeyPackage(_) => false,
        }
    }

    /// The number that stands for the kind in binary formats.
    pub fn number(self) -> u32 {
        match self {
            Self::X25519 => 0,
            Self::MlKem1024 => 1,
            Self::KeyPackage(suite) => KEY_PACKAGES | u32::from(suite),
        }
    }

    /// Reverses [`number`](Self::number). Returns `None` if no kind has this number.
    pub fn from_number(number: u32) -> Option<Self> {
        match number {
            0 => Some(Self::X25519),
            1 => Some(Self::MlKem1024),
            _ => u16::try_from(number.checked_sub(KEY_PACKAGES)?).ok().map(Self::KeyPackage),
        }
    }
}

impl fmt::Display for PreKeyKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::X25519 => f.write_str("x25519"),
            Self::MlKem1024 => f.write_str("ml-kem-1024"),
            Self::KeyPackage(suite) => write!(f, "mls-{suite}"),
        }
    }
}

impl FromStr for PreKeyKind {
    type Err = UnknownPreKeyKind;

    fn from_str(name: &str) -> Result<Self, UnknownPreKeyKind> {
        let suite = name.strip_prefix("mls-").and_then(|suite| suite.parse().ok());
        let kinds = [Some(Self::X25519), Some(Self::MlKem1024), suite.map(Self::KeyPackage)];

        // Only the canonical spelling is accepted, so `mls-01` is refused.
        let has_name = |kind: &Self| alloc::format!("{kind}") == name;
        kinds.into_iter().flatten().find(has_name).ok_or(UnknownPreKeyKind)
    }
}

#[cfg(feature = "serde")]
mod encoding {
    use alloc::string::String;

    use serde::{Deserialize, Deserializer, Serialize, Serializer, de::Error as _};

    use super::{PreKeyKind, UnknownPreKeyKind};

    impl Serialize for PreKeyKind {
        fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
            if serializer.is_human_readable() {
                serializer.collect_str(self)
            } else {
                self.number().serialize(serializer)
            }
        }
    }

    impl<'de> Deserialize<'de> for PreKeyKind {
        fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
            if from.is_human_readable() {
                return String::deserialize(from)?.parse().map_err(D::Error::custom);
            }
            Self::from_number(u32::deserialize(from)?)
                .ok_or_else(|| D::Error::custom(UnknownPreKeyKind))
        }
    }
}

#[cfg(test)]
mod tests {
    use alloc::string::ToString;

    use super::*;

    #[test]
    fn every_kind_has_one_name_and_one_number() {
        for kind in [
            PreKeyKind::X25519,
            PreKeyKind::MlKem1024,
            PreKeyKind::KeyPackage(0),
            PreKeyKind::KeyPackage(u16::MAX),
        ] {
            assert_eq!(kind.to_string().parse(), Ok(kind));
            assert_eq!(PreKeyKind::from_number(kind.number()), Some(kind));
        }
        for other in ["", "X25519", "mls-", "mls-01", "mls-+1", "mls-65536", "kem"] {
            assert_eq!(other.parse::<PreKeyKind>(), Err(UnknownPreKeyKind), "{other}");
        }
        assert_eq!([2, 1 << 17].map(PreKeyKind::from_number), [None, None]);
    }
}
