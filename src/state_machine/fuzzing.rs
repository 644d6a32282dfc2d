//! Access to the record codec for fuzz targets.

use oncekey_tlog::{Entry, Hash, map::Branch};
use oncekey_types::UserId;

use crate::{
    command::{DeviceList, ListVersion},
    record::{
        Kind, Value,
        account::Account,
        callers::CallerOverflow,
        count::NetCount,
        device::Device,
        erased::Erased,
        former::FormerDevices,
        idempotency::IdempotencyRecord,
        ingest::PendingIngest,
        meta::Meta,
        pool::PreKeyChunk,
        published::PublishedKeys,
        receipt::Receipt,
        tlog::{QueuedHash, Tlog, UnpublishedLists},
        used_keys::UsedKeys,
    },
};

/// Decodes and encodes the value of a record; `None` when the record is invalid.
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
        Kind::UsedKeys => again::<UsedKeys>(value),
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
        Kind::PublishedKeys => again::<PublishedKeys>(value),
        Kind::Receipt => again::<Receipt>(value),
    }
}

fn again<V: Value>(value: &[u8]) -> Option<Vec<u8>> {
    let mut bytes = Vec::new();
    V::from_bytes(value).ok()?.append_to(&mut bytes);
    Some(bytes)
}

/// Adds a well-formed record under the user `hash` that changes no outcome, so that a test can make a replica differ.
pub fn stray_record(hash: u32) -> crate::state::Changes {
    use crate::record::{
        Key as _,
        erased::{Erased, ErasedKey},
    };
    let mut value = Vec::new();
    Erased::default().append_to(&mut value);
    crate::state::Changes(vec![(ErasedKey(oncekey_types::UserHash(hash)).to_bytes(), Some(value))])
}

/// Whether `state` has a [`stray_record`]. A real record of that kind always has a name.
pub fn has_stray_record(
    state: &impl crate::state::StateScan,
) -> Result<bool, crate::state::ReadFault> {
    use crate::record::{Kind, scan};
    let stray_value = stray_record(0).0.pop().and_then(|(_, value)| value);
    let mut records = scan::Scan::of([scan::keys(Kind::Erased, oncekey_types::HashRange::ALL)]);
    while let Some((_, value)) = records.next(state)? {
        if Some(value) == stray_value {
            return Ok(true);
        }
    }
    Ok(false)
}
