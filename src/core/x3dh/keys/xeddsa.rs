//! XEdDSA: Ed25519 signatures with a Curve25519 key pair.
//!
//! ```text
//! a = the secret scalar k, or −k if the identity is Curve25519 and k·B has its sign bit set
//! A = a·B
//! r = SHA-512(0xFE ‖ 0xFF × 31 ‖ a ‖ message ‖ Z),  Z = 64 random bytes
//! R = r·B,  s = r + SHA-512(R ‖ A ‖ message)·a,  signature = R ‖ s
//! ```
//!
//! The result verifies as an ordinary Ed25519 signature under A. See Signal's "The XEdDSA and
//! VXEdDSA Signature Schemes", sections 2.3 and 3.

use curve25519_dalek::{edwards::EdwardsPoint, scalar::Scalar};
use rand_core::CryptoRng;
use sha2::{Digest, Sha512};
use zeroize::{Zeroize, Zeroizing};

use super::public::{IdentityKind, Signature};

/// The public key of `scalar`, of type `kind`.
pub(super) fn public_key(scalar: &[u8; 32], kind: IdentityKind) -> [u8; 32] {
    let point = EdwardsPoint::mul_base_clamped(*scalar);
    match kind {
        IdentityKind::Ed25519 => point.compress().to_bytes(),
        IdentityKind::Curve25519 => point.to_montgomery().to_bytes(),
    }
}

/// Signs `message` with `scalar`, whose public key has the type `kind`.
pub(super) fn sign<R: CryptoRng + ?Sized>(
    scalar: &[u8; 32],
    kind: IdentityKind,
    message: &[u8],
    rng: &mut R,
) -> Signature {
    // A, a = calculate_key_pair(k) (section 2.3)
    let clamped = Zeroizing::new(curve25519_dalek::scalar::clamp_integer(*scalar));
    let mut a = Scalar::from_bytes_mod_order(*clamped);
    let mut public = EdwardsPoint::mul_base(&a);
    let negative = public.compress().to_bytes()[31] & 0x80 != 0;
    let must_negate = match kind {
        IdentityKind::Ed25519 => false,
        // A Curve25519 key has no sign bit; XEdDSA defines it as zero.
        IdentityKind::Curve25519 => negative,
    };
    if must_negate {
        a = -a;
        public = -public;
    }
    let public = public.compress();

    // r = hash₁(a ‖ message ‖ Z)
    let mut z = Zeroizing::new([0; 64]);
    rng.fill_bytes(&mut *z);
    let mut prefix = [0xff; 32];
    prefix[0] = 0xfe;
    let mut r = Scalar::from_hash(
        Sha512::new()
            .chain_update(prefix)
            .chain_update(a.as_bytes())
            .chain_update(message)
            .chain_update(z.as_slice()),
    );

    // R = r·B, h = hash(R ‖ A ‖ message), s = r + h·a
    let commitment = EdwardsPoint::mul_base(&r).compress();
    let challenge = Scalar::from_hash(
        Sha512::new()
            .chain_update(commitment.as_bytes())
            .chain_update(public.as_bytes())
            .chain_update(message),
    );
    let s = r + challenge * a;
    a.zeroize();
    r.zeroize();

    let mut signature = [0; 64];
    signature[..32].copy_from_slice(commitment.as_bytes());
    signature[32..].copy_from_slice(s.as_bytes());
    Signature::from_bytes(signature)
}
