//! Keys as libsignal serializes them: a type byte, then the key.
//!
//! The identity key signs only these bytes (XEdDSA), not the user and the device. One-time prekeys
//! for X25519 are not signed. The old libsignal-protocol libraries use the same format, without
//! Kyber.
//!
//! The JSON pointer in an error is relative to the value that the function checks. The caller adds
//! the path to that value.

use oncekey_api::{
    Code, Problem,
    keys::{PoolKeys, PreKey, SignedPreKey},
};
use oncekey_state_machine::command::{LastResort, PoolUpload};
use oncekey_types::{ByteString, PreKeyKind, UnixSeconds, key, plural};
use oncekey_x3dh::keys::{
    IdentityKind, IdentityPublic, KemPreKeyPublic, OneTimePreKeyPublic, Signature,
    SignedPreKeyPublic,
};

use super::parse::{check_ids, invalid_key, prekey_pointer, signature, valid_key, with_id, within};
use crate::http::reply::{at, internal};

/// How libsignal serializes one type of key.
#[derive(Clone, Copy)]
struct KeyType {
    type_byte: u8,
    /// The length in bytes, including the type byte.
    length: usize,
}

const CURVE25519: KeyType = KeyType { type_byte: 0x05, length: 33 };
const ML_KEM_1024: KeyType = KeyType { type_byte: 0x08, length: 1569 };

pub(super) fn identity(key: &ByteString) -> Result<IdentityPublic, Problem> {
    let pointer = "/identity_key/key";
    let bare = bare(pointer, key, CURVE25519)?;
    valid_key(pointer, IdentityPublic::from_parts(IdentityKind::Curve25519, bare))
}

/// Adds the type byte to a `bare` identity key, which gives the form in which a device publishes
/// it.
pub(super) fn identity_key(bare: &[u8]) -> key::IdentityKey {
    let key = ByteString([&[CURVE25519.type_byte], bare].concat());
    key::IdentityKey { kind: key::IdentityKind::Curve25519, key }
}

pub(super) fn signed_prekey(
    identity: &IdentityPublic,
    given: SignedPreKey,
) -> Result<key::SignedPreKey, Problem> {
    if given.created.is_some() || given.expires.is_some() {
        let detail = "libsignal's signed prekeys have no dates; leave out `created` and `expires`";
        return Err(Problem::new(Code::InvalidBody, detail));
    }
    valid_key("/key", SignedPreKeyPublic::from_bytes(bare("/key", &given.key, CURVE25519)?))?;
    check_signature(identity, &given.key, &given.signature)?;

    let SignedPreKey { id, key, signature, .. } = given;
    Ok(key::SignedPreKey { id, key, signature, created: None, expires: None, kem: None })
}

/// Checks the one-time prekeys and the last-resort prekey that a device publishes for one pool.
pub(super) fn pool(identity: &IdentityPublic, given: PoolKeys) -> Result<PoolUpload, Problem> {
    let kind = given.kind;
    if kind.is_key_package() {
        let detail =
            "an identity key of libsignal cannot sign KeyPackages; register another device for MLS";
        return Err(invalid_key("/kind", detail));
    }
    check_ids(&given.one_time_prekeys, given.last_resort.as_ref())?;

    let verified =
        if kind.is_kem() { count_verified(identity, &given.one_time_prekeys) } else { 0 };
    let mut one_time_prekeys = Vec::new();
    for (position, prekey) in given.one_time_prekeys.into_iter().enumerate() {
        let pointer = prekey_pointer(position);
        let prekey = within(&pointer, with_id(prekey))?;
        within(&pointer, one_time_prekey(kind, &prekey))?;
        if kind.is_kem() && position >= verified {
            within(&pointer, check_signature(identity, &prekey.key, &prekey.signature))?;
        }
        one_time_prekeys.push(prekey);
    }

    let last_resort = given.last_resort.map(|prekey| last_resort(identity, kind, prekey));
    let last_resort = within("/last_resort", last_resort.transpose())?;
    Ok(PoolUpload {
        kind,
        replace: given.replace,
        rationed: given.rationed,
        one_time_prekeys,
        expires: Vec::new(),
        last_resort,
    })
}

fn last_resort(
    identity: &IdentityPublic,
    kind: PreKeyKind,
    given: PreKey,
) -> Result<LastResort, Problem> {
    if !kind.is_kem() {
        let detail =
            "x25519 has no last-resort prekey, because the signed prekey is enough; leave it out";
        return Err(invalid_key("", detail));
    }

    kem_key(&given.key)?;
    check_signature(identity, &given.key, &given.signature)?;
    Ok(LastResort { kind, prekey: with_id(given)?, expires: UnixSeconds(u64::MAX) })
}

/// Checks the form of a one-time prekey. The caller verifies the signature of a KEM prekey.
pub(super) fn one_time_prekey(kind: PreKeyKind, given: &key::OneTimePreKey) -> Result<(), Problem> {
    match kind {
        PreKeyKind::X25519 => {
            let key = bare("/key", &given.key, CURVE25519)?;
            valid_key("/key", OneTimePreKeyPublic::from_bytes(key))?;
            if !given.signature.0.is_empty() {
                let detail = "libsignal's one-time prekeys of kind x25519 have no signature";
                return Err(Problem::with(Code::InvalidSignature, detail, at("/signature")));
            }
            Ok(())
        }
        PreKeyKind::MlKem1024 => kem_key(&given.key),
        // `pool` has refused KeyPackages.
        PreKeyKind::KeyPackage(_) => Err(internal()),
    }
}

fn kem_key(key: &ByteString) -> Result<(), Problem> {
    valid_key("/key", KemPreKeyPublic::from_bytes(bare("/key", key, ML_KEM_1024)?)).map(drop)
}

/// How many of the `prekeys` come before the first whose signature is malformed or wrong.
fn count_verified(identity: &IdentityPublic, prekeys: &[PreKey]) -> usize {
    let signed = prekeys.iter().map_while(|prekey| {
        Some((&prekey.key.0[..], Signature::from_bytes(prekey.signature.0[..].try_into().ok()?)))
    });
    identity.count_verified(&signed.collect::<Vec<_>>())
}

fn check_signature(
    identity: &IdentityPublic,
    key: &ByteString,
    given: &ByteString,
) -> Result<(), Problem> {
    let signature = signature("/signature", &given.0)?;
    identity.verify(&key.0, &signature).map_err(|_| wrong_signature())
}

fn wrong_signature() -> Problem {
    let detail = "the signature does not verify; the device's identity key must sign the key with its type byte";
    Problem::with(Code::InvalidSignature, detail, at("/signature"))
}

/// Checks the length and the type byte of `key`, and returns the key without that byte.
fn bare<'a>(pointer: &str, key: &'a ByteString, expected: KeyType) -> Result<&'a [u8], Problem> {
    let KeyType { type_byte, length } = expected;
    let detail = match key.0.split_first() {
        Some((found, bare)) if *found == type_byte && key.0.len() == length => return Ok(bare),
        Some((found, _)) if key.0.len() == length => {
            format!("the key has the type byte {found:#04x}, expected {type_byte:#04x}")
        }
        _ => {
            let found = key.0.len();
            format!("the key has {}, expected {length} with the type byte", plural(found, "byte"))
        }
    };
    Err(invalid_key(pointer, detail))
}
