//! Keys as libsignal serializes them: a type byte, then the key.
//!
//! The identity key signs only these bytes (XEdDSA), not the user and the device. One-time prekeys for X25519 are
//! not signed.

use std::ops::RangeInclusive;

use oncekey_api::{Code, Problem};
use oncekey_types::{ByteString, DeviceId, PreKeyKind, key, plural};
use oncekey_x3dh::keys::{
    IdentityKind, IdentityPublic, KemPreKeyPublic, OneTimePreKeyPublic, SignedMessage,
    SignedPreKeyPublic,
};

use super::parse::{signature, valid_key};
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

/// The device ids that libsignal accepts.
const DEVICES: RangeInclusive<u32> = 1..=127;

/// Refuses a device that no sender could address.
pub(super) fn device(DeviceId(device): DeviceId) -> Result<(), Problem> {
    if DEVICES.contains(&device) {
        return Ok(());
    }
    let (first, last) = DEVICES.into_inner();
    let detail = format!(
        "libsignal cannot address the device {device}; register it with an id from {first} to {last}"
    );
    Err(Problem::with(Code::InvalidKey, detail, at("/identity_key/kind")))
}

pub(super) fn identity(key: &ByteString) -> Result<IdentityPublic, Problem> {
    let pointer = "/identity_key/key";
    let bare = bare(pointer, key, CURVE25519)?;
    valid_key(pointer, IdentityPublic::from_parts(IdentityKind::Curve25519, bare))
}

/// The identity key with these bytes, as a device registers it.
pub(super) fn identity_key(bare: &[u8]) -> key::IdentityKey {
    let key = ByteString([&[CURVE25519.type_byte], bare].concat());
    key::IdentityKey { kind: key::IdentityKind::Curve25519, key }
}

/// Checks a signed prekey, without its signatures if no `identity` is given.
pub(super) fn signed_prekey(
    identity: Option<&IdentityPublic>,
    given: &key::SignedPreKey,
) -> Result<(), Problem> {
    let pointer = "/signed_prekey/key";
    valid_key(pointer, SignedPreKeyPublic::from_bytes(bare(pointer, &given.key, CURVE25519)?))?;
    check_signature(identity, "/signed_prekey", &given.key, &given.signature)?;
    let Some(kem) = &given.kem else {
        let detail = "libsignal needs a KEM prekey in every bundle";
        return Err(Problem::with(Code::InvalidKey, detail, at("/signed_prekey/kem")));
    };
    kem_key("/signed_prekey/kem/key", &kem.key)?;
    check_signature(identity, "/signed_prekey/kem", &kem.key, &kem.signature)
}

/// Checks the form of a one-time prekey, and returns what the identity key must have signed, if anything. JSON pointers
/// in errors are relative to the prekey.
pub(super) fn one_time_prekey(
    kind: PreKeyKind,
    given: &key::OneTimePreKey,
) -> Result<Option<SignedMessage>, Problem> {
    match kind {
        PreKeyKind::X25519 => {
            let key = bare("/key", &given.key, CURVE25519)?;
            valid_key("/key", OneTimePreKeyPublic::from_bytes(key))?;
            if !given.signature.0.is_empty() {
                let detail = "libsignal's one-time prekeys of kind x25519 have no signature";
                return Err(Problem::with(Code::InvalidSignature, detail, at("/signature")));
            }
            Ok(None)
        }
        PreKeyKind::MlKem1024 => {
            kem_key("/key", &given.key)?;
            let signature = signature("/signature", &given.signature.0)?;
            Ok(Some(SignedMessage { message: given.key.0.clone(), signature }))
        }
        // `check::upload` passes KeyPackages to `mls`.
        PreKeyKind::KeyPackage(_) => Err(internal()),
    }
}

fn kem_key(pointer: &str, key: &ByteString) -> Result<(), Problem> {
    valid_key(pointer, KemPreKeyPublic::from_bytes(bare(pointer, key, ML_KEM_1024)?)).map(drop)
}

fn check_signature(
    identity: Option<&IdentityPublic>,
    pointer: &str,
    key: &ByteString,
    given: &ByteString,
) -> Result<(), Problem> {
    let pointer = format!("{pointer}/signature");
    let signature = signature(&pointer, &given.0)?;
    let verified = identity.map_or(Ok(()), |identity| identity.verify(&key.0, &signature));
    verified.map_err(|_| wrong_signature(&pointer))
}

pub(super) fn wrong_signature(pointer: &str) -> Problem {
    let detail = "the signature does not verify; it must cover the key with its type byte";
    Problem::with(Code::InvalidSignature, detail, at(pointer))
}

/// The key without its type byte.
fn bare<'a>(pointer: &str, key: &'a ByteString, expected: KeyType) -> Result<&'a [u8], Problem> {
    let KeyType { type_byte, length } = expected;
    let detail = match key.0.split_first() {
        Some((found, bare)) if *found == type_byte && key.0.len() == length => return Ok(bare),
        Some((found, _)) if *found != type_byte => {
            format!("the key has the type byte {found:#04x}, expected {type_byte:#04x}")
        }
        _ => {
            let found = key.0.len();
            format!("the key has {}, expected {length} with the type byte", plural(found, "byte"))
        }
    };
    Err(Problem::with(Code::InvalidKey, detail, at(pointer)))
}
