//! Verifies many signatures of one key, by the same rules as one.
//!
//! This is not batch verification, which accepts signatures that the strict rules refuse. Each
//! signature gets its own equation, `R = s·B − SHA-512(R ‖ A ‖ message)·A`. But no R is decoded,
//! and the results are encoded together, which saves two exponentiations for each signature.

use curve25519_dalek::{edwards::EdwardsPoint, scalar::Scalar, traits::Identity as _};
use sha2::{Digest as _, Sha512};

use super::public::{IdentityPublic, Signature};

/// How many points share one inversion.
const GROUP: usize = 32;

impl IdentityPublic {
    /// How many of the signatures [`verify`](Self::verify) accepts before it refuses one.
    pub fn count_verified(&self, signed: &[(&[u8], Signature)]) -> usize {
        let positive = self.edwards();
        if positive.is_small_order() {
            return 0;
        }

        let keys = [positive, -positive].map(|point| (point, point.compress()));
        let expected_r = |(message, signature): &(&[u8], Signature)| {
            let (is_negative, signature) = self.split_sign(signature);
            let (key, encoded_key) = &keys[usize::from(is_negative)];
            let (r, s) = signature.as_bytes().split_at(32);

            let s = Scalar::from_canonical_bytes(s.try_into().ok()?).into_option()?;
            let hash = Sha512::new_with_prefix(r).chain_update(encoded_key.as_bytes());
            let challenge = Scalar::from_hash(hash.chain_update(message));
            let expected = EdwardsPoint::vartime_double_scalar_mul_basepoint(&challenge, &-key, &s);
            (!expected.is_small_order()).then_some(expected)
        };

        let verified = signed.chunks(GROUP).flat_map(|group| {
            let mut points = [EdwardsPoint::identity(); GROUP];
            let mut computed = 0;
            for (point, expected) in points.iter_mut().zip(group.iter().map_while(expected_r)) {
                *point = expected;
                computed += 1;
            }

            let encoded = EdwardsPoint::compress_batch(&points);
            group.iter().enumerate().map(move |(position, (_, signature))| {
                position < computed && encoded[position].as_bytes() == &signature.as_bytes()[..32]
            })
        });
        verified.take_while(|is_valid| *is_valid).count()
    }
}
