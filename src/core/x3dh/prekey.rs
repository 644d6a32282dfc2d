//! What a device's identity key signs: its prekeys, and the authentication key (AK) with which the
//! device signs its HTTP requests. `lp(x)` is `x` with a 16-bit length prefix.
//!
//! ```text
//! SPK:   owner("Oncekey v1 SPK")   ‖ u32 id ‖ u64 created ‖ u64 expires ‖ u16 min_suite ‖ lp(pub)
//! OPK:   owner("Oncekey v1 OPK")   ‖ u32 id ‖ lp(pub)
//! PQSPK: owner("Oncekey v1 PQSPK") ‖ u32 id ‖ lp(pub), the last-resort KEM prekey
//! PQOPK: owner("Oncekey v1 PQOPK") ‖ u32 id ‖ lp(pub), a one-time KEM prekey
//! AK:    owner("Oncekey v1 AK")    ‖ lp(AK)
//!
//! owner(label) = lp(label) ‖ lp(user) ‖ u32 device ‖ lp(IK)
//! ```
//!
//! Signal's X3DH signs only the signed prekey itself. We sign more, to limit what a malicious
//! server can do:
//!
//! - The expiry is signed, so that a server cannot hand out an old signed prekey forever.
//! - One-time prekeys are signed. Otherwise a server could insert its own, and compute the shared
//!   secret if IK and SPK leak later.
//! - The weakest accepted suite is signed, so that a server cannot downgrade a handshake by
//!   removing the KEM prekey from a bundle.
//!
//! The one-time prekeys of an upload share their signatures; see [`BatchSignature`].

mod batch;

use alloc::vec::Vec;

use oncekey_types::{OneTimePreKeyId, SignedPreKeyId, UnixSeconds, limits};
use rand_core::CryptoRng;

pub use self::batch::{BatchSignature, SignatureLength};
use crate::{
    address::Address,
    encode::Writer,
    keys::{
        AuthenticationPublic, IdentityKeyPair, IdentityPublic, KemPreKeyId, KemPreKeyKind,
        KemPreKeyPair, KemPreKeyPublic, OneTimePreKeyPair, OneTimePreKeyPublic, Signature,
        SignatureInvalid, SignedMessage, SignedPreKeyPair, SignedPreKeyPublic,
    },
    suite::Suite,
};

const LABEL_SPK: &str = "Oncekey v1 SPK";
const LABEL_OPK: &str = "Oncekey v1 OPK";
const LABEL_PQSPK: &str = "Oncekey v1 PQSPK";
const LABEL_PQOPK: &str = "Oncekey v1 PQOPK";
const LABEL_BATCH: &str = "Oncekey v1 batch";
const LABEL_AK: &str = "Oncekey v1 AK";

/// A prekey that serves all handshakes of a device until it is rotated, as it appears in a bundle
/// (X3DH, section 2.4).
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SignedPreKey {
    /// The id by which a first message refers to this key.
    pub id: SignedPreKeyId,
    /// The key (SPK).
    pub key: SignedPreKeyPublic,
    /// When the device made the key, by its own clock.
    pub created: UnixSeconds,
    /// The first second at which a bundle with this key is refused.
    pub expires: UnixSeconds,
    /// The weakest suite in which the device accepts handshakes.
    pub min_suite: Suite,
    /// Signature of the identity key.
    pub signature: Signature,
}

impl SignedPreKey {
    /// Verifies that `identity` signed this key for `owner`. Does not check whether it has expired.
    ///
    /// # Errors
    ///
    /// [`SignatureInvalid`] if the signature does not cover exactly these fields and this owner.
    pub fn verify(
        &self,
        identity: &IdentityPublic,
        owner: &Address,
    ) -> Result<(), SignatureInvalid> {
        let times = (self.created, self.expires);
        let message = spk_message(identity, owner, self.id, times, self.min_suite, &self.key);
        identity.verify(&message, &self.signature)
    }
}

/// A prekey that serves one handshake, as it appears in a bundle (X3DH, section 2.4). Unlike in
/// Signal's X3DH, it is signed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct OneTimePreKey {
    /// The id by which a first message refers to this key.
    pub id: OneTimePreKeyId,
    /// The key (OPK).
    pub key: OneTimePreKeyPublic,
    /// Signature of the identity key.
    pub signature: BatchSignature,
}

impl OneTimePreKey {
    /// Verifies that `identity` signed this key for `owner`.
    ///
    /// # Errors
    ///
    /// [`SignatureInvalid`] if the key's Merkle path does not lead to a root that `identity` has
    /// signed.
    pub fn verify(
        &self,
        identity: &IdentityPublic,
        owner: &Address,
    ) -> Result<(), SignatureInvalid> {
        let root = self.signed_message(identity, owner);
        identity.verify(&root.message, &root.signature)
    }

    /// Returns the Merkle root and the signature that [`verify`](Self::verify) checks. They are the
    /// same for all keys of a batch, so a server verifies them only once.
    pub fn signed_message(&self, identity: &IdentityPublic, owner: &Address) -> SignedMessage {
        let leaf = prekey_message(LABEL_OPK, identity, owner, self.id.0, self.key.as_bytes());
        self.signature.signed_root(&batch_nodes(identity, owner), leaf)
    }
}

/// A prekey that adds post-quantum secrecy to a handshake.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct KemPreKey {
    /// The id by which a first message refers to this key.
    pub id: KemPreKeyId,
    /// Whether the key serves one handshake or many. The signature covers it.
    pub kind: KemPreKeyKind,
    /// The key (PQOPK or PQSPK).
    pub key: KemPreKeyPublic,
    /// The signature of the identity key. For a last-resort prekey, it has no Merkle path.
    pub signature: BatchSignature,
}

impl KemPreKey {
    /// Verifies that `identity` signed this key of this kind for `owner`.
    ///
    /// # Errors
    ///
    /// [`SignatureInvalid`] if the key's Merkle path does not lead to a root that `identity` has
    /// signed.
    pub fn verify(
        &self,
        identity: &IdentityPublic,
        owner: &Address,
    ) -> Result<(), SignatureInvalid> {
        let root = self.signed_message(identity, owner);
        identity.verify(&root.message, &root.signature)
    }

    /// Returns the Merkle root and the signature that [`verify`](Self::verify) checks. They are the
    /// same for all keys of a batch, so a server verifies them only once.
    pub fn signed_message(&self, identity: &IdentityPublic, owner: &Address) -> SignedMessage {
        let key = self.key.to_bytes();
        let leaf = prekey_message(kem_label(self.kind), identity, owner, self.id.0, &key);
        self.signature.signed_root(&batch_nodes(identity, owner), leaf)
    }
}

impl SignedPreKeyPair {
    /// Signs the public key, for a bundle.
    pub fn sign<R: CryptoRng + ?Sized>(
        &self,
        identity: &IdentityKeyPair,
        owner: &Address,
        created: UnixSeconds,
        expires: UnixSeconds,
        rng: &mut R,
    ) -> SignedPreKey {
        let id = self.id();
        let min_suite = self.min_suite();
        let key = *self.public();
        let times = (created, expires);
        let message = spk_message(identity.public(), owner, id, times, min_suite, &key);
        let signature = identity.sign(&message, rng);
        SignedPreKey { id, key, created, expires, min_suite, signature }
    }
}

impl OneTimePreKeyPair {
    /// Signs this prekey as a batch of one. To sign many, use
    /// [`IdentityKeyPair::sign_one_time_prekeys`].
    pub fn sign<R: CryptoRng + ?Sized>(
        &self,
        identity: &IdentityKeyPair,
        owner: &Address,
        rng: &mut R,
    ) -> OneTimePreKey {
        let id = self.id();
        let key = *self.public();
        let message = prekey_message(LABEL_OPK, identity.public(), owner, id.0, key.as_bytes());
        OneTimePreKey { id, key, signature: identity.sign(&message, rng).into() }
    }
}

impl KemPreKeyPair {
    /// Signs this prekey as a batch of one. To sign many, use
    /// [`IdentityKeyPair::sign_one_time_kem_prekeys`].
    pub fn sign<R: CryptoRng + ?Sized>(
        &self,
        identity: &IdentityKeyPair,
        owner: &Address,
        rng: &mut R,
    ) -> KemPreKey {
        let id = self.id();
        let kind = self.kind();
        let key = self.public().clone();
        let label = kem_label(kind);
        let message = prekey_message(label, identity.public(), owner, id.0, &key.to_bytes());
        KemPreKey { id, kind, key, signature: identity.sign(&message, rng).into() }
    }
}

impl IdentityKeyPair {
    /// Signs one-time prekeys of the device `owner`, in batches of up to 16 that share a signature.
    /// Returns the keys in the same order.
    pub fn sign_one_time_prekeys<R: CryptoRng + ?Sized>(
        &self,
        owner: &Address,
        keys: Vec<(OneTimePreKeyId, OneTimePreKeyPublic)>,
        rng: &mut R,
    ) -> Vec<OneTimePreKey> {
        let leaves = keys
            .iter()
            .map(|(id, key)| prekey_message(LABEL_OPK, self.public(), owner, id.0, key.as_bytes()));
        let nodes = batch_nodes(self.public(), owner);
        let signatures = batch::sign(self, &nodes, &Vec::from_iter(leaves), rng);

        let signed = keys.into_iter().zip(signatures);
        signed.map(|((id, key), signature)| OneTimePreKey { id, key, signature }).collect()
    }

    /// Like [`sign_one_time_prekeys`](Self::sign_one_time_prekeys), for one-time KEM prekeys.
    pub fn sign_one_time_kem_prekeys<R: CryptoRng + ?Sized>(
        &self,
        owner: &Address,
        keys: Vec<(KemPreKeyId, KemPreKeyPublic)>,
        rng: &mut R,
    ) -> Vec<KemPreKey> {
        let leaves = keys.iter().map(|(id, key)| {
            prekey_message(LABEL_PQOPK, self.public(), owner, id.0, &key.to_bytes())
        });
        let nodes = batch_nodes(self.public(), owner);
        let signatures = batch::sign(self, &nodes, &Vec::from_iter(leaves), rng);

        let kind = KemPreKeyKind::OneTime;
        let signed = keys.into_iter().zip(signatures);
        signed.map(|((id, key), signature)| KemPreKey { id, kind, key, signature }).collect()
    }

    /// Signs the authentication key of the device `owner`.
    pub fn sign_authentication_key<R: CryptoRng + ?Sized>(
        &self,
        owner: &Address,
        key: &AuthenticationPublic,
        rng: &mut R,
    ) -> Signature {
        self.sign(&ak_message(self.public(), owner, key), rng)
    }
}

impl IdentityPublic {
    /// Verifies a signature of [`IdentityKeyPair::sign_authentication_key`].
    ///
    /// # Errors
    ///
    /// [`SignatureInvalid`] if this identity key has not signed `key` for `owner`.
    pub fn verify_authentication_key(
        &self,
        owner: &Address,
        key: &AuthenticationPublic,
        signature: &Signature,
    ) -> Result<(), SignatureInvalid> {
        self.verify(&ak_message(self, owner, key), signature)
    }
}

/// Starts a message to be signed with `owner(label)`, as in the module's formulas.
fn labelled(label: &str, identity: &IdentityPublic, owner: &Address) -> Writer {
    Writer::with_capacity(limits::USER_ID_MAX_BYTES + 160)
        .lp(label.as_bytes())
        .lp(owner.user())
        .u32(owner.device().0)
        .lp(identity.as_bytes())
}

fn spk_message(
    identity: &IdentityPublic,
    owner: &Address,
    id: SignedPreKeyId,
    (created, expires): (UnixSeconds, UnixSeconds),
    min_suite: Suite,
    key: &SignedPreKeyPublic,
) -> Vec<u8> {
    labelled(LABEL_SPK, identity, owner)
        .u32(id.0)
        .u64(created.0)
        .u64(expires.0)
        .u16(min_suite.number())
        .lp(key.as_bytes())
        .finish()
}

fn prekey_message(
    label: &str,
    identity: &IdentityPublic,
    owner: &Address,
    id: u32,
    key: &[u8],
) -> Vec<u8> {
    labelled(label, identity, owner).u32(id).lp(key).finish()
}

fn batch_nodes(identity: &IdentityPublic, owner: &Address) -> batch::Nodes {
    batch::Nodes { prefix: labelled(LABEL_BATCH, identity, owner).finish() }
}

/// Returns the label under which a KEM prekey is signed. Each kind has its own label, so that a
/// server cannot pass off a last-resort prekey as a one-time prekey, or the reverse.
fn kem_label(kind: KemPreKeyKind) -> &'static str {
    match kind {
        KemPreKeyKind::OneTime => LABEL_PQOPK,
        KemPreKeyKind::LastResort => LABEL_PQSPK,
    }
}

fn ak_message(identity: &IdentityPublic, owner: &Address, key: &AuthenticationPublic) -> Vec<u8> {
    labelled(LABEL_AK, identity, owner).lp(key.as_bytes()).finish()
}
