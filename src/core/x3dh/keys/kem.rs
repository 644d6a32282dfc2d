//! ML-KEM-1024 (FIPS 203) keys.
//!
//! The crate `ml-kem` is not audited, so the tests compare it with an independent implementation,
//! `libcrux-ml-kem`.

use alloc::boxed::Box;

use ml_kem::{
    Decapsulate, DecapsulationKey1024, Encapsulate, EncapsulationKey1024, KeyExport, ml_kem_1024,
};
use oncekey_types::{OneTimePreKeyId, SignedPreKeyId, debug_only};
use rand_core::CryptoRng;
use zeroize::{Zeroize, ZeroizeOnDrop, Zeroizing};

use super::public::KeyError;

/// Length of a public key in bytes.
const KEY_BYTES: usize = 1568;
/// A public key begins with 1,024 coefficients of 12 bits, and ends with the seed of its matrix.
const COEFFICIENTS_BYTES: usize = 1536;
/// The modulus q of ML-KEM.
const MODULUS: u16 = 3329;

/// The id of a device's KEM prekey. A last-resort KEM prekey has the id of the signed prekey that
/// it belongs to. The ids of one-time KEM prekeys start at 2^31.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct KemPreKeyId(pub u32);

impl KemPreKeyId {
    /// The id of the last-resort KEM prekey that belongs to a signed prekey.
    pub fn last_resort(signed: SignedPreKeyId) -> Self {
        Self(signed.0)
    }

    /// The id of the KEM prekey that a server stores as the one-time prekey `id`.
    pub fn one_time(id: OneTimePreKeyId) -> Self {
        Self(id.0 | 1 << 31)
    }
}

/// How often a KEM prekey is used.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum KemPreKeyKind {
    /// For one handshake.
    OneTime,
    /// For all handshakes that get no one-time KEM prekey. Rotate it together with the signed
    /// prekey.
    LastResort,
}

impl KemPreKeyKind {
    /// Whether the secret must be deleted after one handshake.
    pub fn is_one_time(self) -> bool {
        match self {
            Self::OneTime => true,
            Self::LastResort => false,
        }
    }
}

/// The public key of a KEM prekey.
///
/// The key stays encoded until it is used, because decoding expands its matrix. A server checks
/// many keys, and never uses one.
#[derive(Clone, PartialEq, Eq)]
pub struct KemPreKeyPublic(Box<[u8; KEY_BYTES]>);

impl KemPreKeyPublic {
    /// Parses an ML-KEM-1024 key, with the input checks of FIPS 203, section 7.2.
    ///
    /// # Errors
    ///
    /// [`KeyError::Length`] unless the key has 1,568 bytes, and [`KeyError::NotCanonical`] if a
    /// coefficient is not below the modulus.
    pub fn from_bytes(key: &[u8]) -> Result<Self, KeyError> {
        let encoded: &[u8; KEY_BYTES] = key
            .try_into()
            .map_err(|_| KeyError::Length { bytes: key.len(), expected: KEY_BYTES })?;

        // Every three bytes hold two coefficients of 12 bits.
        let (pairs, _) = encoded[..COEFFICIENTS_BYTES].as_chunks();
        let is_reduced = |&[low, middle, high]: &[u8; 3]| {
            let first = u16::from_le_bytes([low, middle]) & 0xfff;
            let second = u16::from_le_bytes([middle, high]) >> 4;
            first < MODULUS && second < MODULUS
        };
        if !pairs.iter().all(is_reduced) {
            return Err(KeyError::NotCanonical);
        }

        Ok(Self(Box::new(*encoded)))
    }

    /// The 1,568 bytes of the encapsulation key (FIPS 203, table 3).
    pub fn to_bytes(&self) -> [u8; KEY_BYTES] {
        *self.0
    }

    /// Generates a shared secret, and a ciphertext from which only the key's owner can recover it.
    ///
    /// This function is not generic, so that ML-KEM is compiled once in this crate and not in each
    /// crate that starts a session.
    pub(crate) fn encapsulate(&self, rng: &mut dyn CryptoRng) -> (KemCiphertext, KemSecret) {
        #[expect(
            clippy::expect_used,
            reason = "`from_bytes` has made the only check that can fail"
        )]
        let key =
            EncapsulationKey1024::new((&*self.0).into()).expect("the coefficients are reduced");
        let (ciphertext, secret) = key.encapsulate_with_rng(rng);
        (KemCiphertext(Box::new(ciphertext)), KemSecret::new(secret))
    }
}

debug_only!(KemPreKeyPublic {});

/// An encapsulated secret.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct KemCiphertext(Box<ml_kem_1024::Ciphertext>);

impl KemCiphertext {
    /// Returns `None` if the length is wrong. Any bytes of the right length are a well-formed
    /// ciphertext.
    pub(crate) fn from_bytes(bytes: &[u8]) -> Option<Self> {
        bytes.try_into().ok().map(Box::new).map(Self)
    }

    pub(crate) fn as_bytes(&self) -> &[u8] {
        &self.0
    }
}

debug_only!(KemCiphertext {});

/// SS: the shared secret that a KEM ciphertext encapsulates.
pub(crate) struct KemSecret(Zeroizing<[u8; 32]>);

impl KemSecret {
    fn new(mut secret: ml_kem::SharedKey) -> Self {
        let copy = Zeroizing::new(secret.0);
        secret.zeroize();
        Self(copy)
    }

    pub(crate) fn as_bytes(&self) -> &[u8; 32] {
        &self.0
    }
}

/// An ML-KEM-1024 key pair that a device publishes as a prekey (PQXDH, section 2.5). The secret is
/// erased when dropped.
pub struct KemPreKeyPair {
    id: KemPreKeyId,
    kind: KemPreKeyKind,
    secret: DecapsulationKey1024,
    public: KemPreKeyPublic,
}

impl KemPreKeyPair {
    /// Makes a key pair from 64 random bytes.
    pub fn generate<R: CryptoRng + ?Sized>(
        id: KemPreKeyId,
        kind: KemPreKeyKind,
        rng: &mut R,
    ) -> Self {
        let mut seed = Zeroizing::new([0; 64]);
        rng.fill_bytes(&mut *seed);
        Self::from_seed(id, kind, &seed)
    }

    /// Derives the key pair from its seed `d ‖ z` (FIPS 203, algorithm 16).
    pub fn from_seed(id: KemPreKeyId, kind: KemPreKeyKind, seed: &[u8; 64]) -> Self {
        let secret = DecapsulationKey1024::from_seed((*seed).into());
        let public = KemPreKeyPublic(Box::new(secret.encapsulation_key().to_bytes().0));
        Self { id, kind, secret, public }
    }

    /// The seed, to be stored.
    pub fn to_seed(&self) -> Zeroizing<[u8; 64]> {
        Zeroizing::new(self.secret.to_bytes().0)
    }

    /// The id by which a first message refers to this key.
    pub fn id(&self) -> KemPreKeyId {
        self.id
    }

    /// Whether the secret must be deleted after one handshake.
    pub fn kind(&self) -> KemPreKeyKind {
        self.kind
    }

    /// The encapsulation key, which goes into a bundle.
    pub fn public(&self) -> &KemPreKeyPublic {
        &self.public
    }

    /// Recovers the shared secret from `ciphertext`. An invalid ciphertext is no error here: it
    /// yields a pseudorandom secret (implicit rejection), with which the initial message then fails
    /// to decrypt.
    pub(crate) fn decapsulate(&self, ciphertext: &KemCiphertext) -> KemSecret {
        KemSecret::new(self.secret.decapsulate(&ciphertext.0))
    }
}

// `DecapsulationKey1024` erases itself.
impl ZeroizeOnDrop for KemPreKeyPair {}

/// The ML-KEM-1024 key pair that the responder of a session uses for one sending chain.
///
/// It is kept as its seed `d ‖ z`, because a ratchet is loaded far more often than it turns.
pub(crate) struct KemRatchetKey(pub(crate) Zeroizing<[u8; 64]>);

impl KemRatchetKey {
    pub(crate) fn generate(rng: &mut dyn CryptoRng) -> Self {
        let mut seed = Zeroizing::new([0; 64]);
        rng.fill_bytes(&mut *seed);
        Self(seed)
    }

    /// Computes the encapsulation key.
    pub(crate) fn public(&self) -> [u8; KEY_BYTES] {
        self.expand().encapsulation_key().to_bytes().0
    }

    /// Like [`KemPreKeyPair::decapsulate`].
    pub(crate) fn decapsulate(&self, ciphertext: &KemCiphertext) -> KemSecret {
        KemSecret::new(self.expand().decapsulate(&ciphertext.0))
    }

    fn expand(&self) -> DecapsulationKey1024 {
        DecapsulationKey1024::from_seed((*self.0).into())
    }
}

#[cfg(test)]
mod tests {
    use std::vec::Vec;

    use libcrux_ml_kem::mlkem1024 as libcrux;
    use proptest::prelude::*;

    use super::*;
    use crate::conformance::FixedRng;

    fn pair() -> KemPreKeyPair {
        KemPreKeyPair::from_seed(KemPreKeyId(1), KemPreKeyKind::OneTime, &[7; 64])
    }

    fn pairs(seed: [u8; 64]) -> (KemPreKeyPair, libcrux::MlKem1024KeyPair) {
        let ours = KemPreKeyPair::from_seed(KemPreKeyId(1), KemPreKeyKind::OneTime, &seed);
        (ours, libcrux::generate_key_pair(seed))
    }

    /// Coefficients have 12 bits, and are packed with the lowest bit first.
    fn with_coefficient(mut key: [u8; KEY_BYTES], place: usize, value: u16) -> [u8; KEY_BYTES] {
        let at = place * 12 / 8;
        let shift = place * 12 % 8;
        let others = u16::from_le_bytes([key[at], key[at + 1]]) & !(0xfff << shift);
        key[at..at + 2].copy_from_slice(&(others | value << shift).to_le_bytes());
        key
    }

    #[test]
    fn a_key_of_another_length_or_with_a_coefficient_over_the_modulus_is_refused() {
        let good = pair().public().to_bytes();
        assert_eq!(KemPreKeyPublic::from_bytes(&good).as_ref(), Ok(pair().public()));
        for bytes in [0, 32, KEY_BYTES - 1, KEY_BYTES + 1] {
            let key: Vec<u8> = good.iter().copied().cycle().take(bytes).collect();
            let refused = Err(KeyError::Length { bytes, expected: KEY_BYTES });
            assert_eq!(KemPreKeyPublic::from_bytes(&key), refused);
        }
        for coefficient in 0..1024 {
            let key = with_coefficient(good, coefficient, MODULUS);
            let refused = KemPreKeyPublic::from_bytes(&key);
            assert_eq!(refused, Err(KeyError::NotCanonical), "{coefficient}");
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(32))]

        #[test]
        fn prop_libcrux_derives_the_same_keys_and_secrets(seed: [u8; 64], random: [u8; 32], other: [u8; 32]) {
            let (ours, theirs) = pairs(seed);
            prop_assert_eq!(&ours.public().to_bytes(), theirs.pk());

            let (ciphertext, secret) = ours.public().encapsulate(&mut FixedRng::new(random));
            let (same, same_secret) = libcrux::encapsulate(theirs.public_key(), random);
            prop_assert_eq!(ciphertext.as_bytes(), same.as_slice());
            prop_assert_eq!(secret.as_bytes(), &same_secret);
            let received = ciphertext.as_bytes().try_into().unwrap();
            prop_assert_eq!(&libcrux::decapsulate(theirs.private_key(), &received), secret.as_bytes());

            let (ciphertext, secret) = libcrux::encapsulate(&ours.public().to_bytes().into(), other);
            let received = ours.decapsulate(&KemCiphertext::from_bytes(ciphertext.as_slice()).unwrap());
            prop_assert_eq!(received.as_bytes(), &secret);
        }

        /// FIPS 203 calls this implicit rejection.
        #[test]
        fn prop_libcrux_derives_the_same_other_secret_from_an_invalid_ciphertext(
            seed: [u8; 64],
            random: [u8; 32],
            bit in 0..8 * KEY_BYTES,
        ) {
            let (ours, theirs) = pairs(seed);
            let (valid, secret) = libcrux::encapsulate(theirs.public_key(), random);
            let mut changed = *valid.as_slice();
            changed[bit / 8] ^= 1 << (bit % 8);
            for invalid in [changed, core::array::from_fn(|at| random[at % 32]), [0xff; KEY_BYTES]] {
                let rejected = ours.decapsulate(&KemCiphertext::from_bytes(&invalid).unwrap());
                prop_assert_ne!(rejected.as_bytes(), &secret);
                let same = libcrux::decapsulate(theirs.private_key(), &invalid.into());
                prop_assert_eq!(rejected.as_bytes(), &same);
            }
        }

        #[test]
        fn prop_libcrux_refuses_the_same_public_keys(
            coefficient in 0..1024usize,
            valid in 0..MODULUS,
            invalid in MODULUS..1 << 12,
            random: [u8; 32],
        ) {
            let good = pair().public().to_bytes();
            for value in [valid, MODULUS - 1, MODULUS, invalid] {
                let key = with_coefficient(good, coefficient, value);
                let ours = KemPreKeyPublic::from_bytes(&key);
                prop_assert_eq!(ours.is_ok(), libcrux::validate_public_key(&key.into()));
                if let Ok(ours) = ours {
                    let (ciphertext, _) = ours.encapsulate(&mut FixedRng::new(random));
                    let (same, _) = libcrux::encapsulate(&key.into(), random);
                    prop_assert_eq!(ciphertext.as_bytes(), same.as_slice());
                }
            }
        }
    }
}
