//! Keys of a library that we do not know. We check only their lengths, as Matrix's and Wire's
//! servers do, and leave everything else to the senders.
//!
//! The JSON pointer in an error is relative to the value that the function checks. The caller adds
//! the path to that value.

use std::ops::RangeInclusive;

use oncekey_api::{
    Code, Problem,
    keys::{PoolKeys, PreKey, SignedPreKey},
};
use oncekey_state_machine::command::{LastResort, PoolUpload};
use oncekey_types::{
    ByteString, OneTimePreKeyId, UnixSeconds, key,
    limits::{IDENTITY_KEY_MAX_BYTES, OPAQUE_SIGNATURE_MAX_BYTES, PUBLIC_KEY_MAX_BYTES},
    plural,
};

use super::parse::{check_ids, invalid_key, prekey_pointer, within};

pub(super) fn identity(key: &ByteString) -> Result<(), Problem> {
    check_length("/identity_key/key", key, 1..=IDENTITY_KEY_MAX_BYTES)
}

pub(super) fn signed_prekey(given: SignedPreKey) -> Result<key::SignedPreKey, Problem> {
    let SignedPreKey { id, key, signature, created: None, expires: None } = given else {
        let detail = "an opaque signed prekey has no dates; leave out `created` and `expires`";
        return Err(Problem::new(Code::InvalidBody, detail));
    };

    check_lengths(&key, &signature)?;
    Ok(key::SignedPreKey { id, key, signature, created: None, expires: None, kem: None })
}

pub(super) fn pool(given: PoolKeys) -> Result<PoolUpload, Problem> {
    let PoolKeys { kind, one_time_prekeys, last_resort, replace, rationed } = given;
    if kind.is_key_package() {
        let detail = "opaque keys go into the pools x25519 and ml-kem-1024; to publish \
                      KeyPackages, register the kind of their signature key";
        return Err(invalid_key("/kind", detail));
    }

    // The last-resort prekey may share its id with a one-time prekey.
    check_ids(&one_time_prekeys, None)?;

    let numbered = one_time_prekeys.into_iter().enumerate();
    let checked = numbered.map(|(position, given)| within(prekey_pointer(position), prekey(given)));
    let one_time_prekeys = checked.collect::<Result<_, _>>()?;

    let last_resort = within("/last_resort", last_resort.map(prekey).transpose())?;
    let last_resort =
        last_resort.map(|prekey| LastResort { kind, prekey, expires: UnixSeconds(u64::MAX) });
    Ok(PoolUpload { kind, replace, rationed, one_time_prekeys, expires: Vec::new(), last_resort })
}

fn prekey(PreKey { id, key, signature }: PreKey) -> Result<key::OneTimePreKey, Problem> {
    check_lengths(&key, &signature)?;
    Ok(key::OneTimePreKey { id: OneTimePreKeyId(id.unwrap_or(0)), key, signature })
}

fn check_lengths(key: &ByteString, signature: &ByteString) -> Result<(), Problem> {
    check_length("/key", key, 1..=PUBLIC_KEY_MAX_BYTES)?;
    check_length("/signature", signature, 0..=OPAQUE_SIGNATURE_MAX_BYTES)
}

fn check_length(
    pointer: &str,
    bytes: &ByteString,
    allowed: RangeInclusive<usize>,
) -> Result<(), Problem> {
    if allowed.contains(&bytes.0.len()) {
        return Ok(());
    }

    let (min, max) = allowed.into_inner();
    let detail =
        format!("it has {}, but {min} to {max} are allowed", plural(bytes.0.len(), "byte"));
    Err(invalid_key(pointer, detail))
}
