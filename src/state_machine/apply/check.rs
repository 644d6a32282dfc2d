//! Checks that do not depend on the state. The server makes the same checks before it proposes.

use oncekey_types::{
    ByteString, OneTimePreKeyId, PreKeyKind,
    key::{OneTimePreKey, SignedPreKey},
    limits::{
        DEVICE_LIST_MAX_BYTES, DEVICES_PER_USER_MAX, ID_JUMP_MAX, PREKEY_KINDS_MAX,
        PUBLIC_KEY_MAX_BYTES, UPLOAD_MAX,
    },
};

use crate::{
    command::{AddOneTimePreKeys, DeviceInfo, DeviceList, Fetch, Register},
    outcome::{Malformed, Refusal},
    record::account::DeviceEntry,
    retry::Retry,
};

pub(super) fn register(command: &Register) -> Result<(), Refusal> {
    key(&command.info.identity_key.key)?;
    if !(command.authentication_key.0.is_empty() && command.authentication_signature.0.is_empty()) {
        key(&command.authentication_key)?;
        key(&command.authentication_signature)?;
    }
    command.info.signed_prekey.as_ref().map_or(Ok(()), signed_prekey)?;
    one_time_prekeys(&command.one_time_prekeys)?;
    command.device_list.as_ref().map_or(Ok(()), device_list)
}

pub(super) fn signed_prekey(signed: &SignedPreKey) -> Result<(), Refusal> {
    key(&signed.key)?;
    key(&signed.signature)?;
    signed.kem.iter().flat_map(|kem| [&kem.key, &kem.signature]).try_for_each(key)
}

pub(super) fn upload(command: &AddOneTimePreKeys) -> Result<(), Refusal> {
    if command.one_time_prekeys.is_empty() && command.last_resort.is_none() {
        return Err(Refusal::Malformed { what: Malformed::OneTimePreKeys });
    }
    command.last_resort.as_ref().map_or(Ok(()), |it| one_time_prekey(&it.prekey))?;
    one_time_prekeys(&command.one_time_prekeys)
}

fn one_time_prekeys(keys: &[OneTimePreKey]) -> Result<(), Refusal> {
    if keys.len() > UPLOAD_MAX {
        return Err(Refusal::Malformed { what: Malformed::OneTimePreKeys });
    }
    keys.iter().try_for_each(one_time_prekey)
}

/// The signature may be empty, because not every kind of key is signed.
fn one_time_prekey(one_time: &OneTimePreKey) -> Result<(), Refusal> {
    key(&one_time.key)?;
    if one_time.signature.0.is_empty() { Ok(()) } else { key(&one_time.signature) }
}

/// Refuses one-time prekeys that equal a reusable key of the device, because every sender gets that one.
pub(super) fn not_reusable(info: &DeviceInfo, keys: &[OneTimePreKey]) -> Result<(), Refusal> {
    let signed = info.signed_prekey.iter();
    let signed = signed.flat_map(|it| it.kem.iter().map(|kem| &kem.key).chain([&it.key]));
    let reusable: Vec<_> = signed.chain(info.last_resort.iter().map(|it| &it.prekey.key)).collect();
    let ids: Vec<_> =
        keys.iter().filter(|key| reusable.contains(&&key.key)).map(|key| key.id).collect();
    if ids.is_empty() { Ok(()) } else { Err(Refusal::OneTimePreKeysReused { ids }) }
}

/// A device must not have too many pools.
pub(super) fn kinds(entry: &DeviceEntry, new: PreKeyKind) -> Result<(), Refusal> {
    let kinds = entry.pools.len() + usize::from(entry.pool(new).is_none());
    match u32::try_from(PREKEY_KINDS_MAX) {
        Ok(limit) if kinds > PREKEY_KINDS_MAX => Err(Refusal::TooManyKinds { limit }),
        _ => Ok(()),
    }
}

pub(super) fn device_list(list: &DeviceList) -> Result<(), Refusal> {
    let bytes = list.signed.list.0.len();
    key(&list.signed.account_key)?;
    key(&list.signed.signature)?;
    let mut keys =
        list.devices.iter().flat_map(|it| [&it.identity_key.key, &it.authentication_key]);
    keys.try_for_each(key)?;
    if bytes == 0 || bytes > DEVICE_LIST_MAX_BYTES || list.devices.len() > DEVICES_PER_USER_MAX {
        return Err(Refusal::Malformed { what: Malformed::DeviceList });
    }
    Ok(())
}

pub(super) fn fetch(command: &Fetch) -> Result<(), Refusal> {
    if command.kinds.len() > PREKEY_KINDS_MAX || !command.kinds.is_sorted_by(|a, b| a < b) {
        return Err(Refusal::Malformed { what: Malformed::Kinds });
    }
    let Some(devices) = &command.devices else { return Ok(()) };
    let is_sorted = devices.is_sorted_by(|a, b| a < b);
    if devices.is_empty() || devices.len() > DEVICES_PER_USER_MAX || !is_sorted {
        return Err(Refusal::Malformed { what: Malformed::Devices });
    }
    Ok(())
}

/// Whether a fetch could have left `retry`, as far as its size goes. Larger ones might not fit in a record.
pub(super) fn is_within_limits(Retry { params, issued, .. }: &Retry) -> bool {
    issued.len().max(params.devices.as_ref().map_or(0, Vec::len)) <= DEVICES_PER_USER_MAX
        && params.kinds.len() <= PREKEY_KINDS_MAX
        && issued.iter().all(|issued| issued.one_time_prekeys.len() <= PREKEY_KINDS_MAX)
}

/// One write must not use up the numbers above `last`.
pub(super) fn jump(given: u64, last: u64, max: u64) -> Result<(), Refusal> {
    let highest = last.saturating_add(max);
    if given > highest {
        return Err(Refusal::NumberTooHigh { given, highest });
    }
    Ok(())
}

/// Ids must be in ascending order and above `highest`, but not far.
pub(super) fn ascending_ids(
    keys: &[OneTimePreKey],
    highest: Option<OneTimePreKeyId>,
) -> Result<(), Refusal> {
    if let Some(last) = keys.iter().map(|key| key.id.0).max() {
        jump(last.into(), highest.map_or(0, |highest| highest.0.into()), ID_JUMP_MAX)?;
    }
    let mut last = highest;
    let mut conflicts = Vec::new();
    for key in keys {
        if last.is_none_or(|last| last < key.id) {
            last = Some(key.id);
        } else {
            conflicts.push(key.id);
        }
    }
    if conflicts.is_empty() {
        return Ok(());
    }
    let highest = highest.unwrap_or(OneTimePreKeyId(0));
    Err(Refusal::OneTimePreKeyIdsNotGrowing { conflicts, highest })
}

fn key(bytes: &ByteString) -> Result<(), Refusal> {
    if bytes.0.is_empty() || bytes.0.len() > PUBLIC_KEY_MAX_BYTES {
        return Err(Refusal::Malformed { what: Malformed::Key });
    }
    Ok(())
}
