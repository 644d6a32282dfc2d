//! Detects that the servers were rolled back to an earlier state.
//!
//! The device counts its keys on the servers linearizably, so the count must reflect every write
//! and every used prekey that the device knew of before it asked. If it does not, the servers have
//! lost data. A key store that was itself restored from an old copy raises no false alarm, because
//! it knows less than the servers, never more.

use oncekey_api::keys::{KeyCounts, PoolCount};
use oncekey_types::{Epoch, OneTimePreKeyId, PreKeyKind, TimestampMs};

/// Inclusive ranges of prekey ids.
pub(crate) type IdRanges = Vec<(OneTimePreKeyId, OneTimePreKeyId)>;

/// The progress that a device knows the servers to have made. Read it before asking for the count
/// that it is compared with.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Progress {
    pub(crate) epoch: Epoch,
    /// The time of the last write that the servers have acknowledged in this epoch.
    pub(crate) acknowledged: TimestampMs,
    /// The newest one-time X25519 prekey that the servers have handed out. They hand keys out in
    /// order, so all lower ids are gone, too.
    pub(crate) issued: OneTimePreKeyId,
    /// The same for the pool of KEM prekeys.
    pub(crate) issued_kem: OneTimePreKeyId,
    /// The one-time prekeys of both pools up to this id have expired, so the device may have erased
    /// their secrets.
    pub(crate) expired: OneTimePreKeyId,
    /// The highest id of a one-time prekey that the device has made, or 0 while a write is pending.
    pub(crate) published: OneTimePreKeyId,
}

impl Progress {
    /// Whether the servers, which are in this `epoch`, have lost an acknowledged write, or offer a
    /// one-time prekey that they have handed out.
    pub(crate) fn is_ahead_of(&self, counts: &KeyCounts, epoch: Epoch) -> bool {
        // A restore from a backup loses writes, too, but announces that with a new epoch.
        let has_lost_write = epoch == self.epoch && counts.last_write < self.acknowledged;
        has_lost_write
            || has_id_up_to(&counts.pool(PreKeyKind::X25519), self.issued)
            || has_id_up_to(&counts.pool(PreKeyKind::MlKem1024), self.issued_kem)
    }

    /// The ids in the `pool` whose secrets the device must have.
    pub(crate) fn unexpired(&self, pool: &PoolCount) -> IdRanges {
        let oldest = OneTimePreKeyId(self.expired.0.saturating_add(1));
        let ranges = pool.ids.iter().flatten().filter(|(_, last)| *last >= oldest);
        ranges.map(|(first, last)| (oldest.max(*first), *last)).collect()
    }

    /// The id up to which all one-time prekeys have left the `pool`.
    pub(crate) fn issued_up_to(&self, pool: &PoolCount) -> OneTimePreKeyId {
        match pool.ids.iter().flatten().map(|(first, _)| first.0).min() {
            Some(oldest) => OneTimePreKeyId(oldest.saturating_sub(1)),
            None => self.published,
        }
    }
}

/// Whether the `pool` has a key whose id is `id` or lower.
pub(crate) fn has_id_up_to(pool: &PoolCount, id: OneTimePreKeyId) -> bool {
    pool.ids.iter().flatten().any(|(first, _)| *first <= id)
}
