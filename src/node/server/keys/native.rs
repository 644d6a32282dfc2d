//! Checks prekeys in Oncekey's own format, in which a signature covers the key, its id, the user
//! and the device id.

use oncekey_api::{Code, Problem};
use oncekey_types::{PreKeyKind, UnixSeconds, key};
use oncekey_x3dh::{
    Address, Suite,
    keys::{
        IdentityPublic, KemPreKeyId, KemPreKeyKind, KemPreKeyPublic, OneTimePreKeyPublic,
        SignedMessage, SignedPreKeyPublic,
    },
    prekey::{BatchSignature, KemPreKey, OneTimePreKey, SignedPreKey},
};

use super::parse::{signature, valid_key, verify};
use crate::http::reply::{at, internal};

/// Checks a signed prekey and the last-resort KEM prekey that may come with it. The signatures are
/// verified only if an `identity` is given.
pub(super) fn signed_prekey(
    owner: &Address,
    identity: Option<&IdentityPublic>,
    given: &key::SignedPreKey,
    now: UnixSeconds,
) -> Result<(), Problem> {
    let undated = || {
        let detail = "the signed prekey needs `created` and `expires`, as they were signed";
        Problem::with(Code::InvalidBody, detail, at("/signed_prekey"))
    };
    let created = given.created.ok_or_else(undated)?;
    let expires = given.expires.ok_or_else(undated)?;
    if expires <= now || expires <= created {
        let detail = "the signed prekey has expired, or expires before it was created";
        return Err(Problem::with(Code::InvalidValidity, detail, at("/signed_prekey/expires")));
    }

    let parsed = SignedPreKey {
        id: given.id,
        key: valid_key("/signed_prekey/key", SignedPreKeyPublic::from_bytes(&given.key.0))?,
        created,
        expires,
        min_suite: if given.kem.is_some() { Suite::Pqxdh } else { Suite::X3dh },
        signature: signature("/signed_prekey/signature", &given.signature.0)?,
    };
    if let Some(identity) = identity {
        verify("/signed_prekey/signature", parsed.verify(identity, owner))?;
    }

    let Some(kem) = &given.kem else { return Ok(()) };
    if kem.id.is_some_and(|id| id.0 != given.id.0) {
        let detail = "the KEM prekey must have the id of its signed prekey";
        return Err(Problem::with(Code::InvalidKey, detail, at("/signed_prekey/kem/id")));
    }

    let parsed = KemPreKey {
        id: KemPreKeyId::last_resort(given.id),
        kind: KemPreKeyKind::LastResort,
        key: valid_key("/signed_prekey/kem/key", KemPreKeyPublic::from_bytes(&kem.key.0))?,
        signature: signature("/signed_prekey/kem/signature", &kem.signature.0)?.into(),
    };
    match identity {
        Some(identity) => verify("/signed_prekey/kem/signature", parsed.verify(identity, owner)),
        None => Ok(()),
    }
}

/// Checks the format of a one-time prekey, and returns the message that `identity` must have
/// signed: the Merkle root of the prekey's batch. JSON pointers in errors are relative to the
/// prekey.
pub(super) fn one_time_prekey(
    owner: &Address,
    identity: &IdentityPublic,
    kind: PreKeyKind,
    given: &key::OneTimePreKey,
) -> Result<SignedMessage, Problem> {
    let signature = BatchSignature::from_bytes(&given.signature.0).map_err(|error| {
        Problem::with(Code::InvalidSignature, error.to_string(), at("/signature"))
    })?;

    match kind {
        PreKeyKind::X25519 => {
            let key = valid_key("/key", OneTimePreKeyPublic::from_bytes(&given.key.0))?;
            Ok(OneTimePreKey { id: given.id, key, signature }.signed_message(identity, owner))
        }
        PreKeyKind::MlKem1024 => {
            let parsed = KemPreKey {
                id: KemPreKeyId::one_time(given.id),
                kind: KemPreKeyKind::OneTime,
                key: valid_key("/key", KemPreKeyPublic::from_bytes(&given.key.0))?,
                signature,
            };
            Ok(parsed.signed_message(identity, owner))
        }
        // `check::one_time_prekeys` has refused KeyPackages.
        PreKeyKind::KeyPackage(_) => Err(internal()),
    }
}
