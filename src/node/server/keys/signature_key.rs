//! The keys that sign KeyPackages (RFC 9420, section 5.1). A device registers its key as its
//! identity key.

use aws_lc_rs::signature::{
    ECDSA_P256_SHA256_ASN1, ECDSA_P384_SHA384_ASN1, ECDSA_P521_SHA512_ASN1,
    EcdsaVerificationAlgorithm, UnparsedPublicKey,
};
use ml_dsa::{MlDsa44, MlDsa65, MlDsa87, MlDsaParams};
use oncekey_types::key::IdentityKind;
use oncekey_x3dh::keys::{IdentityPublic, KeyError, Signature};
use p256::elliptic_curve::{
    AffinePoint, CurveArithmetic, FieldBytesSize, PublicKey,
    sec1::{FromSec1Point, ModulusSize, ToSec1Point},
};

/// A valid public key.
pub(crate) enum SignatureKey {
    /// We do not verify these with aws-lc, because it accepts a signature whose point R has low
    /// order, and OpenMLS refuses such a signature.
    Ed25519(IdentityPublic),
    Ed448(ed448_goldilocks::VerifyingKey),
    /// An uncompressed point of P-256, P-384 or P-521.
    Ecdsa(&'static EcdsaVerificationAlgorithm, Box<[u8]>),
    MlDsa44(Box<ml_dsa::VerifyingKey<MlDsa44>>),
    MlDsa65(Box<ml_dsa::VerifyingKey<MlDsa65>>),
    MlDsa87(Box<ml_dsa::VerifyingKey<MlDsa87>>),
}

impl SignatureKey {
    /// Checks a key of this `kind`. A point of a NIST curve may be compressed: RFC 9420 forbids
    /// that, but ts-mls makes such keys and OpenMLS accepts them.
    pub(crate) fn parse(kind: IdentityKind, key: &[u8]) -> Result<Self, KeyError> {
        let length = KeyError::Length { bytes: key.len(), expected: lengths(kind)[0] };
        if !lengths(kind).contains(&key.len()) {
            return Err(length);
        }

        let ecdsa = |algorithm, point: &[u8]| Self::Ecdsa(algorithm, point.into());
        Ok(match kind {
            IdentityKind::Ed25519 => Self::Ed25519(IdentityPublic::from_ed25519(key)?),
            IdentityKind::Ed448 => Self::Ed448(ed448(key.try_into().map_err(|_| length)?)?),
            IdentityKind::P256 => ecdsa(
                &ECDSA_P256_SHA256_ASN1,
                nist_point::<p256::NistP256>(key)?.to_sec1_point(false).as_bytes(),
            ),
            IdentityKind::P384 => ecdsa(
                &ECDSA_P384_SHA384_ASN1,
                nist_point::<p384::NistP384>(key)?.to_sec1_point(false).as_bytes(),
            ),
            IdentityKind::P521 => ecdsa(
                &ECDSA_P521_SHA512_ASN1,
                nist_point::<p521::NistP521>(key)?.to_sec1_point(false).as_bytes(),
            ),
            IdentityKind::MlDsa44 => Self::MlDsa44(ml_dsa_key(key).ok_or(length)?),
            IdentityKind::MlDsa65 => Self::MlDsa65(ml_dsa_key(key).ok_or(length)?),
            IdentityKind::MlDsa87 => Self::MlDsa87(ml_dsa_key(key).ok_or(length)?),
            // No cipher suite of MLS signs with XEdDSA.
            IdentityKind::Curve25519 | IdentityKind::Opaque | IdentityKind::Other => {
                return Err(KeyError::Kind { kind: kind as u8 });
            }
        })
    }

    /// Whether this key has signed `message`. Signatures of ECDSA are in DER.
    pub(crate) fn verifies(&self, message: &[u8], signature: &[u8]) -> bool {
        match self {
            Self::Ed25519(key) => signature
                .try_into()
                .is_ok_and(|bytes| key.verify(message, &Signature::from_bytes(bytes)).is_ok()),
            Self::Ed448(key) => {
                ed448_goldilocks::Signature::from_slice(signature).is_ok_and(|parsed| {
                    is_reduced(parsed.r_bytes()) && key.verify_raw(&parsed, message).is_ok()
                })
            }
            Self::Ecdsa(algorithm, point) => {
                UnparsedPublicKey::new(*algorithm, point).verify(message, signature).is_ok()
            }
            Self::MlDsa44(key) => ml_dsa_verifies(key, message, signature),
            Self::MlDsa65(key) => ml_dsa_verifies(key, message, signature),
            Self::MlDsa87(key) => ml_dsa_verifies(key, message, signature),
        }
    }
}

/// The lengths that a key of this `kind` can have in bytes, the usual one first.
pub(super) fn lengths(kind: IdentityKind) -> &'static [usize] {
    match kind {
        IdentityKind::Ed25519 => &[32],
        IdentityKind::Curve25519 => &[33],
        IdentityKind::Ed448 => &[57],
        IdentityKind::P256 => &[65, 33],
        IdentityKind::P384 => &[97, 49],
        IdentityKind::P521 => &[133, 67],
        IdentityKind::MlDsa44 => &[1312],
        IdentityKind::MlDsa65 => &[1952],
        IdentityKind::MlDsa87 => &[2592],
        IdentityKind::Opaque | IdentityKind::Other => &[0],
    }
}

/// Checks a compressed or an uncompressed point (SEC 1, section 2.3.4).
pub(super) fn nist_point<C>(key: &[u8]) -> Result<PublicKey<C>, KeyError>
where
    C: CurveArithmetic,
    AffinePoint<C>: FromSec1Point<C> + ToSec1Point<C>,
    FieldBytesSize<C>: ModulusSize,
{
    match key.first() {
        // `from_sec1_bytes` would also accept the compact form, whose first byte is 5, but MLS
        // libraries do not.
        Some(2..=4) => PublicKey::from_sec1_bytes(key).map_err(|_| KeyError::NotOnCurve),
        _ => Err(KeyError::NotOnCurve),
    }
}

/// Whether a little-endian number of 56 bytes is below the prime of Curve448, 2^448 - 2^224 - 1.
pub(super) fn is_below_p448(number: &[u8]) -> bool {
    let p = (0..56).map(|place| if place == 28 { 0xfe } else { 0xff });
    number.iter().copied().rev().lt(p.rev())
}

/// Whether a point of Ed448 has its canonical encoding (RFC 8032, section 5.2.3).
/// `ed448_goldilocks` does not check that.
fn is_reduced([y @ .., sign]: &[u8; 57]) -> bool {
    sign & 0x7f == 0 && is_below_p448(y)
}

fn ed448(key: &[u8; 57]) -> Result<ed448_goldilocks::VerifyingKey, KeyError> {
    if !is_reduced(key) {
        return Err(KeyError::NotCanonical);
    }
    ed448_goldilocks::VerifyingKey::from_bytes(key).map_err(|_| KeyError::NotOnCurve)
}

/// Any byte string of the right length is a valid key (FIPS 204, algorithm 23).
fn ml_dsa_key<P: MlDsaParams>(key: &[u8]) -> Option<Box<ml_dsa::VerifyingKey<P>>> {
    key.try_into().ok().map(ml_dsa::VerifyingKey::decode).map(Box::new)
}

fn ml_dsa_verifies<P: MlDsaParams>(
    key: &ml_dsa::VerifyingKey<P>,
    message: &[u8],
    signature: &[u8],
) -> bool {
    ml_dsa::Signature::try_from(signature)
        .is_ok_and(|parsed| key.verify_with_context(message, &[], &parsed))
}
