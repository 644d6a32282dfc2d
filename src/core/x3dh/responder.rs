//! The responder's (Bob's) side of a handshake: section 3.4 of X3DH and of PQXDH.
//!
//! This crate stores nothing, so the steps that need the key store are the caller's. Their order
//! matters:
//!
//! 1. [`ReceivedMessage::parse`] parses the message, and checks its keys and its recipient.
//! 2. The caller looks up [`ReceivedMessage::dedup_key`], to detect a replay.
//! 3. The caller loads the secret of the signed prekey (SPK), or fails with
//!    [`Failure::SpkUnknown`].
//! 4. The caller loads the secrets of the other prekeys that the message names. For the one-time
//!    prekey (OPK), it can fail with [`Failure::OpkReused`] or [`Failure::OpkMissing`], and for the
//!    KEM prekey with [`Failure::KemReused`] or [`Failure::KemMissing`].
//! 5. [`ReceivedMessage::open`] refuses a downgrade, derives the keys, and decrypts the payload.
//! 6. [`Opened::accept`] checks the sender's identity key against the pinned key or device list.
//! 7. [`Accepted::commit`] runs the caller's transaction, and only then releases the plaintext.
//!
//! The transaction inserts the dedup key, deletes the secrets of the one-time prekeys and stores
//! the session. The last-resort KEM prekey stays. A message that cannot be decrypted changes
//! nothing, so invalid messages cannot use up one-time prekeys.
//!
//! The dedup key is computed from the public keys of SPK and OPK, so the caller must keep the
//! public key of a used OPK (a tombstone). For a used KEM prekey, the id is enough. The caller can
//! delete a dedup key together with the secret of its SPK, because a replay then fails with
//! [`Failure::SpkUnknown`].
//!
//! [`Failure::SpkUnknown`]: crate::Failure::SpkUnknown
//! [`Failure::OpkReused`]: crate::Failure::OpkReused
//! [`Failure::OpkMissing`]: crate::Failure::OpkMissing
//! [`Failure::KemReused`]: crate::Failure::KemReused
//! [`Failure::KemMissing`]: crate::Failure::KemMissing

use alloc::vec::Vec;

use oncekey_types::{OneTimePreKeyId, SignedPreKeyId};
use zeroize::{ZeroizeOnDrop, Zeroizing};

use crate::{
    address::Address,
    bundle::{Expectations, IdentityError},
    initiator::LocalDevice,
    keys::{
        IdentityPublic, KemPreKeyId, KemPreKeyPair, NonContributory, OneTimePreKeyPair,
        OneTimePreKeyPublic, SignedPreKeyPair, SignedPreKeyPublic,
    },
    message::{InitialMessage, MessageError},
    schedule::{AppAd, Context, DedupKey, Ikm, SessionKeys, SharedKey},
    suite::Suite,
};

/// Why a message was refused before any key is used.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum MessageRefused {
    /// The bytes are not an initial message.
    #[error(transparent)]
    Message(#[from] MessageError),
    /// The message names another user or device than the local one.
    #[error("the message is for another device")]
    WrongRecipient,
}

/// Why a message cannot be decrypted. The caller must not delete the one-time prekeys that the
/// message names, because it may be forged.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum OpenError {
    /// The local device or the prekey pairs are not those that the message names.
    #[error("the prekey pairs do not match the message")]
    WrongPreKeys,
    /// Somebody removed the KEM prekey from the bundle or the message.
    #[error("the message is X3DH, but the signed prekey requires PQXDH")]
    Downgrade,
    /// A key of the message has low order.
    #[error(transparent)]
    NonContributory(#[from] NonContributory),
    /// The tag is wrong: the message was changed, or the two sides differ in a key, a name or the
    /// associated data.
    #[error("the message is not authentic")]
    AeadFailed,
}

/// A well-formed message for this device. It is not decrypted or authenticated yet.
#[derive(Clone, Debug)]
pub struct ReceivedMessage(InitialMessage);

impl ReceivedMessage {
    /// Parses a message and checks that it is for `me`.
    ///
    /// # Errors
    ///
    /// [`MessageRefused`] if the message is malformed, or is addressed to another device.
    pub fn parse(bytes: &[u8], me: &Address) -> Result<Self, MessageRefused> {
        let message = InitialMessage::from_bytes(bytes)?;
        if message.recipient() != me {
            return Err(MessageRefused::WrongRecipient);
        }
        Ok(Self(message))
    }

    /// The fields of the message, which say which prekeys to load. They are not authenticated yet.
    pub fn message(&self) -> &InitialMessage {
        &self.0
    }

    /// Returns the hash that identifies this handshake. If the caller has stored it before, the
    /// message is a replay (X3DH, section 4.2). `spk` and `opk` are the public keys of the prekeys
    /// that the message names.
    pub fn dedup_key(
        &self,
        spk: &SignedPreKeyPublic,
        opk: Option<&OneTimePreKeyPublic>,
    ) -> DedupKey {
        DedupKey::new(&self.0.identity, &self.0.ephemeral, spk, opk)
    }

    /// Runs the key agreement with the prekey pairs that the message names, derives the session
    /// keys, and decrypts the payload.
    ///
    /// # Errors
    ///
    /// - [`OpenError::WrongPreKeys`] if the message names another device or other prekeys.
    /// - [`OpenError::Downgrade`] if the message uses X3DH, but `spk` requires PQXDH.
    /// - [`OpenError::NonContributory`] if a key of the message has low order.
    /// - [`OpenError::AeadFailed`] if the message is not authentic, or `app_ad` is not the
    ///   sender's.
    pub fn open(
        self,
        local: LocalDevice<'_>,
        spk: &SignedPreKeyPair,
        opk: Option<&OneTimePreKeyPair>,
        kem: Option<&KemPreKeyPair>,
        app_ad: AppAd<'_>,
    ) -> Result<Opened, OpenError> {
        let message = self.0;
        let ik_a = &message.identity;
        let ek_a = &message.ephemeral;
        let suite = message.suite();

        // The caller must have loaded exactly the keys that the message names.
        let is_for_this_device = message.recipient == *local.address;
        let is_same_spk = message.spk_id == spk.id();
        let is_same_opk = message.opk_id == opk.map(OneTimePreKeyPair::id);
        let is_same_kem = message.kem_prekey_id() == kem.map(KemPreKeyPair::id);
        if !(is_for_this_device && is_same_spk && is_same_opk && is_same_kem) {
            return Err(OpenError::WrongPreKeys);
        }

        // Refuse a downgrade to X3DH if the signed prekey was published as requiring PQXDH.
        if suite < spk.min_suite() {
            return Err(OpenError::Downgrade);
        }

        // For PQXDH, recover Alice's secret: SS = PQKEM-DEC(PQPK_B, kem_ct).
        let kem_ct = message.kem.as_ref().map(|(_, ct)| ct);
        let kem_secret = kem.zip(kem_ct).map(|(kem, ct)| kem.decapsulate(ct));

        // th = SHA-256(CTX), from the addresses and public keys as Bob sees them.
        let context = Context {
            initiator: &message.sender,
            responder: local.address,
            ik_a,
            ik_b: local.identity.public(),
            ek_a,
            spk_b: (spk.id(), spk.public()),
            opk_b: opk.map(|opk| (opk.id(), opk.public())),
            kem_b: kem.zip(kem_ct).map(|(kem, ct)| (kem.id(), kem.public(), ct)),
            app_ad,
        };
        let th = context.transcript();

        // SK                = HKDF(F ‖ DH1 ‖ DH2 ‖ DH3 [‖ DH4] [‖ SS], th)
        // K_init ‖ RK ‖ CK0 = HKDF-Expand(SK, th)
        let ikm = Ikm::of_responder(local.identity, spk, opk, ik_a, ek_a)?;
        let sk = SharedKey::derive(ikm.with_kem(kem_secret.as_ref()), &th);
        let (key, session) = sk.expand(th);

        // Decryption authenticates the whole handshake: it succeeds only if the sender has derived
        // the same SK from the same CTX.
        let payload = key.open(&message.ct).map_err(|_| OpenError::AeadFailed)?;

        // Collect what the caller must store and delete. A last-resort KEM prekey is not deleted.
        let dedup = DedupKey::new(ik_a, ek_a, spk.public(), opk.map(OneTimePreKeyPair::public));
        let kem_id = kem.filter(|kem| kem.kind().is_one_time()).map(KemPreKeyPair::id);
        let InitialMessage { sender, identity, spk_id, opk_id, .. } = message;
        let commit = Commit { sender, identity, spk_id, opk_id, kem_id, suite, dedup, session };
        Ok(Opened { commit, payload })
    }
}

/// A decrypted message. The sender has proved that it holds the identity key in the message, but
/// nothing shows yet that this key belongs to the claimed address.
pub struct Opened {
    commit: Commit,
    payload: Zeroizing<Vec<u8>>,
}

impl Opened {
    /// The claimed sender.
    pub fn sender(&self) -> &Address {
        &self.commit.sender
    }

    /// The sender's identity key (IK_A).
    pub fn sender_identity(&self) -> &IdentityPublic {
        &self.commit.identity
    }

    /// Checks that the sender's identity key is the expected one for its address (X3DH, section
    /// 4.1).
    ///
    /// # Errors
    ///
    /// [`IdentityError`] if the key differs from the pinned key, or is not in the device list.
    pub fn accept(self, expectations: &Expectations<'_>) -> Result<Accepted, IdentityError> {
        expectations.check(&self.commit.sender, &self.commit.identity)?;
        Ok(Accepted(self))
    }
}

/// A message from the expected sender. Only [`commit`](Self::commit) releases its plaintext.
pub struct Accepted(Opened);

/// The data for the caller's transaction: insert [`dedup`](Self::dedup), delete the secrets of
/// [`one_time_prekey_id`](Self::one_time_prekey_id) and
/// [`one_time_kem_prekey_id`](Self::one_time_kem_prekey_id), store [`session`](Self::session).
pub struct Commit {
    sender: Address,
    identity: IdentityPublic,
    spk_id: SignedPreKeyId,
    opk_id: Option<OneTimePreKeyId>,
    kem_id: Option<KemPreKeyId>,
    suite: Suite,
    dedup: DedupKey,
    session: SessionKeys,
}

impl Commit {
    /// The device that the message names as its sender.
    pub fn sender(&self) -> &Address {
        &self.sender
    }

    /// The sender's identity key. Pin it if there is no pinned one.
    pub fn sender_identity(&self) -> &IdentityPublic {
        &self.identity
    }

    /// The signed prekey of the handshake. Keep the dedup key for as long as you keep this prekey's
    /// secret.
    pub fn signed_prekey_id(&self) -> SignedPreKeyId {
        self.spk_id
    }

    /// The one-time prekey whose secret must be deleted.
    pub fn one_time_prekey_id(&self) -> Option<OneTimePreKeyId> {
        self.opk_id
    }

    /// The one-time KEM prekey whose secret must be deleted.
    pub fn one_time_kem_prekey_id(&self) -> Option<KemPreKeyId> {
        self.kem_id
    }

    /// The suite of the handshake, which says whether it was post-quantum.
    pub fn suite(&self) -> Suite {
        self.suite
    }

    /// The hash to store, so that a replay of this message is detected.
    pub fn dedup(&self) -> &DedupKey {
        &self.dedup
    }

    /// The keys from which the ratchet starts.
    pub fn session(&self) -> &SessionKeys {
        &self.session
    }
}

/// A delivered first message.
pub struct Delivered {
    /// The sender and the session keys, as they were passed to the caller's transaction.
    pub record: Commit,
    /// The plaintext, which the caller may use now that the transaction is committed.
    pub payload: Payload,
}

/// A decrypted payload, erased when dropped.
pub struct Payload(Zeroizing<Vec<u8>>);

impl ZeroizeOnDrop for Payload {}

impl Payload {
    /// The plaintext, of at most 64 KiB. The caller must erase its copies.
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }
}

impl Accepted {
    /// Runs the caller's transaction and releases the plaintext if it succeeds.
    ///
    /// If the plaintext were released first, a crash before the commit would let the same message
    /// be accepted twice.
    ///
    /// # Errors
    ///
    /// The error of `transaction`. The plaintext and the session keys are then erased.
    pub fn commit<E>(
        self,
        transaction: impl FnOnce(&Commit) -> Result<(), E>,
    ) -> Result<Delivered, E> {
        let Opened { commit, payload } = self.0;
        transaction(&commit)?;
        Ok(Delivered { record: commit, payload: Payload(payload) })
    }
}

#[cfg(test)]
mod tests {
    use std::{sync::LazyLock, vec};

    use oncekey_types::{DeviceId, UnixSeconds};
    use proptest::prelude::*;
    use rand::{SeedableRng, rngs::StdRng};

    use super::*;
    use crate::{
        bundle::Bundle,
        keys::{EphemeralKey, IdentityKeyPair, KemCiphertext, KemPreKeyKind},
    };

    /// A message and what Bob knows of CTX. The ids of his keys are those in the message.
    #[derive(Clone)]
    struct Handshake {
        message: InitialMessage,
        ik_b: [u8; 32],
        spk_b: [u8; 32],
        opk_b: [u8; 32],
        kem_b: [u8; 64],
        app_ad: Vec<u8>,
    }

    static HANDSHAKE: LazyLock<Handshake> = LazyLock::new(|| {
        let rng = &mut StdRng::seed_from_u64(1);
        let [alice, bob] = [b"alice".as_slice(), b"bob"]
            .map(|user| Address::from_bytes(user, DeviceId(1)).unwrap());
        let ik_a = IdentityKeyPair::generate(rng);
        let ik_b = IdentityKeyPair::from_seed(&[1; 32]);
        let spk_b = SignedPreKeyPair::from_secret(SignedPreKeyId(2), Suite::X3dh, &[2; 32]);
        let opk_b = OneTimePreKeyPair::from_secret(OneTimePreKeyId(3), &[3; 32]);
        let kem_b = KemPreKeyPair::from_seed(KemPreKeyId(4), KemPreKeyKind::OneTime, &[4; 64]);
        let bundle = Bundle {
            owner: bob.clone(),
            identity: *ik_b.public(),
            signed_prekey: spk_b.sign(&ik_b, &bob, UnixSeconds(0), UnixSeconds(2), rng),
            one_time_prekey: Some(opk_b.sign(&ik_b, &bob, rng)),
            kem_prekey: Some(kem_b.sign(&ik_b, &bob, rng)),
        };
        let local = LocalDevice { address: &alice, identity: &ik_a };
        let app_ad = AppAd::new(b"app").unwrap();
        let verified = bundle.verify(UnixSeconds(1), &Expectations::default()).unwrap();
        let sealed = verified.initiate(local, app_ad, rng).unwrap().seal(b"hello").unwrap();
        Handshake {
            message: InitialMessage::from_bytes(&sealed.message).unwrap(),
            ik_b: [1; 32],
            spk_b: [2; 32],
            opk_b: [3; 32],
            kem_b: [4; 64],
            app_ad: b"app".to_vec(),
        }
    });

    impl Handshake {
        fn open(&self) -> Result<Opened, OpenError> {
            let message = &self.message;
            let kind = KemPreKeyKind::OneTime;
            let ik_b = IdentityKeyPair::from_seed(&self.ik_b);
            let spk_b = SignedPreKeyPair::from_secret(message.spk_id, Suite::X3dh, &self.spk_b);
            let opk_b = message.opk_id.map(|id| OneTimePreKeyPair::from_secret(id, &self.opk_b));
            let kem_b = message.kem_prekey_id();
            let kem_b = kem_b.map(|id| KemPreKeyPair::from_seed(id, kind, &self.kem_b));
            let received = ReceivedMessage::parse(&message.to_bytes(), &message.recipient).unwrap();
            let local = LocalDevice { address: &message.recipient, identity: &ik_b };
            let app_ad = AppAd::new(&self.app_ad).unwrap();
            received.open(local, &spk_b, opk_b.as_ref(), kem_b.as_ref(), app_ad)
        }
    }

    fn other_user(address: &mut Address, value: u32) {
        let user = [address.user(), &value.to_be_bytes()].concat();
        *address = Address::from_bytes(&user, address.device()).unwrap();
    }

    fn other_device(address: &mut Address, value: u32) {
        let device = DeviceId(address.device().0 ^ value);
        *address = Address::from_bytes(address.user(), device).unwrap();
    }

    fn secret(value: u32) -> [u8; 32] {
        let mut secret = [9; 32];
        secret[4..8].copy_from_slice(&value.to_be_bytes());
        secret
    }

    /// Changes one field of CTX. The number is not 0.
    type Change = fn(&mut Handshake, u32);

    const CHANGES: &[(&str, Change)] = &[
        ("userA", |inputs, value| other_user(&mut inputs.message.sender, value)),
        ("devA", |inputs, value| other_device(&mut inputs.message.sender, value)),
        ("userB", |inputs, value| other_user(&mut inputs.message.recipient, value)),
        ("devB", |inputs, value| other_device(&mut inputs.message.recipient, value)),
        ("IK_A", |inputs, value| {
            inputs.message.identity = *IdentityKeyPair::from_seed(&secret(value)).public();
        }),
        ("IK_B", |inputs, value| inputs.ik_b = secret(value)),
        ("EK_A", |inputs, value| {
            let rng = &mut StdRng::seed_from_u64(value.into());
            inputs.message.ephemeral = *EphemeralKey::generate(rng).public();
        }),
        ("spk_id", |inputs, value| inputs.message.spk_id.0 ^= value),
        ("SPK_B", |inputs, value| inputs.spk_b = secret(value)),
        ("opk_id", |inputs, value| inputs.message.opk_id = Some(OneTimePreKeyId(3 ^ value))),
        ("OPK_B", |inputs, value| inputs.opk_b = secret(value)),
        ("no OPK", |inputs, _| inputs.message.opk_id = None),
        ("kem_id", |inputs, value| inputs.message.kem.as_mut().unwrap().0.0 ^= value),
        ("PQPK_B", |inputs, value| inputs.kem_b[..32].copy_from_slice(&secret(value))),
        ("kem_ct", |inputs, value| {
            let (_, ct) = inputs.message.kem.as_mut().unwrap();
            let mut bytes = ct.as_bytes().to_vec();
            let position = value as usize % bytes.len();
            bytes[position] ^= 1;
            *ct = KemCiphertext::from_bytes(&bytes).unwrap();
        }),
        ("no KEM prekey", |inputs, _| inputs.message.kem = None),
        ("app_ad", |inputs, value| inputs.app_ad = value.to_be_bytes().to_vec()),
        ("no app_ad", |inputs, _| inputs.app_ad = vec![]),
    ];

    proptest! {
        // Without optimization, ML-KEM takes milliseconds.
        #![proptest_config(ProptestConfig::with_cases(8))]

        #[test]
        fn prop_a_message_opens_only_if_every_field_of_ctx_is_the_same(value in 1..=u32::MAX) {
            prop_assert!(HANDSHAKE.open().is_ok());
            for (field, change) in CHANGES {
                let mut handshake = HANDSHAKE.clone();
                change(&mut handshake, value);
                prop_assert_eq!(handshake.open().err(), Some(OpenError::AeadFailed), "{}", field);
            }
        }
    }
}
