//! The initiator's (Alice's) side of a handshake: section 3.3 of X3DH and of PQXDH.
//!
//! 1. [`Bundle::verify`] checks the keys that Alice has fetched for Bob's device.
//! 2. [`VerifiedBundle::initiate`] runs the key agreement and the [key schedule](crate::schedule).
//! 3. [`Initiated::seal`] encrypts the first payload, and returns the initial message and the
//!    session keys.
//!
//! Each step consumes the result of the previous step, so a verified bundle yields only one
//! message. To retry, send the same bytes again: Bob accepts only one handshake for each one-time
//! prekey.

use alloc::vec::Vec;

use oncekey_types::limits;
use rand_core::CryptoRng;

use crate::{
    address::Address,
    bundle::{Bundle, VerifiedBundle},
    keys::{
        EphemeralKey, EphemeralPublic, IdentityKeyPair, IdentityKind, KemCiphertext, KemSecret,
        NonContributory,
    },
    message::InitialMessage,
    schedule::{AppAd, Context, DedupKey, Ikm, InitialKey, SessionKeys, SharedKey},
};

/// The local device in a handshake.
#[derive(Clone, Copy)]
pub struct LocalDevice<'a> {
    /// The user and the device id, to which the shared secret is bound.
    pub address: &'a Address,
    /// Its identity key pair (IK).
    pub identity: &'a IdentityKeyPair,
}

/// Why a handshake cannot be started.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum KeyAgreementError {
    /// The local identity key is not an Ed25519 key.
    #[error("only the plain profile supports identity keys of kind {kind:?}")]
    IdentityKind {
        /// The kind of the local key.
        kind: IdentityKind,
    },
    /// A key of the bundle has low order.
    #[error(transparent)]
    NonContributory(#[from] NonContributory),
}

/// The payload of a first message is over
/// [`INITIAL_PAYLOAD_MAX_BYTES`](limits::INITIAL_PAYLOAD_MAX_BYTES).
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("the payload has {bytes} bytes, over the limit of {limit}",
    limit = limits::INITIAL_PAYLOAD_MAX_BYTES)]
pub struct PayloadTooLong {
    /// The length of the payload that was refused.
    pub bytes: usize,
}

impl VerifiedBundle {
    /// Runs the key agreement with the bundle's owner, and derives the session keys. The handshake
    /// is PQXDH if the bundle has a KEM prekey, and X3DH otherwise.
    ///
    /// # Errors
    ///
    /// - [`KeyAgreementError::IdentityKind`] if the local identity key is not an Ed25519 key.
    /// - [`KeyAgreementError::NonContributory`] if a key of the bundle has low order. Fetch another
    ///   bundle.
    pub fn initiate<R: CryptoRng + ?Sized>(
        self,
        local: LocalDevice<'_>,
        app_ad: AppAd<'_>,
        mut rng: &mut R,
    ) -> Result<Initiated, KeyAgreementError> {
        let bundle = self.0;
        match local.identity.public().kind() {
            IdentityKind::Ed25519 => {}
            kind @ IdentityKind::Curve25519 => {
                return Err(KeyAgreementError::IdentityKind { kind });
            }
        }

        // Generate EK_A. For PQXDH, also encapsulate a secret: (kem_ct, SS) = PQKEM-ENC(PQPK_B).
        let ephemeral = EphemeralKey::generate(rng);
        let kem = bundle.kem_prekey.as_ref().map(|kem| kem.key.encapsulate(&mut rng));
        let (kem_ct, kem_secret) = kem.unzip();

        // The transcript hash th = SHA-256(CTX) covers both addresses and all public keys. It goes
        // into every derived key, so the two sides get the same keys only if they agree on who
        // talks to whom.
        let th = context(&local, &bundle, ephemeral.public(), kem_ct.as_ref(), app_ad).transcript();

        // Derive the key of the first payload (K_init), the root key and the first chain key:
        // SK                = HKDF(F ‖ DH1 ‖ DH2 ‖ DH3 [‖ DH4] [‖ SS], th)
        // K_init ‖ RK ‖ CK0 = HKDF-Expand(SK, th)
        let ikm = agree(&local, &ephemeral, &bundle, kem_secret.as_ref())?;
        let sk = SharedKey::derive(ikm, &th);
        let (key, session) = sk.expand(th);

        // `dedup` is a hash of the handshake's public keys. Bob computes it too, and stores it to
        // detect replays (X3DH, section 4.2).
        let opk = bundle.one_time_prekey.as_ref();
        let dedup = DedupKey::new(
            local.identity.public(),
            ephemeral.public(),
            &bundle.signed_prekey.key,
            opk.map(|opk| &opk.key),
        );

        // The message tells Bob which keys to use; `seal` fills in its ciphertext. The secret of
        // EK_A is erased when this function returns, as forward secrecy requires.
        let message = InitialMessage {
            sender: local.address.clone(),
            recipient: bundle.owner.clone(),
            identity: *local.identity.public(),
            ephemeral: *ephemeral.public(),
            spk_id: bundle.signed_prekey.id,
            opk_id: opk.map(|opk| opk.id),
            kem: bundle.kem_prekey.as_ref().map(|kem| kem.id).zip(kem_ct),
            ct: Vec::new(),
        };
        Ok(Initiated { message, key, session, dedup })
    }
}

/// A handshake whose first message is not encrypted yet.
pub struct Initiated {
    message: InitialMessage,
    key: InitialKey,
    session: SessionKeys,
    dedup: DedupKey,
}

/// The first message and the session.
pub struct Sealed {
    /// The bytes to store, and to resend until the peer replies.
    pub message: Vec<u8>,
    /// The session keys to store.
    pub session: SessionKeys,
    /// The hash by which the responder detects a replay of this message.
    pub dedup: DedupKey,
}

impl Initiated {
    /// Encrypts the first payload with K_init, erases that key, and encodes the initial message.
    ///
    /// # Errors
    ///
    /// [`PayloadTooLong`] if `payload` exceeds [`limits::INITIAL_PAYLOAD_MAX_BYTES`].
    pub fn seal(self, payload: &[u8]) -> Result<Sealed, PayloadTooLong> {
        let too_long = PayloadTooLong { bytes: payload.len() };
        if payload.len() > limits::INITIAL_PAYLOAD_MAX_BYTES {
            return Err(too_long);
        }

        // ct = ChaCha20-Poly1305(K_init, nonce = 0¹², aad = th, payload)
        let Self { mut message, key, session, dedup } = self;
        message.ct = key.seal(payload).map_err(|_| too_long)?;
        Ok(Sealed { message: message.to_bytes(), session, dedup })
    }
}

/// Collects CTX, the data that both sides must agree on, from Alice's point of view.
pub(crate) fn context<'a>(
    local: &LocalDevice<'a>,
    bundle: &'a Bundle,
    ek_a: &'a EphemeralPublic,
    kem_ct: Option<&'a KemCiphertext>,
    app_ad: AppAd<'a>,
) -> Context<'a> {
    Context {
        initiator: local.address,
        responder: &bundle.owner,
        ik_a: local.identity.public(),
        ik_b: &bundle.identity,
        ek_a,
        spk_b: (bundle.signed_prekey.id, &bundle.signed_prekey.key),
        opk_b: bundle.one_time_prekey.as_ref().map(|opk| (opk.id, &opk.key)),
        kem_b: bundle.kem_prekey.as_ref().zip(kem_ct).map(|(kem, ct)| (kem.id, &kem.key, ct)),
        app_ad,
    }
}

/// Computes Alice's input keying material: `F ‖ DH1 ‖ DH2 ‖ DH3 [‖ DH4] [‖ SS]`.
pub(crate) fn agree(
    local: &LocalDevice<'_>,
    ek_a: &EphemeralKey,
    bundle: &Bundle,
    kem_secret: Option<&KemSecret>,
) -> Result<Ikm, NonContributory> {
    let ik_b = &bundle.identity;
    let spk_b = &bundle.signed_prekey.key;
    let opk_b = bundle.one_time_prekey.as_ref().map(|opk| &opk.key);
    Ok(Ikm::of_initiator(local.identity, ek_a, ik_b, spk_b, opk_b)?.with_kem(kem_secret))
}
