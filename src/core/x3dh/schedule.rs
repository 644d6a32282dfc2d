//! The key schedule: how both sides get from the keys of a handshake to the keys of a session.
//!
//! It follows section 3.3 of X3DH and of PQXDH, and also binds every key to the transcript hash
//! `th`. A is the initiator (Alice), B is the responder (Bob), and `lp(x)` is `x` with a 16-bit
//! length prefix.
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
//! | input | value | provides |
//! |---|---|---|
//! | F | 32 bytes of 0xFF | domain separation from XEdDSA |
//! | DH1 | DH(IK_A, SPK_B) | authentication of Alice |
//! | DH2 | DH(EK_A, IK_B) | authentication of Bob |
//! | DH3 | DH(EK_A, SPK_B) | forward secrecy, once Bob deletes the signed prekey |
//! | DH4 | DH(EK_A, OPK_B) | forward secrecy, once Bob deletes the one-time prekey |
//! | SS | the secret that `kem_ct` encapsulates for PQPK_B | post-quantum secrecy |
//!
//! The KEM prekey PQPK_B, `kem_ct` and SS exist only in PQXDH. K_init encrypts only one message, so
//! its nonce can be constant.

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

/// F separates the key derivation from XEdDSA, which uses the same keys (X3DH, section 2.2).
const F: [u8; 32] = [0xff; 32];
/// The longest input keying material: F, DH1 to DH4, and SS, with 32 bytes each.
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
    /// Bob's KEM prekey PQPK_B with its id, and the ciphertext that Alice has encapsulated for it.
    pub(crate) kem_b: Option<(KemPreKeyId, &'a KemPreKeyPublic, &'a KemCiphertext)>,
    pub(crate) app_ad: AppAd<'a>,
}

/// Associated data that the application binds to a handshake. It is not sent, and the handshake
/// succeeds only if both sides pass the same bytes.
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
    /// Wraps the application's associated data.
    ///
    /// # Errors
    ///
    /// [`AppAdTooLong`] if `data` exceeds 65,535 bytes, the most that its length prefix can encode.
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
    /// Encodes CTX as in the module's formula.
    pub(crate) fn to_bytes(self) -> Vec<u8> {
        let suite = if self.kem_b.is_some() { Suite::Pqxdh } else { Suite::X3dh };
        let (spk_id, spk_b) = self.spk_b;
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
            .u32(spk_id.0)
            .lp(spk_b.as_bytes());

        // A presence byte before each optional prekey keeps the encoding unambiguous.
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
        let mut hash = Sha256::new()
            .chain_update(LABEL_DEDUP)
            .chain_update(ik_a.as_bytes())
            .chain_update(ek_a.as_bytes())
            .chain_update(spk_b.as_bytes());
        if let Some(opk_b) = opk_b {
            hash = hash.chain_update(opk_b.as_bytes());
        }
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

/// The input keying material: `F ‖ DH1 ‖ DH2 ‖ DH3 [‖ DH4] [‖ SS]`. The buffer has a fixed size,
/// because a reallocation would leave copies of the secrets in freed memory.
pub(crate) struct Ikm {
    buffer: Zeroizing<[u8; IKM_BYTES]>,
    len: usize,
}

impl Ikm {
    /// Computes DH1 to DH4 from Alice's secret keys and Bob's public keys (X3DH, section 3.3).
    pub(crate) fn of_initiator(
        ik_a: &IdentityKeyPair,
        ek_a: &EphemeralKey,
        ik_b: &IdentityPublic,
        spk_b: &SignedPreKeyPublic,
        opk_b: Option<&OneTimePreKeyPublic>,
    ) -> Result<Self, NonContributory> {
        let dh1 = ik_a.diffie_hellman(spk_b.dh())?;
        let dh2 = ek_a.diffie_hellman(ik_b.dh())?;
        let dh3 = ek_a.diffie_hellman(spk_b.dh())?;
        let dh4 = opk_b.map(|opk_b| ek_a.diffie_hellman(opk_b.dh())).transpose()?;
        Ok(Self::new([&dh1, &dh2, &dh3], dh4.as_ref()))
    }

    /// Computes the same values from Bob's secret keys and Alice's public keys (X3DH, section 3.4).
    pub(crate) fn of_responder(
        ik_b: &IdentityKeyPair,
        spk_b: &SignedPreKeyPair,
        opk_b: Option<&OneTimePreKeyPair>,
        ik_a: &IdentityPublic,
        ek_a: &EphemeralPublic,
    ) -> Result<Self, NonContributory> {
        let dh1 = spk_b.diffie_hellman(ik_a.dh())?;
        let dh2 = ik_b.diffie_hellman(ek_a.dh())?;
        let dh3 = spk_b.diffie_hellman(ek_a.dh())?;
        let dh4 = opk_b.map(|opk_b| opk_b.diffie_hellman(ek_a.dh())).transpose()?;
        Ok(Self::new([&dh1, &dh2, &dh3], dh4.as_ref()))
    }

    fn new(dh: [&SharedSecret; 3], dh4: Option<&SharedSecret>) -> Self {
        let mut ikm = Self { buffer: Zeroizing::new([0; IKM_BYTES]), len: 0 };
        ikm.push(&F);
        for secret in dh.into_iter().chain(dh4) {
            ikm.push(secret.as_bytes());
        }
        ikm
    }

    /// Appends the KEM's shared secret SS, if the handshake is PQXDH.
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

    /// Derives a key with HKDF and a salt of zeros (`KDF` in X3DH, section 2.2). This consumes the
    /// keying material, and so erases it.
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
        // SK is already the output of a KDF, so it serves as the PRK without another HKDF-Extract.
        #[expect(clippy::expect_used, reason = "SK is as long as a SHA-256 hash")]
        let hkdf = Hkdf::<Sha256>::from_prk(&*self.0).expect("a PRK of 32 bytes");
        expand(&hkdf, &[LABEL_KEYS, &th.0], &mut *okm);

        // okm = K_init ‖ RK ‖ CK0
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
    /// Encrypts `payload`. This consumes the key: the nonce is constant, so a second encryption
    /// would reuse it.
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
/// RK is the first root key of a Double Ratchet, and the signed prekey SPK_B is the responder's
/// first ratchet key. So the initiator generates a ratchet key T_A, and derives its first sending
/// chain as `RK ‖ CKs = HKDF(salt = RK, DH(T_A, SPK_B), info, 64)`.
///
/// Our [`ratchet`](crate::ratchet) does not use CK0. If your own ratchet has no access to the
/// secret of SPK_B, it can use CK0 as the secret of the responder's first ratchet key instead.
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
    /// CK0: a second secret, for applications with their own ratchet; see [`SessionKeys`].
    ChainKey
}

/// Derives `N` bytes from `secret` with HKDF-SHA256. The salt defaults to zeros.
pub(crate) fn derive<const N: usize>(
    salt: Option<&[u8]>,
    secret: &[u8; 32],
    info: &[&[u8]],
) -> Zeroizing<[u8; N]> {
    let (mut prk, hkdf) = Hkdf::<Sha256>::extract(salt, secret);
    prk.as_mut_slice().zeroize();
    let mut okm = Zeroizing::new([0; N]);
    expand(&hkdf, info, &mut *okm);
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
