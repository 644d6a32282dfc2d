//! Access to the record codec for fuzz targets.

use oncekey_tlog::{Entry, Hash, map::Branch};
use oncekey_types::{HashRange, UserHash, UserId};

use crate::{
    command::{DeviceList, ListVersion},
    record::{
        Key as _, Kind, Value,
        account::Account,
        callers::CallerOverflow,
        count::NetCount,
        device::Device,
        erased::{Erased, ErasedKey},
        former::FormerDevices,
        idempotency::IdempotencyRecord,
        ingest::PendingIngest,
        meta::Meta,
        pool::PreKeyChunk,
        pool_index::PoolIndex,
        scan,
        tlog::{QueuedHash, Tlog, UnpublishedLists},
        tombstones::Tombstones,
        used_keys::{Role, Unswept},
    },
    state::{Changes, ReadFault, StateScan},
};

/// Decodes the value of a record and encodes it again. Returns `None` if the record is invalid.
pub fn record_again(key: &[u8], value: &[u8]) -> Option<Vec<u8>> {
    let kind = Kind::of(key)?;
    kind.check(key, value).ok()?;

    match kind {
        Kind::Meta => again::<Meta>(value),
        Kind::Account => again::<Account>(value),
        Kind::DeviceList => again::<DeviceList>(value),
        Kind::Device => again::<Device>(value),
        Kind::PreKeyChunk => again::<PreKeyChunk>(value),
        Kind::Idempotency => again::<IdempotencyRecord>(value),
        Kind::UsedKey => again::<Role>(value),
        Kind::TlogQueue => again::<QueuedHash>(value),
        Kind::Tlog => again::<Tlog>(value),
        Kind::TlogEntry => again::<Entry>(value),
        Kind::TlogTree => again::<Hash>(value),
        Kind::TlogMap => again::<Branch>(value),
        Kind::TlogListed => again::<ListVersion>(value),
        Kind::CallerOverflow => again::<CallerOverflow>(value),
        Kind::PendingIngest => again::<PendingIngest>(value),
        Kind::FormerDevices => again::<FormerDevices>(value),
        Kind::QueuedName => again::<UserId>(value),
        Kind::Erased => again::<Erased>(value),
        Kind::NetCount => again::<NetCount>(value),
        Kind::TlogUnpublished => again::<UnpublishedLists>(value),
        Kind::PoolIndex => again::<PoolIndex>(value),
        Kind::Unswept => again::<Unswept>(value),
        Kind::Tombstones => again::<Tombstones>(value),
    }
}

fn again<V: Value>(value: &[u8]) -> Option<Vec<u8>> {
    let mut bytes = Vec::new();
    V::from_bytes(value).ok()?.append_to(&mut bytes);
    Some(bytes)
}

/// Returns a change that adds a well-formed record under this user `hash`. The record affects no
/// outcome, so a test can use it to make one replica differ from the others.
pub fn stray_record(hash: u32) -> Changes {
    let mut value = Vec::new();
    Erased::default().append_to(&mut value);
    Changes(vec![(ErasedKey(UserHash(hash)).to_bytes(), Some(value))])
}

/// Whether `state` has a [`stray_record`]. That is a record of erased users without any user, which
/// no real erasure writes.
///
/// # Errors
///
/// Returns a [`ReadFault`] if the storage engine fails.
pub fn has_stray_record(state: &impl StateScan) -> Result<bool, ReadFault> {
    let stray_value = stray_record(0).0.pop().and_then(|(_, value)| value);
    let mut records = scan::Scan::of([scan::keys(Kind::Erased, HashRange::ALL)]);

    while let Some((_, value)) = records.next(state)? {
        if Some(value) == stray_value {
            return Ok(true);
        }
    }
    Ok(false)
}
