//! Public keys and signatures.

use alloc::vec::Vec;

use curve25519_dalek::{
    edwards::{CompressedEdwardsY, EdwardsPoint},
    montgomery::MontgomeryPoint,
};
use ed25519_dalek::VerifyingKey;
use oncekey_types::{debug_only, plural};

/// Length of a public key in bytes.
pub(crate) const KEY_BYTES: usize = 32;

/// Why bytes are not a valid public key; the [module](super) has the rules.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum KeyError {
    /// Keys of this algorithm have another length.
    #[error("the key has {}, expected {expected}", plural(.bytes, "byte"))]
    Length {
        /// The length that was given.
        bytes: usize,
        /// The length that the algorithm requires.
        expected: usize,
    },
    /// The key type is unknown or not supported by this build.
    #[error("keys of kind {kind} are not supported")]
    Kind {
        /// The tag of the key type.
        kind: u8,
    },
    /// The bytes do not decode to a point (RFC 8032, section 5.1.3).
    #[error("the key is not a point of the curve")]
    NotOnCurve,
    /// A number in the key is not reduced, so the same key has another encoding.
    #[error("the key is not canonically encoded")]
    NotCanonical,
    /// The point has low order: a Diffie-Hellman with it has a known result.
    #[error("the key has low order")]
    LowOrder,
    /// The point has a torsion component: seven other keys give the same shared secrets.
    #[error("the key has a torsion component")]
    Torsion,
}

/// The signature does not match the message and the key.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("the signature is invalid")]
pub struct SignatureInvalid;

/// An unverified Ed25519 or XEdDSA signature.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Signature([u8; 64]);

impl Signature {
    /// Takes `R ‖ S` (RFC 8032, section 5.1.6). Nothing is checked before the signature is
    /// verified.
    pub fn from_bytes(bytes: [u8; 64]) -> Self {
        Self(bytes)
    }

    /// `R ‖ S`, 32 bytes each.
    pub fn as_bytes(&self) -> &[u8; 64] {
        &self.0
    }

    fn verify(&self, key: &VerifyingKey, message: &[u8]) -> Result<(), SignatureInvalid> {
        let signature = ed25519_dalek::Signature::from_bytes(&self.0);
        key.verify_strict(message, &signature).map_err(|_| SignatureInvalid)
    }
}

debug_only!(Signature {});

/// A message with its unverified signature.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SignedMessage {
    /// The bytes that are signed.
    pub message: Vec<u8>,
    /// Not verified yet.
    pub signature: Signature,
}

/// Type of an identity key. The numbers are stable and must never be reused.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
#[repr(u8)]
pub enum IdentityKind {
    /// An Ed25519 key, which is converted to X25519 for Diffie-Hellman. The native profile accepts
    /// only this type.
    Ed25519 = 1,
    /// A Curve25519 key that signs with XEdDSA. Only with the feature `interop`.
    Curve25519 = 2,
}

impl IdentityKind {
    /// The byte that stands for this type in device lists, pairing data and stored keys.
    pub fn tag(self) -> u8 {
        match self {
            Self::Ed25519 => 1,
            Self::Curve25519 => 2,
        }
    }

    /// Returns the key type that `tag` stands for.
    ///
    /// # Errors
    ///
    /// [`KeyError::Kind`] if the tag is unknown, or this build does not support the type.
    pub fn from_tag(tag: u8) -> Result<Self, KeyError> {
        match tag {
            1 => Ok(Self::Ed25519),
            2 if cfg!(feature = "interop") => Ok(Self::Curve25519),
            kind => Err(KeyError::Kind { kind }),
        }
    }
}

/// A device's identity key (IK), for signatures and Diffie-Hellman.
#[derive(Clone, Copy)]
pub struct IdentityPublic {
    kind: IdentityKind,
    bytes: [u8; KEY_BYTES],
    verifying: VerifyingKey,
    dh: DhPublic,
}

impl IdentityPublic {
    /// Parses and validates an identity key of type `kind`.
    ///
    /// # Errors
    ///
    /// [`KeyError`] if this build does not support `kind`, or `key` is not the canonical 32-byte
    /// encoding of a point of prime order.
    pub fn from_parts(kind: IdentityKind, key: &[u8]) -> Result<Self, KeyError> {
        let bytes = key_bytes(key)?;
        let (verifying, dh) = match kind {
            IdentityKind::Ed25519 => {
                let point = edwards_point(bytes)?;
                (VerifyingKey::from(point), point.to_montgomery().into())
            }
            IdentityKind::Curve25519 => {
                // This refuses the key type in a build without the feature `interop`.
                IdentityKind::from_tag(kind.tag())?;

                let dh = DhPublic::from_bytes(bytes)?;
                let point = MontgomeryPoint(bytes).to_edwards(0).ok_or(KeyError::NotOnCurve)?;
                check_order(&point)?;
                (VerifyingKey::from(point), dh)
            }
        };
        Ok(Self { kind, bytes, verifying, dh })
    }

    /// Parses and validates an Ed25519 identity key.
    ///
    /// # Errors
    ///
    /// [`KeyError`] if `key` is not the canonical 32-byte encoding of a point of prime order.
    pub fn from_ed25519(key: &[u8]) -> Result<Self, KeyError> {
        Self::from_parts(IdentityKind::Ed25519, key)
    }

    /// Parses an Ed25519 identity key that has passed [`from_ed25519`](Self::from_ed25519) before
    /// it was stored. Does not check its order again, which takes about as long as verifying a
    /// signature.
    ///
    /// # Errors
    ///
    /// [`KeyError::Length`] or [`KeyError::NotOnCurve`] if the bytes do not encode a point.
    pub fn from_stored_ed25519(key: &[u8]) -> Result<Self, KeyError> {
        stored_key(key).map(Self::of_verifying)
    }

    /// Parses and validates the 33 bytes of [`to_tagged_bytes`](Self::to_tagged_bytes).
    ///
    /// # Errors
    ///
    /// [`KeyError::Kind`] for an unsupported tag, and the errors of
    /// [`from_parts`](Self::from_parts).
    pub fn from_tagged_bytes(bytes: &[u8]) -> Result<Self, KeyError> {
        let (tag, key) = bytes.split_first().ok_or(KeyError::Length { bytes: 0, expected: 33 })?;
        Self::from_parts(IdentityKind::from_tag(*tag)?, key)
    }

    /// The tag of the key type followed by the key.
    pub fn to_tagged_bytes(&self) -> [u8; 33] {
        let mut tagged = [self.kind.tag(); 33];
        tagged[1..].copy_from_slice(&self.bytes);
        tagged
    }

    /// Says how the bytes of the key encode a point, and so how its signatures are verified.
    pub fn kind(&self) -> IdentityKind {
        self.kind
    }

    /// The encoded key, without the tag of its type.
    pub fn as_bytes(&self) -> &[u8; KEY_BYTES] {
        &self.bytes
    }

    /// Verifies that this key signed `message`. For prekeys of the native profile, use the `verify`
    /// methods in [`prekey`](crate::prekey), which build the signed message.
    ///
    /// # Errors
    ///
    /// [`SignatureInvalid`] if the signature fails the strict rules of the [module](super).
    pub fn verify(&self, message: &[u8], signature: &Signature) -> Result<(), SignatureInvalid> {
        match self.split_sign(signature) {
            (false, signature) => signature.verify(&self.verifying, message),
            (true, signature) => signature.verify(&VerifyingKey::from(-self.edwards()), message),
        }
    }

    /// Returns whether `signature` is for the negative point of this key, and the plain signature.
    ///
    /// A Curve25519 key corresponds to two Edwards points, which differ in their sign. libsignal
    /// stores the sign of its point in bit 511 of the signature, which Ed25519 leaves unused. Other
    /// XEdDSA implementations always sign for the positive point, and leave that bit 0.
    pub(super) fn split_sign(&self, signature: &Signature) -> (bool, Signature) {
        const SIGN_BIT: u8 = 0x80;
        let is_negative = self.kind == IdentityKind::Curve25519 && signature.0[63] & SIGN_BIT != 0;
        let mut plain = *signature;
        if is_negative {
            plain.0[63] ^= SIGN_BIT;
        }
        (is_negative, plain)
    }

    pub(super) fn edwards(&self) -> EdwardsPoint {
        self.verifying.to_edwards()
    }

    pub(crate) fn dh(&self) -> &DhPublic {
        &self.dh
    }

    pub(super) fn of_ed25519(key: &ed25519_dalek::SigningKey) -> Self {
        Self::of_verifying(key.verifying_key())
    }

    fn of_verifying(verifying: VerifyingKey) -> Self {
        let dh = verifying.to_montgomery().into();
        Self { kind: IdentityKind::Ed25519, bytes: verifying.to_bytes(), verifying, dh }
    }
}

impl PartialEq for IdentityPublic {
    fn eq(&self, other: &Self) -> bool {
        self.kind == other.kind && self.bytes == other.bytes
    }
}

impl Eq for IdentityPublic {}

debug_only!(IdentityPublic { kind });

macro_rules! ed25519_public {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq)]
        pub struct $name(VerifyingKey);

        impl $name {
            /// Parses and validates an Ed25519 key.
            ///
            /// # Errors
            ///
            /// [`KeyError`] if `key` is not the canonical 32-byte encoding of a point of prime
            /// order.
            pub fn from_bytes(key: &[u8]) -> Result<Self, KeyError> {
                Ok(Self(VerifyingKey::from(edwards_point(key_bytes(key)?)?)))
            }

            /// The compressed Edwards point (RFC 8032, section 5.1.2).
            pub fn as_bytes(&self) -> &[u8; KEY_BYTES] {
                self.0.as_bytes()
            }

            /// Verifies that this key has signed `message`, by the strict rules of the
            /// [module](super).
            ///
            /// # Errors
            ///
            /// [`SignatureInvalid`] if the signature does not match or breaks one of those rules.
            pub fn verify(
                &self,
                message: &[u8],
                signature: &Signature,
            ) -> Result<(), SignatureInvalid> {
                signature.verify(&self.0, message)
            }

            pub(super) fn of(key: &ed25519_dalek::SigningKey) -> Self {
                Self(key.verifying_key())
            }
        }

        debug_only!($name {});
    };
}

ed25519_public! {
    /// A device's authentication key (AK). Signs only requests.
    AuthenticationPublic
}
ed25519_public! {
    /// A user's account key (UK). Signs only device lists.
    AccountPublic
}
ed25519_public! {
    /// The key of a cluster's operator. It signs only backups, and the new epoch that a cluster
    /// gets when it is restored from one.
    OperatorPublic
}

impl AuthenticationPublic {
    /// Parses a key that has passed [`from_bytes`](Self::from_bytes) before it was stored. Does not
    /// check its order again, which takes about as long as verifying a signature.
    ///
    /// # Errors
    ///
    /// [`KeyError::Length`] or [`KeyError::NotOnCurve`] if the bytes do not encode a point.
    pub fn from_stored_bytes(key: &[u8]) -> Result<Self, KeyError> {
        stored_key(key).map(Self)
    }
}

/// A checked X25519 public key.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct DhPublic(pub(super) x25519_dalek::PublicKey);

impl DhPublic {
    pub(crate) fn from_bytes(bytes: [u8; KEY_BYTES]) -> Result<Self, KeyError> {
        if !is_below_p(&bytes) {
            return Err(KeyError::NotCanonical);
        }
        if LOW_ORDER.contains(&bytes) {
            return Err(KeyError::LowOrder);
        }
        Ok(Self(bytes.into()))
    }

    pub(crate) fn as_bytes(&self) -> &[u8; KEY_BYTES] {
        self.0.as_bytes()
    }
}

impl From<MontgomeryPoint> for DhPublic {
    fn from(point: MontgomeryPoint) -> Self {
        Self(point.to_bytes().into())
    }
}

debug_only!(DhPublic {});

macro_rules! x25519_public {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, Debug)]
        pub struct $name(DhPublic);

        impl $name {
            /// Parses and validates an X25519 key.
            ///
            /// # Errors
            ///
            /// [`KeyError`] if `key` does not have 32 bytes, is not canonical, or has low order.
            pub fn from_bytes(key: &[u8]) -> Result<Self, KeyError> {
                DhPublic::from_bytes(key_bytes(key)?).map(Self)
            }

            /// The u-coordinate, little-endian (RFC 7748, section 5).
            pub fn as_bytes(&self) -> &[u8; KEY_BYTES] {
                self.0.0.as_bytes()
            }

            pub(crate) fn dh(&self) -> &DhPublic {
                &self.0
            }

            pub(super) fn of(key: x25519_dalek::PublicKey) -> Self {
                Self(DhPublic(key))
            }
        }
    };
}

x25519_public! {
    /// A signed prekey (SPK).
    SignedPreKeyPublic
}
x25519_public! {
    /// A one-time prekey (OPK).
    OneTimePreKeyPublic
}
x25519_public! {
    /// An initiator's ephemeral key (EK).
    EphemeralPublic
}

fn key_bytes(bytes: &[u8]) -> Result<[u8; KEY_BYTES], KeyError> {
    bytes.try_into().map_err(|_| KeyError::Length { bytes: bytes.len(), expected: KEY_BYTES })
}

fn stored_key(bytes: &[u8]) -> Result<VerifyingKey, KeyError> {
    VerifyingKey::from_bytes(&key_bytes(bytes)?).map_err(|_| KeyError::NotOnCurve)
}

/// Decodes an Ed25519 key, and checks that it is canonical and has prime order.
fn edwards_point(bytes: [u8; KEY_BYTES]) -> Result<EdwardsPoint, KeyError> {
    let compressed = CompressedEdwardsY(bytes);
    let point = compressed.decompress().ok_or(KeyError::NotOnCurve)?;
    if point.compress() != compressed {
        return Err(KeyError::NotCanonical);
    }
    check_order(&point)?;
    Ok(point)
}

fn check_order(point: &EdwardsPoint) -> Result<(), KeyError> {
    if point.is_small_order() {
        return Err(KeyError::LowOrder);
    }
    if !point.is_torsion_free() {
        return Err(KeyError::Torsion);
    }
    Ok(())
}

/// Whether the little-endian number in `bytes` is below p = 2^255 − 19, which implies that bit 255
/// is clear.
fn is_below_p(bytes: &[u8; KEY_BYTES]) -> bool {
    let mut p = [0xff; KEY_BYTES];
    p[0] = 0xed;
    p[31] = 0x7f;
    bytes.iter().rev().lt(p.iter().rev())
}

/// The canonical u-coordinates of low order, on the curve and its twist.
const LOW_ORDER: [[u8; KEY_BYTES]; 5] = [
    [0; KEY_BYTES],
    [
        1, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0,
        0, 0,
    ],
    [
        0xe0, 0xeb, 0x7a, 0x7c, 0x3b, 0x41, 0xb8, 0xae, 0x16, 0x56, 0xe3, 0xfa, 0xf1, 0x9f, 0xc4,
        0x6a, 0xda, 0x09, 0x8d, 0xeb, 0x9c, 0x32, 0xb1, 0xfd, 0x86, 0x62, 0x05, 0x16, 0x5f, 0x49,
        0xb8, 0x00,
    ],
    [
        0x5f, 0x9c, 0x95, 0xbc, 0xa3, 0x50, 0x8c, 0x24, 0xb1, 0xd0, 0xb1, 0x55, 0x9c, 0x83, 0xef,
        0x5b, 0x04, 0x44, 0x5c, 0xc4, 0x58, 0x1c, 0x8e, 0x86, 0xd8, 0x22, 0x4e, 0xdd, 0xd0, 0x9f,
        0x11, 0x57,
    ],
    [
        0xec, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff,
        0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff,
        0xff, 0x7f,
    ],
];
