//! Converts keys between the types of `oncekey-x3dh` and those of the HTTP API. Parsing validates
//! lengths and curve points; [`Bundle::verify`] checks the signatures later.

use oncekey_api::{
    bundle::{Bundle as WireBundle, BundledPreKey, OneTimePreKeyStatus},
    keys,
};
use oncekey_types::{ByteString, OneTimePreKeyId, PreKeyKind, UserId, key, limits};
use oncekey_x3dh::{
    Address, Bundle, Suite,
    keys::{
        IdentityKind, IdentityPublic, KemPreKeyId, KemPreKeyKind, KemPreKeyPublic, KeyError,
        OneTimePreKeyPublic, Signature, SignedPreKeyPublic,
    },
    prekey::{BatchSignature, KemPreKey, OneTimePreKey, SignedPreKey},
};

/// Why a bundle in a server's reply cannot be parsed. Its signatures have not been looked at.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum BundleMalformed {
    /// A key has the wrong length or is not a valid point.
    #[error(transparent)]
    Key(#[from] KeyError),
    /// A signature has a length that no signature of its kind of key has.
    #[error("a signature has the wrong length")]
    SignatureLength,
    /// The bundle has a one-time prekey although its status says that none was issued, or the other
    /// way round.
    #[error("the one-time prekey contradicts its status")]
    Status,
    /// The device's keys are for libsignal or MLS.
    #[error("the device uses another protocol")]
    ProtocolMismatch,
}

/// The status of the X25519 one-time prekey of a bundle.
pub fn one_time_prekey_status(wire: &WireBundle) -> OneTimePreKeyStatus {
    let one_time = wire.one_time_prekeys.iter().find(|bundled| bundled.kind == PreKeyKind::X25519);
    one_time.map_or(OneTimePreKeyStatus::Exhausted, |bundled| bundled.status)
}

pub fn identity(key: &IdentityPublic) -> key::IdentityKey {
    key::IdentityKey {
        kind: match key.kind() {
            IdentityKind::Ed25519 => key::IdentityKind::Ed25519,
            IdentityKind::Curve25519 => key::IdentityKind::Curve25519,
        },
        key: (*key.as_bytes()).into(),
    }
}

fn parse_identity(wire: &key::IdentityKey) -> Result<IdentityPublic, BundleMalformed> {
    match wire.kind {
        key::IdentityKind::Ed25519 => Ok(IdentityPublic::from_ed25519(&wire.key.0)?),
        _ => Err(BundleMalformed::ProtocolMismatch),
    }
}

pub fn signed_prekey(spk: &SignedPreKey) -> keys::SignedPreKey {
    keys::SignedPreKey {
        id: spk.id,
        key: (*spk.key.as_bytes()).into(),
        created: Some(spk.created),
        expires: Some(spk.expires),
        signature: (*spk.signature.as_bytes()).into(),
    }
}

pub fn one_time_prekey(opk: &OneTimePreKey) -> keys::PreKey {
    keys::PreKey {
        id: Some(opk.id.0),
        key: (*opk.key.as_bytes()).into(),
        signature: opk.signature.to_bytes().into(),
    }
}

/// A one-time KEM prekey has an `id`, and a last-resort one has none.
pub fn kem_prekey(id: Option<OneTimePreKeyId>, kem: &KemPreKey) -> keys::PreKey {
    keys::PreKey {
        id: id.map(|id| id.0),
        key: kem.key.to_bytes().into(),
        signature: kem.signature.to_bytes().into(),
    }
}

/// Converts the KEM prekey id of an initial message to the id under which the servers store that
/// one-time prekey. Returns `None` for a last-resort prekey.
pub fn one_time_kem_id(id: KemPreKeyId) -> Option<OneTimePreKeyId> {
    let stored = OneTimePreKeyId(id.0 & limits::PREKEY_ID_MAX);
    if KemPreKeyId::one_time(stored) == id { Some(stored) } else { None }
}

pub fn signature(bytes: &ByteString) -> Option<Signature> {
    bytes.to_array().map(Signature::from_bytes)
}

fn batch_signature(bytes: &ByteString) -> Result<BatchSignature, BundleMalformed> {
    BatchSignature::from_bytes(&bytes.0).map_err(|_| BundleMalformed::SignatureLength)
}

/// Parses the bundle of a device of `user`, from a fetch of both `x25519` and `ml-kem-1024`.
///
/// # Errors
///
/// [`BundleMalformed`] if a key or the length of a signature is invalid, a prekey contradicts its
/// status, or the device uses libsignal or MLS.
pub fn bundle(user: &UserId, wire: &WireBundle) -> Result<Bundle, BundleMalformed> {
    let identity = parse_identity(&wire.identity_key)?;
    let spk = wire.signed_prekey.as_ref().ok_or(BundleMalformed::ProtocolMismatch)?;

    let is_contradiction = |bundled: &BundledPreKey| {
        (bundled.status == OneTimePreKeyStatus::Issued) != bundled.prekey.is_some()
    };
    if wire.one_time_prekeys.iter().any(is_contradiction) {
        return Err(BundleMalformed::Status);
    }

    let one_time_prekey = match wire.issued(PreKeyKind::X25519) {
        Some(opk) => Some(OneTimePreKey {
            id: opk.id,
            key: OneTimePreKeyPublic::from_bytes(&opk.key.0)?,
            signature: batch_signature(&opk.signature)?,
        }),
        None => None,
    };

    let kem_prekey =
        match (wire.issued(PreKeyKind::MlKem1024), wire.last_resort(PreKeyKind::MlKem1024)) {
            (Some(kem), _) => Some(KemPreKey {
                id: KemPreKeyId::one_time(kem.id),
                kind: KemPreKeyKind::OneTime,
                key: KemPreKeyPublic::from_bytes(&kem.key.0)?,
                signature: batch_signature(&kem.signature)?,
            }),
            (None, Some(kem)) => Some(KemPreKey {
                id: KemPreKeyId::last_resort(spk.id),
                kind: KemPreKeyKind::LastResort,
                key: KemPreKeyPublic::from_bytes(&kem.key.0)?,
                signature: signature(&kem.signature)
                    .ok_or(BundleMalformed::SignatureLength)?
                    .into(),
            }),
            (None, None) => None,
        };

    Ok(Bundle {
        owner: Address::new(user, wire.device),
        identity,
        signed_prekey: SignedPreKey {
            id: spk.id,
            key: SignedPreKeyPublic::from_bytes(&spk.key.0)?,
            created: spk.created.ok_or(BundleMalformed::ProtocolMismatch)?,
            expires: spk.expires.ok_or(BundleMalformed::ProtocolMismatch)?,
            // The suite is inferred and not sent. If a server removes the KEM prekey, we infer the
            // wrong suite, and the signature, which covers the suite, fails.
            min_suite: if kem_prekey.is_some() { Suite::Pqxdh } else { Suite::X3dh },
            signature: signature(&spk.signature).ok_or(BundleMalformed::SignatureLength)?,
        },
        one_time_prekey,
        kem_prekey,
    })
}
