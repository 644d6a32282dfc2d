//! Public keys, in the form in which devices publish them, servers store them and senders fetch
//! them. These types validate nothing: neither lengths, nor curve points, nor signatures.

use alloc::{vec, vec::Vec};

use crate::{ByteString, OneTimePreKeyId, SignedPreKeyId, UnixSeconds};

// Binary formats encode the position of a variant, so never reorder or reuse one.
/// The algorithm and format of an identity key.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
#[cfg_attr(
    feature = "serde",
    derive(serde::Serialize, serde::Deserialize),
    serde(rename_all = "lowercase")
)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub enum IdentityKind {
    /// Ed25519, converted to X25519 for Diffie-Hellman.
    Ed25519,
    /// Curve25519, signing with XEdDSA. The device's keys are in libsignal's format; see
    /// [`PreKeyKind`](crate::PreKeyKind).
    Curve25519,
    /// ECDSA over P-256, for MLS. The key is a compressed or uncompressed point, encoded as in the
    /// device's KeyPackages.
    P256,
    /// ECDSA over P-384, for MLS.
    P384,
    /// ECDSA over P-521, for MLS.
    P521,
    /// Ed448, for MLS.
    Ed448,
    /// ML-DSA-44 (FIPS 204), for MLS.
    #[cfg_attr(feature = "serde", serde(rename = "ml-dsa-44"))]
    #[cfg_attr(feature = "openapi", schema(rename = "ml-dsa-44"))]
    MlDsa44,
    /// ML-DSA-65 (FIPS 204), for MLS.
    #[cfg_attr(feature = "serde", serde(rename = "ml-dsa-65"))]
    #[cfg_attr(feature = "openapi", schema(rename = "ml-dsa-65"))]
    MlDsa65,
    /// ML-DSA-87 (FIPS 204), for MLS.
    #[cfg_attr(feature = "serde", serde(rename = "ml-dsa-87"))]
    #[cfg_attr(feature = "openapi", schema(rename = "ml-dsa-87"))]
    MlDsa87,
    /// The key of any other library. Servers store and hand out all keys of the device as they
    /// are, and check neither their form nor their signatures.
    Opaque,
    /// A kind that this version does not know, in the reply of a newer server. No node accepts or
    /// stores it, so new variants may be added before it.
    #[cfg_attr(feature = "serde", serde(skip_deserializing))]
    Other,
}

/// An identity key (IK).
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct IdentityKey {
    /// The algorithm and format of the key.
    pub kind: IdentityKind,
    /// The public key. In libsignal's format it begins with a type byte.
    pub key: ByteString,
}

/// A signed prekey (SPK).
#[derive(Clone, PartialEq, Eq, Debug)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct SignedPreKey {
    /// The id under which the device stores the private key.
    pub id: SignedPreKeyId,
    /// The public key. In libsignal's format it begins with a type byte.
    pub key: ByteString,
    /// The creation time in Unix seconds, as it was signed. Only Oncekey's format has it.
    pub created: Option<UnixSeconds>,
    /// The expiry time in Unix seconds, as it was signed. Only Oncekey's format has it.
    pub expires: Option<UnixSeconds>,
    /// The identity key's signature. That of an opaque key may be empty.
    pub signature: ByteString,
    /// The last-resort KEM prekey in Oncekey's format, where the signed prekey's signature covers
    /// whether it is present. Other formats rotate it separately.
    pub kem: Option<KemPreKey>,
}

impl SignedPreKey {
    /// The KEM prekey that came with it, under the signed prekey's id.
    pub fn last_resort(&self) -> Option<OneTimePreKey> {
        let KemPreKey { key, signature } = self.kem.clone()?;
        Some(OneTimePreKey { id: OneTimePreKeyId(self.id.0), key, signature })
    }
}

/// The last-resort KEM prekey (PQSPK) in Oncekey's format. It has the id and the lifetime of its
/// signed prekey.
#[derive(Clone, PartialEq, Eq, Debug)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct KemPreKey {
    /// The public key of ML-KEM-1024, 1,568 bytes.
    pub key: ByteString,
    /// The identity key's signature.
    pub signature: ByteString,
}

/// A one-time prekey (OPK), or a last-resort prekey.
#[derive(Clone, PartialEq, Eq, Debug)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct OneTimePreKey {
    /// The id under which the device stores the private key; 0 for a key without one.
    pub id: OneTimePreKeyId,
    /// The public key, or a KeyPackage as an MLSMessage.
    pub key: ByteString,
    /// The identity key's signature. It is empty if the key is unsigned, or is a KeyPackage, which
    /// contains its own.
    pub signature: ByteString,
}

/// A device list, signed by the account key (UK).
#[derive(Clone, PartialEq, Eq, Debug)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct DeviceList {
    /// The account key.
    #[cfg_attr(feature = "openapi", schema(value_type = crate::openapi::PublicKey))]
    pub account_key: ByteString,
    /// The canonical bytes of the list: user, position in the chain, hash of the previous list,
    /// devices.
    pub list: ByteString,
    /// The account key's signature over the canonical bytes.
    #[cfg_attr(feature = "openapi", schema(value_type = crate::openapi::Signature))]
    pub signature: ByteString,
}

impl SignedPreKey {
    /// Makes a signed prekey with made-up keys, for tests and benchmarks. The same id always gets
    /// the same keys.
    pub fn sample(id: u32) -> Self {
        Self {
            id: SignedPreKeyId(id),
            key: [&[3; 28], &id.to_be_bytes()[..]].concat().into(),
            created: Some(UnixSeconds(1)),
            expires: Some(UnixSeconds(u32::MAX.into())),
            signature: vec![4; 64].into(),
            kem: Some(KemPreKey {
                key: [&[7; 28], &id.to_be_bytes()[..]].concat().into(),
                signature: vec![8; 64].into(),
            }),
        }
    }
}

impl OneTimePreKey {
    /// One-time prekeys of `device` with these ids and made-up keys.
    pub fn samples(device: u32, ids: impl IntoIterator<Item = u32>) -> Vec<Self> {
        let sample = |id: u32| Self {
            id: OneTimePreKeyId(id),
            key: [&[0xf5; 24], &device.to_be_bytes()[..], &id.to_be_bytes()].concat().into(),
            signature: vec![6; 64].into(),
        };
        ids.into_iter().map(sample).collect()
    }
}
