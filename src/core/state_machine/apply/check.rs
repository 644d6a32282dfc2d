//! Checks of the shape and size of commands. Each function is named after what it checks.
//!
//! They use only their arguments, and read nothing from storage. The server already rejects
//! malformed requests before it proposes them, but every replica repeats the checks, because they
//! keep each record within its size limit.

use std::collections::BTreeSet;

use oncekey_types::{
    ByteString, PreKeyKind,
    key::{OneTimePreKey, SignedPreKey},
    limits::{
        DEVICE_LIST_MAX_BYTES, DEVICES_PER_USER_MAX, IDENTITY_KEY_MAX_BYTES, KEY_PACKAGE_MAX_BYTES,
        KEY_PACKAGES_PER_FETCH_MAX_BYTES, POOL_MAX, POOL_MAX_BYTES, PREKEY_KINDS_MAX,
        PUBLIC_KEY_MAX_BYTES,
    },
};

use crate::{
    command::{DeviceList, Fetch, PoolUpload, PublishKeys},
    outcome::{Malformed, Refusal},
    record::account::{Account, DeviceEntry},
    retry::Retry,
};

fn signed_prekey(signed: &SignedPreKey) -> Result<(), Refusal> {
    key(&signed.key)?;
    optional_signature(&signed.signature)?;
    signed.kem.iter().flat_map(|kem| [&kem.key, &kem.signature]).try_for_each(key)
}

pub(super) fn publish(command: &PublishKeys) -> Result<(), Refusal> {
    within(&command.identity_key.key, IDENTITY_KEY_MAX_BYTES)?;
    command.signed_prekey.iter().try_for_each(signed_prekey)?;
    if let Some(authentication) = command.authentication() {
        key(&authentication.key)?;
        key(&authentication.signature)?;
    }
    command.device_list().into_iter().try_for_each(device_list)?;

    let mut kinds = BTreeSet::new();
    for pool in &command.pools {
        let is_repeated = !kinds.insert(pool.kind);
        if is_repeated || pool.last_resort.as_ref().is_some_and(|key| key.kind != pool.kind) {
            return Err(Refusal::Malformed { what: Malformed::Kinds });
        }
        if pool.one_time_prekeys.len() > POOL_MAX {
            return Err(Refusal::Malformed { what: Malformed::OneTimePreKeys });
        }
        pool.prekeys().try_for_each(|key| one_time_prekey(pool.kind, key))?;
    }

    Ok(())
}

fn one_time_prekey(kind: PreKeyKind, one_time: &OneTimePreKey) -> Result<(), Refusal> {
    match kind {
        PreKeyKind::KeyPackage(_) => within(&one_time.key, KEY_PACKAGE_MAX_BYTES)?,
        PreKeyKind::X25519 | PreKeyKind::MlKem1024 => key(&one_time.key)?,
    }
    optional_signature(&one_time.signature)
}

/// A signature may be empty, because not every kind of key is signed.
fn optional_signature(signature: &ByteString) -> Result<(), Refusal> {
    if signature.0.is_empty() { Ok(()) } else { key(signature) }
}

/// Refuses keys of the kind `new` if the device would then have too many pools.
pub(super) fn kinds(entry: &DeviceEntry, new: PreKeyKind) -> Result<(), Refusal> {
    let kinds = entry.pools.len() + usize::from(entry.pool(new).is_none());
    if kinds > PREKEY_KINDS_MAX {
        let limit = u32::try_from(PREKEY_KINDS_MAX).unwrap_or(u32::MAX);
        return Err(Refusal::TooManyKinds { limit });
    }
    Ok(())
}

/// Refuses an upload of KeyPackages that could make their pool, or the response to a fetch, too
/// large. `count` keys stay in the pool, and the `appended` ones are added.
///
/// It also updates the size of the largest KeyPackage in `entry`, which must already have the pool.
/// Both checks assume that every KeyPackage of a device is as large as its largest.
pub(super) fn key_package_bytes(
    account: &Account,
    entry: &mut DeviceEntry,
    upload: &PoolUpload,
    count: u32,
    appended: &[OneTimePreKey],
) -> Result<(), Refusal> {
    if !upload.kind.is_key_package() {
        return Ok(());
    }

    let lengths = upload.prekeys().map(|package| package.key.0.len() as u64);
    entry.largest_key_package = lengths.fold(entry.largest_key_package, u64::max);

    // The pool must stay within its size in bytes.
    let given = u32::try_from(appended.len()).unwrap_or(u32::MAX);
    let limit =
        u32::try_from(POOL_MAX_BYTES as u64 / entry.largest_key_package.max(1)).unwrap_or(u32::MAX);
    if given > limit.saturating_sub(count) {
        return Err(Refusal::PoolFull { kind: upload.kind, count, given, limit });
    }

    // The largest possible response must stay within its limit, too. It has one KeyPackage from
    // each pool of each of the user's devices.
    let others = account.devices.iter().filter(|other| other.device != entry.device);
    let bytes = others.chain([&*entry]).map(DeviceEntry::key_package_bytes).sum();
    let limit = KEY_PACKAGES_PER_FETCH_MAX_BYTES as u64;
    if bytes > limit { Err(Refusal::KeyPackagesTooLarge { bytes, limit }) } else { Ok(()) }
}

pub(super) fn device_list(list: &DeviceList) -> Result<(), Refusal> {
    key(&list.signed.account_key)?;
    key(&list.signed.signature)?;
    for listed in &list.devices {
        key(&listed.identity_key.key)?;
        key(&listed.authentication_key)?;
    }

    let bytes = list.signed.list.0.len();
    if bytes == 0 || bytes > DEVICE_LIST_MAX_BYTES || list.devices.len() > DEVICES_PER_USER_MAX {
        return Err(Refusal::Malformed { what: Malformed::DeviceList });
    }
    Ok(())
}

pub(super) fn fetch(command: &Fetch) -> Result<(), Refusal> {
    if command.kinds.len() > PREKEY_KINDS_MAX || !command.kinds.is_sorted_by(|a, b| a < b) {
        return Err(Refusal::Malformed { what: Malformed::Kinds });
    }

    let Some(devices) = command.devices.listed() else { return Ok(()) };
    let is_sorted = devices.is_sorted_by(|a, b| a < b);
    if devices.is_empty() || devices.len() > DEVICES_PER_USER_MAX || !is_sorted {
        return Err(Refusal::Malformed { what: Malformed::Devices });
    }
    Ok(())
}

/// Whether `retry` is no larger than one that a fetch can produce. A larger one might not fit in a
/// record.
pub(super) fn is_within_limits(Retry { params, issued, .. }: &Retry) -> bool {
    issued.len().max(params.devices.listed().map_or(0, <[_]>::len)) <= DEVICES_PER_USER_MAX
        && params.kinds.len() <= PREKEY_KINDS_MAX
        && issued.iter().all(|issued| issued.one_time_prekeys.len() <= PREKEY_KINDS_MAX)
}

/// Refuses a number that is more than `max` above `last`, so that a single write cannot exhaust the
/// sequence.
pub(super) fn jump(given: u64, last: u64, max: u64) -> Result<(), Refusal> {
    let highest = last.saturating_add(max);
    if given > highest {
        return Err(Refusal::NumberTooHigh { given, highest });
    }
    Ok(())
}

fn key(bytes: &ByteString) -> Result<(), Refusal> {
    within(bytes, PUBLIC_KEY_MAX_BYTES)
}

fn within(bytes: &ByteString, max_bytes: usize) -> Result<(), Refusal> {
    if bytes.0.is_empty() || bytes.0.len() > max_bytes {
        return Err(Refusal::Malformed { what: Malformed::Key });
    }
    Ok(())
}
