//! The cipher suites of MLS, and their public keys for encryption.

use ml_kem::{EncapsulationKey512, EncapsulationKey768, EncapsulationKey1024, TryKeyInit};
use oncekey_types::{PreKeyKind, key::IdentityKind};
use oncekey_x3dh::keys::{KeyError, OneTimePreKeyPublic};

use crate::keys::signature_key::{is_below_p448, nist_point};

/// The algorithms that decide the form of a KeyPackage.
#[derive(Clone, Copy)]
pub(super) struct Suite {
    pub(super) kem: Kem,
    pub(super) signature: IdentityKind,
}

/// The numbers of cipher suites, with their algorithms.
///
/// IANA has given no numbers to post-quantum suites yet, and libraries use some of the same numbers
/// for different suites. We distinguish these by the lengths of their keys.
const SUITES: &[(&[u16], Kem, IdentityKind)] = &[
    // RFC 9420, section 17.1.
    (&[1, 3], Kem::X25519, IdentityKind::Ed25519),
    (&[2], Kem::P256, IdentityKind::P256),
    (&[4, 6], Kem::X448, IdentityKind::Ed448),
    (&[5], Kem::P521, IdentityKind::P521),
    (&[7], Kem::P384, IdentityKind::P384),
    // OpenMLS 0.9.
    (&[66], Kem::MlKem1024, IdentityKind::P384),
    (&[77, 78, 79], Kem::XWing, IdentityKind::Ed25519),
    (&[80], Kem::MlKem768, IdentityKind::P256),
    (&[81], Kem::MlKem768, IdentityKind::MlDsa65),
    (&[82], Kem::XWing, IdentityKind::MlDsa44),
    (&[0x0906, 0x0907], Kem::MlKem1024, IdentityKind::MlDsa87),
    (&[0xf042], Kem::MlKem768, IdentityKind::Ed25519),
    // ts-mls 1.6.
    (&[77, 78], Kem::MlKem512, IdentityKind::Ed25519),
    (&[79, 80], Kem::MlKem768, IdentityKind::Ed25519),
    (&[81, 82], Kem::MlKem1024, IdentityKind::Ed25519),
    (&[83, 84], Kem::XWing, IdentityKind::Ed25519),
    (&[85, 86], Kem::MlKem1024, IdentityKind::MlDsa87),
    (&[87, 88], Kem::XWing, IdentityKind::MlDsa87),
];

impl Suite {
    /// The suites that have this `number` in some library.
    pub(super) fn all_with(number: u16) -> impl Iterator<Item = Self> {
        let rows = SUITES.iter().filter(move |(numbers, ..)| numbers.contains(&number));
        rows.map(|&(_, kem, signature)| Self { kem, signature })
    }
}

/// The approximate cost of verifying a signature on a key of this `kind`, as a multiple of the cost
/// of Ed25519.
pub(crate) fn slowness(kind: PreKeyKind) -> usize {
    let number = match kind {
        PreKeyKind::X25519 | PreKeyKind::MlKem1024 => return 1,
        PreKeyKind::KeyPackage(number) => number,
    };

    let of_signature = |suite: Suite| match suite.signature {
        IdentityKind::P384 => 15,
        IdentityKind::P521 | IdentityKind::Ed448 => 50,
        // ML-DSA is slower too, but its KeyPackages already pay for their many bytes.
        IdentityKind::MlDsa44 | IdentityKind::MlDsa65 | IdentityKind::MlDsa87 => 1,
        IdentityKind::Ed25519
        | IdentityKind::Curve25519
        | IdentityKind::P256
        | IdentityKind::Opaque
        | IdentityKind::Other => 1,
    };
    Suite::all_with(number).map(of_signature).max().unwrap_or(1)
}

/// The key encapsulation of HPKE (RFC 9180, section 7.1, and draft-ietf-hpke-pq).
#[derive(Clone, Copy, Debug)]
pub(crate) enum Kem {
    X25519,
    X448,
    P256,
    P384,
    P521,
    MlKem512,
    MlKem768,
    MlKem1024,
    /// A key of ML-KEM-768, followed by one of X25519.
    XWing,
}

impl Kem {
    /// The length of a public key in bytes. Points of the NIST curves are uncompressed.
    pub(super) fn key_bytes(self) -> usize {
        match self {
            Self::X25519 => 32,
            Self::X448 => 56,
            Self::P256 => 65,
            Self::P384 => 97,
            Self::P521 => 133,
            Self::MlKem512 => 800,
            Self::MlKem768 => 1184,
            Self::MlKem1024 => 1568,
            Self::XWing => 1184 + 32,
        }
    }

    /// Checks that a sender can encrypt to `key`.
    ///
    /// Senders would accept a non-canonical X25519 or X448 key, but we refuse it. HPKE hashes the
    /// encoding of the key, so the sender and the key's owner would derive different secrets, and
    /// the owner could not decrypt.
    pub(crate) fn check(self, key: &[u8]) -> Result<(), KeyError> {
        if key.len() != self.key_bytes() {
            return Err(KeyError::Length { bytes: key.len(), expected: self.key_bytes() });
        }

        match self {
            Self::X25519 => OneTimePreKeyPublic::from_bytes(key).map(drop),
            Self::X448 => x448(key),
            Self::P256 => nist_point::<p256::NistP256>(key).map(drop),
            Self::P384 => nist_point::<p384::NistP384>(key).map(drop),
            Self::P521 => nist_point::<p521::NistP521>(key).map(drop),
            Self::MlKem512 => ml_kem::<EncapsulationKey512>(key),
            Self::MlKem768 => ml_kem::<EncapsulationKey768>(key),
            Self::MlKem1024 => ml_kem::<EncapsulationKey1024>(key),
            Self::XWing => {
                let (ml_kem, x25519) = key.split_at(Self::MlKem768.key_bytes());
                Self::MlKem768.check(ml_kem).and(Self::X25519.check(x25519))
            }
        }
    }
}

fn x448(key: &[u8]) -> Result<(), KeyError> {
    match key.try_into().map(ed448_goldilocks::MontgomeryPoint) {
        Ok(point) if point.is_low_order() => Err(KeyError::LowOrder),
        Ok(_) if is_below_p448(key) => Ok(()),
        _ => Err(KeyError::NotCanonical),
    }
}

/// The modulus check of FIPS 203, section 7.2.
fn ml_kem<Key: TryKeyInit>(key: &[u8]) -> Result<(), KeyError> {
    Key::new_from_slice(key).map(drop).map_err(|_| KeyError::NotCanonical)
}
