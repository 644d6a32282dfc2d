//! Reserves disk space for incoming snapshots. Each is *staged*: written as a copy beside the
//! shard's current state, which it replaces when it is complete. Several shards may fetch a
//! snapshot at the same time, and each must leave room for the bytes that the other copies have yet
//! to write.

use std::{collections::BTreeMap, time::Duration};

use oncekey_storage::disk::DiskSpace;
use oncekey_types::ShardId;
use parking_lot::Mutex;
use tokio::time::sleep;

use crate::environment::DiskGauge;

/// How long a copy waits on a nearly full disk, so that the node can free space by purging its log.
const PURGE_TIME: Duration = Duration::from_secs(3);

pub(crate) struct StagingSpace {
    gauge: DiskGauge,
    copies: Mutex<BTreeMap<ShardId, CopySize>>,
}

/// All sizes are in bytes.
#[derive(Default)]
struct CopySize {
    expected: u64,
    staged: u64,
    /// By how much earlier copies had exceeded their source's estimate when they ran out of space.
    /// The next reservation adds this amount, or else each further attempt would fill the disk
    /// again.
    underestimate: u64,
}

/// The space for one copy. Dropping it gives back what the copy has not used.
pub(crate) struct Reservation<'a> {
    space: &'a StagingSpace,
    shard: ShardId,
    /// Whether the disk has enough free space with both the copy and the old state. If not, the old
    /// state should be deleted first.
    pub(crate) fits_beside_old: bool,
}

impl StagingSpace {
    pub(crate) fn new(gauge: DiskGauge) -> Self {
        Self { gauge, copies: Mutex::default() }
    }

    /// Reserves space for a copy of about `estimate` bytes. Returns `None` if the copy would not
    /// fit even after the shard's current state, which takes `old_bytes`, was deleted.
    pub(crate) fn reserve(
        &self,
        shard: ShardId,
        estimate: u64,
        old_bytes: u64,
    ) -> Option<Reservation<'_>> {
        let mut copies = self.copies.lock();
        let to_come: u64 =
            copies.values().map(|copy| copy.expected.saturating_sub(copy.staged)).sum();
        let copy = copies.entry(shard).or_default();
        let expected = estimate + copy.underestimate;

        let disk = self.gauge.space();
        let state = disk.state.saturating_sub(old_bytes);
        let without_old = DiskSpace { free: disk.free + old_bytes, state, ..disk };
        if !without_old.fits_repair(to_come + expected) {
            return None;
        }

        copy.expected = expected;
        Some(Reservation { space: self, shard, fits_beside_old: disk.fits(to_come + expected) })
    }

    pub(crate) fn staged_bytes(&self, shard: ShardId) -> u64 {
        self.copies.lock().get(&shard).map_or(0, |copy| copy.staged)
    }
}

impl Reservation<'_> {
    /// Notes that the copy has grown to `staged` bytes. Fails if the free space is below the disk's
    /// reserve, and still is after [`PURGE_TIME`]. The copy must then be deleted.
    pub(crate) async fn note_staged(&self, staged: u64) -> Result<(), &'static str> {
        let StagingSpace { gauge, copies } = self.space;
        if gauge.space().is_in_reserve() {
            sleep(PURGE_TIME).await;
        }

        let mut copies = copies.lock();
        let copy = copies.entry(self.shard).or_default();
        copy.staged = staged;
        if gauge.space().is_in_reserve() {
            copy.underestimate += (staged + staged / 16).saturating_sub(copy.expected);
            return Err("the disk has become too full for the copy");
        }
        Ok(())
    }
}

impl Drop for Reservation<'_> {
    fn drop(&mut self) {
        if let Some(copy) = self.space.copies.lock().get_mut(&self.shard) {
            copy.expected = 0;
            copy.staged = 0;
        }
    }
}
