//! Alice's side of a handshake.
//!
//! A verified bundle can be used for only one sealed message. To retry, send the same bytes again.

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

/// The payload of a first message is over [`INITIAL_PAYLOAD_MAX_BYTES`](limits::INITIAL_PAYLOAD_MAX_BYTES).
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("the payload has {bytes} bytes, over the limit of {limit}",
    limit = limits::INITIAL_PAYLOAD_MAX_BYTES)]
pub struct PayloadTooLong {
    /// The length of the payload that was refused.
    pub bytes: usize,
}

impl VerifiedBundle {
    /// Computes the shared keys.
    ///
    /// Fails with a [`KeyAgreementError`]; in that case, fetch another bundle.
    pub fn initiate<R: CryptoRng + ?Sized>(
        self,
        local: LocalDevice<'_>,
        app_ad: AppAd<'_>,
        mut rng: &mut R,
    ) -> Result<Initiated, KeyAgreementError> {
        match local.identity.public().kind() {
            IdentityKind::Ed25519 => {}
            kind @ IdentityKind::Curve25519 => {
                return Err(KeyAgreementError::IdentityKind { kind });
            }
        }
        let bundle = self.0;
        let ephemeral = EphemeralKey::generate(rng);
        let kem = bundle.kem_prekey.as_ref().map(|kem| kem.key.encapsulate(&mut rng));
        let (kem_ct, kem_secret) = kem.unzip();
        let th = context(&local, &bundle, ephemeral.public(), kem_ct.as_ref(), app_ad).transcript();
        let ikm = agree(&local, &ephemeral, &bundle, kem_secret.as_ref())?;
        let (key, session) = SharedKey::derive(ikm, &th).expand(th);
        let opk = bundle.one_time_prekey.as_ref();
        let dedup = DedupKey::new(
            local.identity.public(),
            ephemeral.public(),
            &bundle.signed_prekey.key,
            opk.map(|opk| &opk.key),
        );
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
    /// The key with which the responder detects replays.
    pub dedup: DedupKey,
}

impl Initiated {
    /// Encrypts the first payload and erases K_init.
    pub fn seal(self, payload: &[u8]) -> Result<Sealed, PayloadTooLong> {
        let too_long = PayloadTooLong { bytes: payload.len() };
        if payload.len() > limits::INITIAL_PAYLOAD_MAX_BYTES {
            return Err(too_long);
        }
        let Self { mut message, key, session, dedup } = self;
        message.ct = key.seal(payload).map_err(|_| too_long)?;
        Ok(Sealed { message: message.to_bytes(), session, dedup })
    }
}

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
