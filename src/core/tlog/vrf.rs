//! A verifiable random function: ECVRF-RISTRETTO255-SHA512 of c2sp.org/vrf-r255, which is RFC 9381
//! with another group.
//!
//! The holder of the [secret key](SecretKey) computes the output for an input and proves it. Nobody
//! else can predict it, and each input has one output.

use std::fmt;

use base64::{Engine as _, engine::general_purpose::STANDARD};
use curve25519_dalek::{
    RistrettoPoint, Scalar,
    ristretto::CompressedRistretto,
    traits::{Identity as _, VartimeMultiscalarMul as _},
};
use oncekey_types::debug_only;
use sha2::{Digest as _, Sha512};
use zeroize::Zeroize as _;

/// The `suite_string` of RFC 9381, which begins every hash.
const SUITE: &[u8] = b"\xffc2sp.org/vrf-r255";
/// Length of a proof: a point, a challenge of 16 bytes, and a scalar.
pub const PROOF_BYTES: usize = 80;

/// The pseudorandom output for an input.
pub type Output = [u8; 64];

/// The key that computes outputs. `Debug` does not print it.
pub struct SecretKey {
    scalar: Scalar,
    public: PublicKey,
}

debug_only!(SecretKey {});

impl Drop for SecretKey {
    fn drop(&mut self) {
        self.scalar.zeroize();
    }
}

/// The key that verifies outputs.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct PublicKey {
    point: RistrettoPoint,
    bytes: [u8; 32],
}

impl SecretKey {
    /// Derives a key from 64 random bytes.
    pub fn from_seed(seed: &[u8; 64]) -> Self {
        Self::new(Scalar::from_bytes_mod_order_wide(seed))
    }

    fn new(scalar: Scalar) -> Self {
        Self { scalar, public: PublicKey::new(RistrettoPoint::mul_base(&scalar)) }
    }

    pub fn public(&self) -> PublicKey {
        self.public
    }

    /// The output for `input`, and the proof that it is the right one.
    pub fn prove(&self, input: &[u8]) -> (Output, [u8; PROOF_BYTES]) {
        let hashed = self.public.hash_to_group(input);
        let gamma = hashed * self.scalar;

        // Prove that `gamma` and the public key have the same discrete logarithm. The nonce is
        // derived from the secret key and the input, so no randomness is needed.
        let mut nonce = digest(0x81, &[self.scalar.as_bytes(), &encode(&hashed)]);
        let mut k = Scalar::from_bytes_mod_order_wide(&nonce);
        let commitments = [RistrettoPoint::mul_base(&k), hashed * k];
        let challenge = self.public.challenge(&hashed, &gamma, &commitments);
        let response = k + scalar(challenge) * self.scalar;
        nonce.zeroize();
        k.zeroize();

        let mut proof = [0; PROOF_BYTES];
        proof[..32].copy_from_slice(&encode(&gamma));
        proof[32..48].copy_from_slice(&challenge);
        proof[48..].copy_from_slice(response.as_bytes());
        (output(&gamma), proof)
    }
}

/// Formats the key in base64.
impl fmt::Display for PublicKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&STANDARD.encode(self.bytes))
    }
}

impl PublicKey {
    fn new(point: RistrettoPoint) -> Self {
        Self { point, bytes: encode(&point) }
    }

    /// Returns `None` if `bytes` are not a valid public key.
    pub fn from_bytes(bytes: [u8; 32]) -> Option<Self> {
        let point = CompressedRistretto(bytes).decompress()?;
        (point != RistrettoPoint::identity()).then_some(Self { point, bytes })
    }

    /// Reads a key in base64.
    pub(crate) fn from_text(text: &str) -> Option<Self> {
        Self::from_bytes(STANDARD.decode(text).ok()?.try_into().ok()?)
    }

    pub fn as_bytes(&self) -> &[u8; 32] {
        &self.bytes
    }

    /// The output for `input`; `None` if `proof` is invalid.
    pub fn verify(&self, input: &[u8], proof: &[u8; PROOF_BYTES]) -> Option<Output> {
        let (gamma, rest) = proof.split_first_chunk()?;
        let (challenge, response) = rest.split_first_chunk()?;
        let gamma = CompressedRistretto(*gamma).decompress()?;
        let response = Scalar::from_canonical_bytes(response.try_into().ok()?).into_option()?;

        // Recompute the prover's commitments, which must hash to the challenge. Nothing here is
        // secret, so variable-time arithmetic is safe.
        let hashed = self.hash_to_group(input);
        let c = scalar(*challenge);
        let commitments = [
            RistrettoPoint::vartime_double_scalar_mul_basepoint(&-c, &self.point, &response),
            RistrettoPoint::vartime_multiscalar_mul([response, -c], [hashed, gamma]),
        ];

        if self.challenge(&hashed, &gamma, &commitments) != *challenge {
            return None;
        }
        Some(output(&gamma))
    }

    fn hash_to_group(&self, input: &[u8]) -> RistrettoPoint {
        RistrettoPoint::from_uniform_bytes(&digest(0x82, &[&self.bytes, input]))
    }

    fn challenge(
        &self,
        hashed: &RistrettoPoint,
        gamma: &RistrettoPoint,
        [u, v]: &[RistrettoPoint; 2],
    ) -> [u8; 16] {
        let points = [hashed, gamma, u, v].map(encode);
        let [hashed, gamma, u, v] = &points;
        let digest = digest(0x02, &[&self.bytes, hashed, gamma, u, v, &[0]]);
        let mut challenge = [0; 16];
        challenge.copy_from_slice(&digest[..16]);
        challenge
    }
}

fn output(gamma: &RistrettoPoint) -> Output {
    digest(0x03, &[&encode(gamma), &[0]])
}

fn encode(point: &RistrettoPoint) -> [u8; 32] {
    point.compress().to_bytes()
}

fn scalar(challenge: [u8; 16]) -> Scalar {
    Scalar::from(u128::from_le_bytes(challenge))
}

fn digest(domain: u8, parts: &[&[u8]]) -> [u8; 64] {
    let mut hash = Sha512::new_with_prefix(SUITE);
    hash.update([domain]);
    parts.iter().for_each(|part| hash.update(part));
    hash.finalize().into()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bytes<const N: usize>(text: &str) -> [u8; N] {
        hex::decode(text).unwrap().try_into().unwrap()
    }

    /// The test vector of c2sp.org/vrf-r255.
    #[test]
    fn the_vector_of_the_specification_holds() {
        let secret = bytes("3431c2b03533e280b23232e280b34e2c3132c2b03238e280b23131e280b34500");
        let secret = SecretKey::new(Scalar::from_canonical_bytes(secret).unwrap());
        let public = "54136cd90d99fbd1d4e855d9556efea87ba0337f2a6ce22028d0f5726fcb854e";
        assert_eq!(hex::encode(secret.public().as_bytes()), public);
        let (output, proof) = secret.prove(b"c2sp.org/vrf-r255");
        assert_eq!(
            hex::encode(proof),
            "0a97d961262fb549b4175c5117860f42ae44a123f93c476c439eddd1c0cff926\
             5c805525233e2284dbed45e593b8eea31d5ca9734d72bcbba9738d5237f955f3\
             b2422351149d1312503b6441a47c940c"
        );
        assert_eq!(
            hex::encode(output),
            "dd653f0879b48c3ef69e13551239bec4cbcc1c18fe8894de2e9e1c790e182736\
             03bf1c6c25d7a797aeff3c43fd32b974d3fcbd4bcce916007097922a3ea3a794"
        );
        let public = PublicKey::from_bytes(bytes(public)).unwrap();
        assert_eq!(public.verify(b"c2sp.org/vrf-r255", &proof), Some(output));
    }

    #[test]
    fn a_changed_proof_or_another_input_or_key_proves_nothing() {
        let [secret, other] = [1, 2].map(|seed| SecretKey::from_seed(&[seed; 64]));
        let (output, proof) = secret.prove(b"bob");
        assert_eq!(secret.public().verify(b"bob", &proof), Some(output));
        assert_eq!(secret.public().verify(b"eve", &proof), None);
        assert_eq!(other.public().verify(b"bob", &proof), None);
        for place in 0..PROOF_BYTES {
            let mut proof = proof;
            proof[place] ^= 1;
            assert_eq!(secret.public().verify(b"bob", &proof), None, "byte {place}");
        }
        assert_eq!(PublicKey::from_bytes([0; 32]), None);
    }
}
