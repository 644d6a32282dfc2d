//! Verifies many signatures of one key at once.

use alloc::vec::Vec;

use curve25519_dalek::{
    constants::ED25519_BASEPOINT_POINT,
    edwards::{CompressedEdwardsY, EdwardsPoint},
    scalar::Scalar,
    traits::{IsIdentity as _, VartimeMultiscalarMul as _},
};
use sha2::{Digest as _, Sha512};

use super::{IdentityKind, IdentityPublic, Signature, SignatureInvalid};

impl IdentityPublic {
    /// Verifies many signatures, much faster than [`verify`](Self::verify) one after the other. An error does not
    /// say which one is invalid.
    ///
    /// Unlike `verify`, which is strict, it accepts signatures with components of low order. Only the owner of
    /// this key can make them.
    ///
    /// Checks one equation for all: `(Σ z·s)·B = Σ z·R + (Σ z·SHA-512(R ‖ A ‖ M))·A`, where each weight `z` is a hash of
    /// all signatures (Bernstein and others, *High-speed high-security signatures*, section 5). `verify_batch` of
    /// ed25519-dalek takes twice as long, because it expects a key for each signature.
    pub fn verify_all(&self, signed: &[(Vec<u8>, Signature)]) -> Result<(), SignatureInvalid> {
        let key = self.verifying.to_edwards();
        // A Curve25519 key is two Edwards points with different signs.
        let encoded = [key, -key].map(|key| key.compress().to_bytes());
        let (mut all, mut parts) = (Sha512::new(), Vec::with_capacity(signed.len()));
        for (message, signature) in signed {
            let (sign, signature) = match self.kind {
                IdentityKind::Ed25519 => (0, *signature),
                IdentityKind::Curve25519 => signature.split_sign(),
            };
            let signature = signature.to_ed25519();
            let (r, s) = (*signature.r_bytes(), *signature.s_bytes());
            let hash = Sha512::new().chain_update(r).chain_update(encoded[usize::from(sign)]);
            let hash: [u8; 64] = hash.chain_update(message).finalize().into();
            all.update(hash);
            all.update(s);
            let s: Option<Scalar> = Scalar::from_canonical_bytes(s).into();
            let s = s.ok_or(SignatureInvalid)?;
            let hash = Scalar::from_bytes_mod_order_wide(&hash);
            parts.push((CompressedEdwardsY(r), s, if sign == 0 { hash } else { -hash }));
        }
        let seed = all.finalize();
        let four_weights = |block: u64| {
            let hash =
                Sha512::new().chain_update(seed).chain_update(block.to_be_bytes()).finalize();
            let weight =
                |start| u128::from_be_bytes(core::array::from_fn(|byte| hash[start + byte]));
            [0, 16, 32, 48].map(weight).map(Scalar::from)
        };
        let weights: Vec<Scalar> = (0..).flat_map(four_weights).take(parts.len()).collect();
        let (mut of_base, mut of_key) = (Scalar::ZERO, Scalar::ZERO);
        for ((_, s, hash), weight) in parts.iter().zip(&weights) {
            of_base -= s * weight;
            of_key += hash * weight;
        }
        let points = parts.iter().map(|(r, ..)| r.decompress());
        let sum = EdwardsPoint::optional_multiscalar_mul(
            [of_base, of_key].iter().chain(&weights),
            [Some(ED25519_BASEPOINT_POINT), Some(key)].into_iter().chain(points),
        );
        if sum.is_some_and(|sum| sum.is_identity()) { Ok(()) } else { Err(SignatureInvalid) }
    }
}

#[cfg(all(test, feature = "interop"))]
mod tests {
    use proptest::{collection::vec, prelude::*};
    use rand::{SeedableRng as _, rngs::StdRng};

    use super::*;
    use crate::keys::IdentityKeyPair;

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        #[test]
        fn one_invalid_signature_among_valid_ones_is_noticed(
            kind in prop::sample::select(&[IdentityKind::Ed25519, IdentityKind::Curve25519][..]),
            seed: [u8; 32],
            messages in vec(vec(any::<u8>(), 0..9), 1..20),
            (place, bit) in (any::<prop::sample::Index>(), 0usize..512),
        ) {
            let identity = IdentityKeyPair::from_seed_as(kind, &seed).unwrap();
            let mut rng = StdRng::from_seed(seed);
            let sign = |message: Vec<u8>| {
                let signature = identity.sign(&message, &mut rng);
                (message, signature)
            };
            let mut signed: Vec<_> = messages.into_iter().map(sign).collect();
            prop_assert_eq!(identity.public().verify_all(&signed), Ok(()));
            let place = place.index(signed.len());
            let (message, valid) = signed[place].clone();
            let mut changed = *valid.as_bytes();
            changed[bit / 8] ^= 1 << (bit % 8);
            let longer = [&message[..], &[0]].concat();
            for other in [(message, Signature::from_bytes(changed)), (longer, valid)] {
                prop_assert!(identity.public().verify(&other.0, &other.1).is_err());
                signed[place] = other;
                prop_assert_eq!(identity.public().verify_all(&signed), Err(SignatureInvalid));
            }
        }
    }
}
