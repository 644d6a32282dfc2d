//! The plain profile: X3DH as specified by Signal.
//!
//! ```text
//! SK = HKDF(hash, salt = zeros of hash size, F ‖ DH1 ‖ DH2 ‖ DH3 [‖ DH4], info, 32)
//! AD = Encode(IK_A) ‖ Encode(IK_B) ‖ appendix
//! ```
//!
//! `Encode` is the key, with or without the prefix `0x05`. The signature covers only `Encode(SPK)`,
//! and one-time prekeys are not signed. OMEMO 2 uses SHA-256, keys without a prefix, the info
//! `OMEMO X3DH` and Ed25519 identities.
//!
//! Use this profile only for peers that do not support the native one. It has no expiry and no
//! signed one-time prekeys, and does not bind the secret to names. Curve25519 identities need the
//! feature `interop`.

use alloc::vec::Vec;

use hkdf::hmac::Hmac;
use rand_core::CryptoRng;
use sha2::{Sha256, Sha512};
use zeroize::{ZeroizeOnDrop, Zeroizing};

use crate::{
    keys::{
        EphemeralKey, EphemeralPublic, IdentityKeyPair, IdentityPublic, NonContributory,
        OneTimePreKeyPair, OneTimePreKeyPublic, Signature, SignatureInvalid, SignedPreKeyPair,
        SignedPreKeyPublic,
    },
    schedule::Ikm,
};

/// The hash of the key derivation.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum HashFunction {
    /// SHA-256, which OMEMO 2 uses.
    Sha256,
    /// SHA-512, the other hash that X3DH gives as an example (section 2.1).
    Sha512,
}

/// Encoding of public keys in signatures and associated data.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum KeyEncoding {
    /// The 32 bytes of the key.
    Raw,
    /// The byte `0x05`, then the key.
    Djb05,
}

impl KeyEncoding {
    fn write(self, key: &[u8; 32], out: &mut Vec<u8>) {
        match self {
            Self::Raw => {}
            Self::Djb05 => out.push(0x05),
        }
        out.extend_from_slice(key);
    }
}

/// Parameters that both sides must share.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Profile<'a> {
    /// The hash of HKDF; the parameter `hash` of X3DH, section 2.1.
    pub hash: HashFunction,
    /// The function `Encode` of X3DH, section 2.1.
    pub encoding: KeyEncoding,
    /// The name of the application.
    pub info: &'a [u8],
}

/// An unverified bundle.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Bundle {
    /// IK_B.
    pub identity: IdentityPublic,
    /// SPK_B.
    pub signed_prekey: SignedPreKeyPublic,
    /// Signature by IK_B over the encoded SPK_B.
    pub signature: Signature,
    /// OPK_B, if there is one.
    pub one_time_prekey: Option<OneTimePreKeyPublic>,
}

/// The keys that the responder needs to compute the same secret.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Header {
    /// IK_A.
    pub identity: IdentityPublic,
    /// EK_A.
    pub ephemeral: EphemeralPublic,
    /// SPK_B.
    pub signed_prekey: SignedPreKeyPublic,
    /// OPK_B, if one was used.
    pub one_time_prekey: Option<OneTimePreKeyPublic>,
}

/// The result of a handshake.
pub struct Agreed {
    sk: Zeroizing<[u8; 32]>,
    ad: Vec<u8>,
}

impl Agreed {
    /// SK, the shared secret.
    pub fn sk(&self) -> &[u8; 32] {
        &self.sk
    }

    /// AD, the associated data for the messages of the session.
    pub fn ad(&self) -> &[u8] {
        &self.ad
    }
}

impl ZeroizeOnDrop for Agreed {}

/// Why a handshake of the plain profile gives no shared secret.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// IK_B has not signed the encoded SPK_B.
    #[error(transparent)]
    Signature(#[from] SignatureInvalid),
    /// The responder's prekey pairs are not those that the [`Header`] names.
    #[error("the prekey pairs do not match the header")]
    WrongPreKeys,
    /// A key has low order.
    #[error(transparent)]
    NonContributory(#[from] NonContributory),
}

impl Profile<'_> {
    /// Signs a prekey for a bundle. This profile does not use the ids of prekeys.
    pub fn sign<R: CryptoRng + ?Sized>(
        &self,
        identity: &IdentityKeyPair,
        spk: &SignedPreKeyPublic,
        rng: &mut R,
    ) -> Signature {
        identity.sign(&self.encoded(spk), rng)
    }

    /// Runs Alice's side of the handshake (X3DH, section 3.3). Returns the shared secret, and the
    /// header to send to Bob. `appendix` is appended to the associated data.
    ///
    /// # Errors
    ///
    /// [`Error::Signature`] if the signature on the signed prekey is invalid, and
    /// [`Error::NonContributory`] if a key has low order.
    pub fn initiate<R: CryptoRng + ?Sized>(
        &self,
        ik_a: &IdentityKeyPair,
        bundle: &Bundle,
        appendix: &[u8],
        rng: &mut R,
    ) -> Result<(Agreed, Header), Error> {
        let Bundle { identity: ik_b, signed_prekey: spk_b, signature, one_time_prekey: opk_b } =
            bundle;
        ik_b.verify(&self.encoded(spk_b), signature)?;

        let ek_a = EphemeralKey::generate(rng);
        let ikm = Ikm::of_initiator(ik_a, &ek_a, ik_b, spk_b, opk_b.as_ref())?;
        let agreed = self.agreed(ikm, [ik_a.public(), ik_b], appendix);

        let header = Header {
            identity: *ik_a.public(),
            ephemeral: *ek_a.public(),
            signed_prekey: *spk_b,
            one_time_prekey: *opk_b,
        };
        Ok((agreed, header))
    }

    /// Runs Bob's side of the handshake (X3DH, section 3.4), with the prekey pairs that `header`
    /// names.
    ///
    /// The header is not authenticated, so anybody could have sent it. Delete the one-time prekey
    /// only after a message of the session has been decrypted.
    ///
    /// # Errors
    ///
    /// [`Error::WrongPreKeys`] if the header names other prekeys, and [`Error::NonContributory`] if
    /// a key has low order.
    pub fn respond(
        &self,
        ik_b: &IdentityKeyPair,
        spk_b: &SignedPreKeyPair,
        opk_b: Option<&OneTimePreKeyPair>,
        header: &Header,
        appendix: &[u8],
    ) -> Result<Agreed, Error> {
        if header.signed_prekey != *spk_b.public() {
            return Err(Error::WrongPreKeys);
        }
        if header.one_time_prekey.as_ref() != opk_b.map(OneTimePreKeyPair::public) {
            return Err(Error::WrongPreKeys);
        }

        let ikm = Ikm::of_responder(ik_b, spk_b, opk_b, &header.identity, &header.ephemeral)?;
        Ok(self.agreed(ikm, [&header.identity, ik_b.public()], appendix))
    }

    /// Returns `Encode(SPK)`, the message that the identity key signs.
    fn encoded(&self, spk: &SignedPreKeyPublic) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(33);
        self.encoding.write(spk.as_bytes(), &mut bytes);
        bytes
    }

    /// Derives AD and SK. `identities` is IK_A and then IK_B, on both sides.
    fn agreed(&self, ikm: Ikm, identities: [&IdentityPublic; 2], appendix: &[u8]) -> Agreed {
        // AD = Encode(IK_A) ‖ Encode(IK_B) ‖ appendix
        let mut ad = Vec::with_capacity(66 + appendix.len());
        for identity in identities {
            self.encoding.write(identity.as_bytes(), &mut ad);
        }
        ad.extend_from_slice(appendix);

        // SK = KDF(DH1 ‖ DH2 ‖ DH3 [‖ DH4])
        let sk = match self.hash {
            HashFunction::Sha256 => ikm.derive::<Hmac<Sha256>>(&[self.info]),
            HashFunction::Sha512 => ikm.derive::<Hmac<Sha512>>(&[self.info]),
        };
        Agreed { sk, ad }
    }
}
