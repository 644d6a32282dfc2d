//! Handshakes with fixed ephemeral keys that return all intermediate values, to compare
//! implementations. Never enable this feature in production.

use alloc::vec::Vec;
use core::convert::Infallible;

use oncekey_types::UnixSeconds;
use rand_core::{TryCryptoRng, TryRng};

use crate::{
    address::Address,
    bundle::{Bundle, Expectations},
    failure::Failure,
    initiator::{self, LocalDevice},
    keys::{EphemeralKey, IdentityKeyPair, KemPreKeyPair, OneTimePreKeyPair, SignedPreKeyPair},
    responder::ReceivedMessage,
    schedule::{AppAd, SessionKeys, SharedKey},
};

/// A generator that repeats the same bytes.
pub struct FixedRng<const N: usize> {
    bytes: [u8; N],
    next: usize,
}

impl<const N: usize> FixedRng<N> {
    /// A generator that returns `bytes` over and over. `N` must not be 0.
    pub fn new(bytes: [u8; N]) -> Self {
        Self { bytes, next: 0 }
    }

    fn byte(&mut self) -> u8 {
        let byte = self.bytes[self.next % self.bytes.len()];
        self.next += 1;
        byte
    }
}

impl<const N: usize> TryRng for FixedRng<N> {
    type Error = Infallible;

    fn try_next_u32(&mut self) -> Result<u32, Infallible> {
        Ok(u32::from_le_bytes(core::array::from_fn(|_| self.byte())))
    }

    fn try_next_u64(&mut self) -> Result<u64, Infallible> {
        Ok(u64::from_le_bytes(core::array::from_fn(|_| self.byte())))
    }

    fn try_fill_bytes(&mut self, out: &mut [u8]) -> Result<(), Infallible> {
        out.fill_with(|| self.byte());
        Ok(())
    }
}

impl<const N: usize> TryCryptoRng for FixedRng<N> {}

/// All keys of a handshake of the native profile.
#[derive(Clone, Copy)]
pub struct Native<'a> {
    /// The initiator.
    pub alice: &'a Address,
    /// The responder.
    pub bob: &'a Address,
    /// IK_A, the initiator's identity key.
    pub ik_a: &'a IdentityKeyPair,
    /// Secret of EK_A.
    pub ek_a: [u8; 32],
    /// IK_B, the responder's identity key.
    pub ik_b: &'a IdentityKeyPair,
    /// SPK_B, the responder's signed prekey.
    pub spk_b: &'a SignedPreKeyPair,
    /// OPK_B, if there is one.
    pub opk_b: Option<&'a OneTimePreKeyPair>,
    /// PQPK_B, if there is one, and the random bytes for its encapsulation.
    pub kem_b: Option<(&'a KemPreKeyPair, [u8; 32])>,
    /// The associated data, which both sides use.
    pub app_ad: AppAd<'a>,
    /// The plaintext of the first message.
    pub payload: &'a [u8],
}

/// All values of a handshake, named as in the formulas at the top of `schedule.rs`.
#[derive(Clone, PartialEq, Eq)]
pub struct Trace {
    /// CTX, the encoding of all that both sides must agree on.
    pub ctx: Vec<u8>,
    /// The SHA-256 of CTX.
    pub th: [u8; 32],
    /// SK, the shared secret.
    pub sk: [u8; 32],
    /// K_init, which encrypts the payload.
    pub k_init: [u8; 32],
    /// RK, the root key of the ratchet.
    pub rk: [u8; 32],
    /// CK0, a second secret for applications with their own ratchet; see [`SessionKeys`].
    pub ck0: [u8; 32],
    /// The hash by which the responder detects a replay.
    pub dedup: [u8; 32],
    /// The encrypted payload, followed by its tag of 16 bytes.
    pub ct: Vec<u8>,
    /// The public key of EK_A.
    pub ek_a: [u8; 32],
    /// The whole initial message.
    pub message: Vec<u8>,
}

/// Why a handshake with the given keys has no [`Trace`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum TraceError {
    /// One of the two sides has refused the handshake.
    #[error(transparent)]
    Refused(#[from] Failure),
    /// The payload does not fit into a first message.
    #[error(transparent)]
    Payload(#[from] initiator::PayloadTooLong),
    /// The sides have derived different keys or plaintexts, which is a bug.
    #[error("the two sides disagree")]
    Disagreement,
}

impl Native<'_> {
    /// Runs both sides of the handshake, and returns its values if they agree.
    ///
    /// # Errors
    ///
    /// [`TraceError`] if a side refuses the handshake, the payload is too long, or the sides derive
    /// different values.
    pub fn run(&self) -> Result<Trace, TraceError> {
        let bundle = self.bundle();
        let alice = LocalDevice { address: self.alice, identity: self.ik_a };
        let bob = LocalDevice { address: self.bob, identity: self.ik_b };

        // Run Alice's side. `initiate` draws 32 random bytes for EK_A, and then 32 for the KEM.
        let mut random = [0; 64];
        random[..32].copy_from_slice(&self.ek_a);
        random[32..].copy_from_slice(&self.kem_b.map_or([0; 32], |(_, random)| random));
        let sealed = bundle
            .clone()
            .verify(UnixSeconds(0), &Expectations::default())
            .map_err(Failure::from)?
            .initiate(alice, self.app_ad, &mut FixedRng::new(random))
            .map_err(Failure::from)?
            .seal(self.payload)?;

        // Run Bob's side.
        let received = ReceivedMessage::parse(&sealed.message, self.bob).map_err(Failure::from)?;
        let ct = received.message().ct.clone();
        let kem = received.message().kem.clone();
        let kem_ct = kem.as_ref().map(|(_, ct)| ct);
        let kem_b = self.kem_b.map(|(kem, _)| kem);
        let delivered = received
            .open(bob, self.spk_b, self.opk_b, kem_b, self.app_ad)
            .map_err(Failure::from)?
            .accept(&Expectations::default())
            .map_err(Failure::from)?
            .commit(|_| Ok::<(), TraceError>(()))?;

        // The public API hides the intermediate values, so run the key schedule again to get them.
        let ek_a = EphemeralKey::generate(&mut FixedRng::new(self.ek_a));
        let context = initiator::context(&alice, &bundle, ek_a.public(), kem_ct, self.app_ad);
        let ctx = context.to_bytes();
        let th = context.transcript();
        let kem_secret = kem_b.zip(kem_ct).map(|(kem, ct)| kem.decapsulate(ct));
        let ikm = initiator::agree(&alice, &ek_a, &bundle, kem_secret.as_ref())
            .map_err(|_| Failure::Malformed)?;
        let shared = SharedKey::derive(ikm, &th);
        let sk = *shared.as_bytes();
        let (key, session) = shared.expand(th);
        let rk = *session.root().as_bytes();
        let ck0 = *session.chain().as_bytes();

        // Both sides must have arrived at the values that the trace reports.
        let has_same_keys = |other: &SessionKeys| {
            other.root().as_bytes() == &rk
                && other.chain().as_bytes() == &ck0
                && other.transcript() == &th
        };
        if !has_same_keys(&sealed.session)
            || !has_same_keys(delivered.record.session())
            || sealed.dedup != *delivered.record.dedup()
            || delivered.payload.as_bytes() != self.payload
        {
            return Err(TraceError::Disagreement);
        }

        Ok(Trace {
            ctx,
            th: *th.as_bytes(),
            sk,
            k_init: *key.as_bytes(),
            rk,
            ck0,
            dedup: *sealed.dedup.as_bytes(),
            ct,
            ek_a: *ek_a.public().as_bytes(),
            message: sealed.message,
        })
    }

    fn bundle(&self) -> Bundle {
        // Ed25519 signatures are deterministic, so the bytes of this generator do not matter.
        let rng = &mut FixedRng::new([0; 32]);
        let created = UnixSeconds(0);
        let expires = UnixSeconds(u64::MAX);
        Bundle {
            owner: self.bob.clone(),
            identity: *self.ik_b.public(),
            signed_prekey: self.spk_b.sign(self.ik_b, self.bob, created, expires, rng),
            one_time_prekey: self.opk_b.map(|opk| opk.sign(self.ik_b, self.bob, rng)),
            kem_prekey: self.kem_b.map(|(kem, _)| kem.sign(self.ik_b, self.bob, rng)),
        }
    }
}
