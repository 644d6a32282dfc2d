//! The key schedule.
//!
//! ```text
//! CTX = lp("Oncekey v1") ‖ u16 suite ‖ lp(userA) ‖ u32 devA ‖ lp(userB) ‖ u32 devB
//!     ‖ lp(IK_A) ‖ lp(IK_B) ‖ lp(EK_A) ‖ u32 spk_id ‖ lp(SPK_B)
//!     ‖ (0x01 ‖ u32 opk_id ‖ lp(OPK_B)  |  0x00)
//!     ‖ (0x01 ‖ u32 kem_id ‖ lp(PQPK_B) ‖ lp(kem_ct)  |  0x00) ‖ lp(app_ad)
//! th  = SHA-256(CTX)
//! SK  = HKDF-SHA256(salt = 0³², ikm = F ‖ DH1 ‖ DH2 ‖ DH3 [‖ DH4] [‖ SS],
//!                   info = "Oncekey v1 SK" ‖ th, 32)
//! K_init ‖ RK ‖ CK0 = HKDF-Expand(PRK = SK, "Oncekey v1 keys" ‖ th, 96)
//! dedup = SHA-256("Oncekey v1 dedup" ‖ IK_A ‖ EK_A ‖ SPK_B ‖ [OPK_B])
//! ct    = ChaCha20-Poly1305(K_init, nonce = 0¹², aad = th, payload)
//! ```
//!
//! DH1 = (IK_A, SPK_B), DH2 = (EK_A, IK_B), DH3 = (EK_A, SPK_B), DH4 = (EK_A, OPK_B). F is 32 bytes
//! of 0xFF. The parts with a KEM prekey (PQPK_B, kem_ct and its secret SS) exist only in suite
//! 0x0002. K_init encrypts only one message, so the nonce is constant.

use alloc::vec::Vec;
use core::fmt;

use chacha20poly1305::{
    AeadInOut, ChaCha20Poly1305, KeyInit,
    aead::{Aead, Payload},
};
use hkdf::{GenericHkdf, Hkdf, HmacImpl, hmac::Hmac};
use oncekey_types::{OneTimePreKeyId, SignedPreKeyId, limits};
use sha2::{Digest, Sha256};
use zeroize::{Zeroize, ZeroizeOnDrop, Zeroizing};

use crate::{
    address::Address,
    encode::Writer,
    keys::{
        EphemeralKey, EphemeralPublic, IdentityKeyPair, IdentityPublic, KemCiphertext, KemPreKeyId,
        KemPreKeyPublic, KemSecret, NonContributory, OneTimePreKeyPair, OneTimePreKeyPublic,
        SharedSecret, SignedPreKeyPair, SignedPreKeyPublic,
    },
    suite::Suite,
};

const LABEL_CTX: &[u8] = b"Oncekey v1";
const LABEL_SK: &[u8] = b"Oncekey v1 SK";
const LABEL_KEYS: &[u8] = b"Oncekey v1 keys";
const LABEL_DEDUP: &[u8] = b"Oncekey v1 dedup";

/// F: separates the key derivation from XEdDSA, which uses the same keys.
const F: [u8; 32] = [0xff; 32];
/// F, four DHs and SS.
const IKM_BYTES: usize = 192;
const NONCE: [u8; 12] = [0; 12];
/// Length of the authentication tag of a ciphertext.
pub(crate) const TAG_BYTES: usize = 16;

/// CTX: all data that both sides must agree on.
#[derive(Clone, Copy)]
pub(crate) struct Context<'a> {
    pub(crate) initiator: &'a Address,
    pub(crate) responder: &'a Address,
    pub(crate) ik_a: &'a IdentityPublic,
    pub(crate) ik_b: &'a IdentityPublic,
    pub(crate) ek_a: &'a EphemeralPublic,
    pub(crate) spk_b: (SignedPreKeyId, &'a SignedPreKeyPublic),
    pub(crate) opk_b: Option<(OneTimePreKeyId, &'a OneTimePreKeyPublic)>,
    /// PQPK_B and what was encapsulated for it.
    pub(crate) kem_b: Option<(KemPreKeyId, &'a KemPreKeyPublic, &'a KemCiphertext)>,
    pub(crate) app_ad: AppAd<'a>,
}

/// Associated data of the application. It is not sent; both sides must use the same.
#[derive(Clone, Copy, PartialEq, Eq, Default)]
pub struct AppAd<'a>(&'a [u8]);

/// The application's data is over [`APP_AD_MAX_BYTES`](limits::APP_AD_MAX_BYTES).
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("the associated data has {bytes} bytes, over the limit of {limit}",
    limit = limits::APP_AD_MAX_BYTES)]
pub struct AppAdTooLong {
    /// The length of the data that was refused.
    pub bytes: usize,
}

impl<'a> AppAd<'a> {
    /// Takes `data`, unless it is over 65,535 bytes, which `lp` cannot encode.
    pub fn new(data: &'a [u8]) -> Result<Self, AppAdTooLong> {
        if data.len() > limits::APP_AD_MAX_BYTES {
            return Err(AppAdTooLong { bytes: data.len() });
        }
        Ok(Self(data))
    }
}

impl fmt::Debug for AppAd<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("AppAd(..)")
    }
}

impl Context<'_> {
    pub(crate) fn to_bytes(self) -> Vec<u8> {
        let suite = if self.kem_b.is_some() { Suite::Pqxdh } else { Suite::X3dh };
        let writer = Writer::with_capacity(512)
            .lp(LABEL_CTX)
            .u16(suite.number())
            .lp(self.initiator.user())
            .u32(self.initiator.device().0)
            .lp(self.responder.user())
            .u32(self.responder.device().0)
            .lp(self.ik_a.as_bytes())
            .lp(self.ik_b.as_bytes())
            .lp(self.ek_a.as_bytes())
            .u32(self.spk_b.0.0)
            .lp(self.spk_b.1.as_bytes());
        let writer = match self.opk_b {
            Some((id, key)) => writer.u8(1).u32(id.0).lp(key.as_bytes()),
            None => writer.u8(0),
        };
        let writer = match self.kem_b {
            Some((id, key, ct)) => writer.u8(1).u32(id.0).lp(&key.to_bytes()).lp(ct.as_bytes()),
            None => writer.u8(0),
        };
        writer.lp(self.app_ad.0).finish()
    }

    pub(crate) fn transcript(self) -> TranscriptHash {
        TranscriptHash(Sha256::digest(self.to_bytes()).into())
    }
}

/// `th`: the hash of all data that both sides agreed on. Not secret.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct TranscriptHash([u8; 32]);

impl TranscriptHash {
    /// The SHA-256 of CTX.
    pub fn as_bytes(&self) -> &[u8; 32] {
        &self.0
    }
}

/// A hash of the public keys of a handshake, to detect replays. Not secret.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct DedupKey([u8; 32]);

impl DedupKey {
    pub(crate) fn new(
        ik_a: &IdentityPublic,
        ek_a: &EphemeralPublic,
        spk_b: &SignedPreKeyPublic,
        opk_b: Option<&OneTimePreKeyPublic>,
    ) -> Self {
        let hash = Sha256::new()
            .chain_update(LABEL_DEDUP)
            .chain_update(ik_a.as_bytes())
            .chain_update(ek_a.as_bytes())
            .chain_update(spk_b.as_bytes());
        let hash = match opk_b {
            Some(opk_b) => hash.chain_update(opk_b.as_bytes()),
            None => hash,
        };
        Self(hash.finalize().into())
    }

    /// The bytes to store.
    pub fn as_bytes(&self) -> &[u8; 32] {
        &self.0
    }

    /// Restores a key from the output of [`as_bytes`](Self::as_bytes).
    pub fn from_bytes(bytes: [u8; 32]) -> Self {
        Self(bytes)
    }
}

/// The input keying material. The buffer has a fixed size, because growing would leave copies in
/// memory.
pub(crate) struct Ikm {
    buffer: Zeroizing<[u8; IKM_BYTES]>,
    len: usize,
}

impl Ikm {
    /// Alice's side.
    pub(crate) fn of_initiator(
        ik_a: &IdentityKeyPair,
        ek_a: &EphemeralKey,
        ik_b: &IdentityPublic,
        spk_b: &SignedPreKeyPublic,
        opk_b: Option<&OneTimePreKeyPublic>,
    ) -> Result<Self, NonContributory> {
        let dh = [
            ik_a.diffie_hellman(spk_b.dh())?,
            ek_a.diffie_hellman(ik_b.dh())?,
            ek_a.diffie_hellman(spk_b.dh())?,
        ];
        let dh4 = opk_b.map(|opk_b| ek_a.diffie_hellman(opk_b.dh())).transpose()?;
        Ok(Self::new(dh, dh4))
    }

    /// Bob's side.
    pub(crate) fn of_responder(
        ik_b: &IdentityKeyPair,
        spk_b: &SignedPreKeyPair,
        opk_b: Option<&OneTimePreKeyPair>,
        ik_a: &IdentityPublic,
        ek_a: &EphemeralPublic,
    ) -> Result<Self, NonContributory> {
        let dh = [
            spk_b.diffie_hellman(ik_a.dh())?,
            ik_b.diffie_hellman(ek_a.dh())?,
            spk_b.diffie_hellman(ek_a.dh())?,
        ];
        let dh4 = opk_b.map(|opk_b| opk_b.diffie_hellman(ek_a.dh())).transpose()?;
        Ok(Self::new(dh, dh4))
    }

    #[expect(clippy::needless_pass_by_value, reason = "dropping the inputs erases them")]
    fn new(dh: [SharedSecret; 3], dh4: Option<SharedSecret>) -> Self {
        let mut ikm = Self { buffer: Zeroizing::new([0; IKM_BYTES]), len: 0 };
        ikm.push(&F);
        for secret in dh.iter().chain(&dh4) {
            ikm.push(secret.as_bytes());
        }
        ikm
    }

    /// Appends SS.
    pub(crate) fn with_kem(mut self, secret: Option<&KemSecret>) -> Self {
        if let Some(secret) = secret {
            self.push(secret.as_bytes());
        }
        self
    }

    fn push(&mut self, bytes: &[u8; 32]) {
        let end = self.len + bytes.len();
        self.buffer[self.len..end].copy_from_slice(bytes);
        self.len = end;
    }

    /// HKDF with a salt of zeros. Drops the input, which erases it.
    pub(crate) fn derive<H: HmacImpl>(self, info: &[&[u8]]) -> Zeroizing<[u8; 32]> {
        let (mut prk, hkdf) = GenericHkdf::<H>::extract(None, &self.buffer[..self.len]);
        prk.as_mut_slice().zeroize();
        let mut key = Zeroizing::new([0; 32]);
        expand(&hkdf, info, &mut *key);
        key
    }
}

/// SK, the shared secret.
pub(crate) struct SharedKey(Zeroizing<[u8; 32]>);

impl SharedKey {
    pub(crate) fn derive(ikm: Ikm, th: &TranscriptHash) -> Self {
        Self(ikm.derive::<Hmac<Sha256>>(&[LABEL_SK, &th.0]))
    }

    /// Derives K_init, RK and CK0.
    pub(crate) fn expand(self, th: TranscriptHash) -> (InitialKey, SessionKeys) {
        let mut okm = Zeroizing::new([0; 96]);
        // There is no HKDF-Extract: SK is the PRK.
        #[expect(clippy::expect_used, reason = "SK is as long as a SHA-256 hash")]
        let hkdf = Hkdf::<Sha256>::from_prk(&*self.0).expect("a PRK of 32 bytes");
        expand(&hkdf, &[LABEL_KEYS, &th.0], &mut *okm);
        let part = |n: usize| {
            let mut key = Zeroizing::new([0; 32]);
            key.copy_from_slice(&okm[32 * n..32 * (n + 1)]);
            key
        };
        let session =
            SessionKeys { root: RootKey(part(1)), chain: ChainKey(part(2)), transcript: th };
        (InitialKey { key: part(0), th }, session)
    }

    #[cfg(any(test, feature = "conformance"))]
    pub(crate) fn as_bytes(&self) -> &[u8; 32] {
        &self.0
    }
}

/// K_init: encrypts the payload of one initial message.
pub(crate) struct InitialKey {
    key: Zeroizing<[u8; 32]>,
    th: TranscriptHash,
}

/// The ciphertext is not authentic.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct AeadFailed;

impl InitialKey {
    /// Encrypts `payload`. Consumes the key, because the nonce is constant.
    pub(crate) fn seal(self, payload: &[u8]) -> Result<Vec<u8>, AeadFailed> {
        let cipher = ChaCha20Poly1305::new((&*self.key).into());
        let payload = Payload { msg: payload, aad: &self.th.0 };
        cipher.encrypt(&NONCE.into(), payload).map_err(|_| AeadFailed)
    }

    pub(crate) fn open(self, ct: &[u8]) -> Result<Zeroizing<Vec<u8>>, AeadFailed> {
        let cipher = ChaCha20Poly1305::new((&*self.key).into());
        let mut buffer = Zeroizing::new(ct.to_vec());
        cipher.decrypt_in_place(&NONCE.into(), &self.th.0, &mut *buffer).map_err(|_| AeadFailed)?;
        Ok(buffer)
    }

    #[cfg(any(test, feature = "conformance"))]
    pub(crate) fn as_bytes(&self) -> &[u8; 32] {
        &self.key
    }
}

/// The keys of a session, from which a ratchet starts.
///
/// The initiator starts a Double Ratchet with `(RK1, CKs) = HKDF(salt = RK, DH(T_A, SPK_B), info,
/// 64)`. Our [`ratchet`](crate::ratchet) does not use CK0. A ratchet that cannot have the secret of
/// SPK_B takes CK0 as the secret of the responder's first ratchet key instead.
pub struct SessionKeys {
    root: RootKey,
    chain: ChainKey,
    transcript: TranscriptHash,
}

impl SessionKeys {
    /// RK, the ratchet's root key.
    pub fn root(&self) -> &RootKey {
        &self.root
    }

    /// CK0, a second secret that is independent of RK.
    pub fn chain(&self) -> &ChainKey {
        &self.chain
    }

    /// `th`, which identifies the session on both sides.
    pub fn transcript(&self) -> &TranscriptHash {
        &self.transcript
    }

    /// Restores the keys of a stored session from RK, CK0 and `th`.
    pub fn from_parts(
        root: Zeroizing<[u8; 32]>,
        chain: Zeroizing<[u8; 32]>,
        transcript: [u8; 32],
    ) -> Self {
        let transcript = TranscriptHash(transcript);
        Self { root: RootKey(root), chain: ChainKey(chain), transcript }
    }
}

// The inner types erase themselves.
impl ZeroizeOnDrop for SessionKeys {}

macro_rules! session_key {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        pub struct $name(Zeroizing<[u8; 32]>);

        impl $name {
            /// The key. The caller must erase its copies.
            pub fn as_bytes(&self) -> &[u8; 32] {
                &self.0
            }
        }

        impl ZeroizeOnDrop for $name {}
    };
}

session_key! {
    /// RK: the root key of a Double Ratchet.
    RootKey
}
session_key! {
    /// CK0: a chain key.
    ChainKey
}

/// HKDF-SHA-256 of a Diffie-Hellman result. Without a salt, it takes one of zeros.
pub(crate) fn derive<const N: usize>(
    salt: Option<&[u8]>,
    secret: &SharedSecret,
    label: &[u8],
) -> Zeroizing<[u8; N]> {
    let (mut prk, hkdf) = Hkdf::<Sha256>::extract(salt, secret.as_bytes());
    prk.as_mut_slice().zeroize();
    let mut okm = Zeroizing::new([0; N]);
    expand(&hkdf, &[label], &mut *okm);
    okm
}

/// Starts an HMAC-SHA-256.
#[expect(clippy::expect_used, reason = "HMAC takes keys of every length")]
pub(crate) fn hmac(key: &[u8; 32]) -> Hmac<Sha256> {
    KeyInit::new_from_slice(key).expect("a key of 32 bytes")
}

#[expect(clippy::expect_used, reason = "all outputs are far below 255 hashes long")]
fn expand<H: HmacImpl>(hkdf: &GenericHkdf<H>, info: &[&[u8]], okm: &mut [u8]) {
    hkdf.expand_multi_info(info, okm).expect("an output of at most 255 hashes");
}
