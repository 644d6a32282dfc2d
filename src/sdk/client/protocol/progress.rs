//! Detects that the servers were rolled back to an earlier state.
//!
//! The device reads its status from the servers linearizably, so the status must reflect every
//! write and every used prekey that the device knew of before it asked. If it does not, the servers
//! have lost data. A key store that was itself restored from an old copy raises no false alarm,
//! because it knows less than the servers, never more.

use oncekey_api::device::{Pool, Status};
use oncekey_types::{Epoch, OneTimePreKeyId, Seq};

/// The progress that a device knows the servers to have made. Read it before asking for the status
/// that it is compared with.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Progress {
    pub(crate) epoch: Epoch,
    /// The last write that the servers have acknowledged in this epoch.
    pub(crate) acknowledged: Seq,
    /// The newest one-time X25519 prekey that the servers have handed out. They hand keys out in
    /// order, so all lower ids are gone, too.
    pub(crate) issued: OneTimePreKeyId,
    /// The same for the pool of KEM prekeys.
    pub(crate) issued_kem: OneTimePreKeyId,
    /// The one-time prekeys of both pools up to this id have expired, so the device may have erased
    /// their secrets.
    pub(crate) expired: OneTimePreKeyId,
}

impl Progress {
    /// Whether the servers have lost an acknowledged write, or offer a one-time prekey that they
    /// have handed out.
    pub(crate) fn is_ahead_of(&self, status: &Status) -> bool {
        // A restore from a backup loses writes, too, but announces that with a new epoch.
        let has_lost_write = status.epoch == self.epoch && status.seq < self.acknowledged;
        let offers_issued_key = status.ids.iter().any(|(first, _)| *first <= self.issued);
        has_lost_write || offers_issued_key
    }

    /// The ranges of ids in the pool whose secrets the device must have.
    pub(crate) fn unexpired(&self, status: &Status) -> Vec<(OneTimePreKeyId, OneTimePreKeyId)> {
        let oldest = OneTimePreKeyId(self.expired.0.saturating_add(1));
        let ranges = status.ids.iter().filter(|(_, last)| *last >= oldest);
        ranges.map(|(first, last)| (oldest.max(*first), *last)).collect()
    }

    /// Whether the servers offer a KEM prekey that they have handed out. They do not list the ids
    /// in this pool, so we check whether it has more keys than there are ids above `issued_kem`.
    pub(crate) fn is_ahead_of_kem(&self, pool: &Pool) -> bool {
        let newest = pool.highest_accepted.map_or(0, |id| id.0);
        pool.count > newest.saturating_sub(self.issued_kem.0)
    }
}

/// The id up to which all one-time prekeys have left the pool, according to `status`.
pub(crate) fn issued_up_to(status: &Status) -> OneTimePreKeyId {
    match status.ids.first() {
        Some((oldest, _)) => OneTimePreKeyId(oldest.0.saturating_sub(1)),
        None => status.pool.highest_accepted.unwrap_or(OneTimePreKeyId(0)),
    }
}
