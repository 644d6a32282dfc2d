//! The pools of a device: queues of one-time prekeys.
//!
//! Each key has a position in its pool. The keys from the [`Cursor`]'s `head` up to its `tail` wait
//! to be handed out. Keys at consecutive positions are stored together in one record, a *chunk*.
//! The cursor is a part of the device's *entry* in the user's account.

use std::ops::Range;

use oncekey_types::{
    AnyDeviceId, InstallationId, PreKeyKind, UnixSeconds, UserId, key::OneTimePreKey,
};

use super::Machine;
use crate::{
    ApplyFault, digest,
    outcome::Refusal,
    record::{
        Kind,
        account::{Account, DeviceEntry},
        device::History,
        missing,
        pool::{Cursor, PreKeyChunk, PreKeyChunkKey, chunk_keys},
        pool_index::{PoolIndexKey, PooledKey},
    },
    state::StateRead,
};

/// A KeyPackage that expires within this many seconds may be too old by the time a sender uses it.
/// The sender's clock may be ahead, and a retry can return the same KeyPackage for the whole retry
/// window. This margin equals the default retry window.
const EXPIRES_SOON_S: u64 = 10 * 60;

impl<S: StateRead> Machine<'_, S> {
    /// Refuses when a pool of `count` keys has no room for `keys`.
    pub(super) fn check_room(
        &self,
        kind: PreKeyKind,
        count: u32,
        keys: &[OneTimePreKey],
    ) -> Result<(), Refusal> {
        let given = u32::try_from(keys.len()).unwrap_or(u32::MAX);
        let limit = self.bounds.pool;
        if count.saturating_add(given) > limit {
            return Err(Refusal::PoolFull { kind, count, given, limit });
        }
        Ok(())
    }

    /// Appends validated `keys` to one of the device's pools. `history` determines which kind of
    /// pool. `expires` has the expiry of each key, or is empty if they do not expire. The caller
    /// must write `entry` and the device record that contains `history`.
    pub(super) fn push_keys(
        &mut self,
        user: &UserId,
        entry: &mut DeviceEntry,
        history: &mut History,
        keys: &[OneTimePreKey],
        expires: &[UnixSeconds],
    ) -> Result<(), ApplyFault> {
        if keys.is_empty() {
            return Ok(());
        }

        let installation = entry.installation;
        let kind = history.kind;
        let cursor = entry.pool_mut(kind);

        // Fill up the last chunk, and then start new ones. Keys that expire have a chunk each.
        let mut expires = expires.iter().copied();
        let mut rest = keys;
        while !rest.is_empty() {
            let key = PreKeyChunkKey::at(user, installation, kind, cursor.tail);
            let offset = cursor.tail % chunk_keys(kind);
            let mut chunk = match offset {
                0 => PreKeyChunk { expires: expires.next(), keys: Vec::new() },
                _ => self.records.read(&key)?.ok_or_else(|| missing(Kind::PreKeyChunk))?,
            };

            let room = usize::try_from(chunk_keys(kind) - offset).unwrap_or(usize::MAX);
            let (added, later) = rest.split_at(room.min(rest.len()));
            chunk.keys.extend_from_slice(added);
            self.records.write(&key, &chunk);

            cursor.tail += added.len() as u64;
            rest = later;
        }

        cursor.has_had_keys = true;
        history.filled = cursor.count();
        history.uploads = history.uploads.wrapping_add(1);
        Ok(())
    }

    /// Truncates a pool: deletes the waiting keys at position `tail` and after it. The caller
    /// writes the entry.
    ///
    /// Keys that were handed out keep their positions, because retries of their fetches refer to
    /// them. Nothing refers to the positions of the deleted keys, so the next upload reuses them.
    pub(super) fn truncate_pool(
        &mut self,
        user: &UserId,
        installation: InstallationId,
        cursor: &mut Cursor,
        tail: u64,
    ) -> Result<(), ApplyFault> {
        let kind = cursor.kind;
        if !(cursor.head..=cursor.tail).contains(&tail) {
            let Cursor { head, tail: old, .. } = *cursor;
            return Err(ApplyFault::PoolOutOfBounds { head, tail: old, end: tail });
        }

        // If the new tail is in the middle of a chunk, shorten that chunk.
        let staying = usize::try_from(tail % chunk_keys(kind)).unwrap_or(usize::MAX);
        if staying > 0 {
            let key = PreKeyChunkKey::at(user, installation, kind, tail);
            let mut chunk = self.records.read(&key)?.ok_or_else(|| missing(Kind::PreKeyChunk))?;
            chunk.keys.truncate(staying);
            self.records.write(&key, &chunk);
        }

        let emptied = tail.div_ceil(chunk_keys(kind))..cursor.chunks().end;
        self.delete_chunks(user, installation, kind, emptied);
        cursor.tail = tail;
        Ok(())
    }

    /// Deletes the waiting key at `position` of a pool. The last key takes its place, so that a
    /// small command cannot make every replica rewrite a large pool.
    pub(super) fn swap_remove_key(
        &mut self,
        user: &UserId,
        installation: InstallationId,
        cursor: &mut Cursor,
        position: u64,
    ) -> Result<(), ApplyFault> {
        let kind = cursor.kind;
        let key = PreKeyChunkKey::at(user, installation, kind, position);
        let mut chunk = self.records.read(&key)?.unwrap_or_default();
        let offset = usize::try_from(position % chunk_keys(kind)).unwrap_or(usize::MAX);
        let removed = chunk.keys.get_mut(offset).ok_or_else(|| missing(Kind::PreKeyChunk))?;

        // A key that expires has a chunk of its own, which holds its date.
        let last = cursor.tail - 1;
        *removed = self.key_at(user, installation, kind, last)?;
        if kind.has_expiry() {
            let moved = self.records.read(&PreKeyChunkKey::at(user, installation, kind, last))?;
            chunk.expires = moved.and_then(|moved| moved.expires);
        }
        self.records.write(&key, &chunk);

        self.truncate_pool(user, installation, cursor, last)
    }

    /// Whether the first key of a pool is [too old](is_too_old). It reads at most two keys.
    pub(super) fn begins_with_expired(
        &mut self,
        user: &UserId,
        installation: InstallationId,
        pool: &Cursor,
    ) -> Result<bool, ApplyFault> {
        if !pool.kind.has_expiry() || pool.count() == 0 {
            return Ok(false);
        }

        let now = self.wall.to_seconds();
        let mut expires = |position| -> Result<_, ApplyFault> {
            let chunk = PreKeyChunkKey::at(user, installation, pool.kind, position);
            let expires = self.records.read_with(&chunk, PreKeyChunk::expires_of)?;
            Ok(expires.ok_or_else(|| missing(Kind::PreKeyChunk))?)
        };
        let oldest = expires(pool.head)?;
        Ok(expires_soon(oldest, now) && is_too_old(oldest, expires(pool.tail - 1)?, now))
    }

    /// Returns the keys that wait in the `pool` of a `device`, in its order.
    pub(super) fn waiting_keys(
        &mut self,
        user: &UserId,
        device: AnyDeviceId,
        pool: &Cursor,
    ) -> Result<Vec<PooledKey>, ApplyFault> {
        if pool.count() == 0 {
            return Ok(Vec::new());
        }
        let index = self.records.read(&PoolIndexKey(user, device, pool.kind))?;
        Ok(index.unwrap_or_default().take_waiting(pool)?)
    }

    /// The key at this position of a pool, even if it has already been handed out.
    pub(super) fn key_at(
        &mut self,
        user: &UserId,
        installation: InstallationId,
        kind: PreKeyKind,
        position: u64,
    ) -> Result<OneTimePreKey, ApplyFault> {
        let chunk = PreKeyChunkKey::at(user, installation, kind, position);
        let offset = position % chunk_keys(kind);
        let key = self.records.read_with(&chunk, |bytes| PreKeyChunk::key_at(bytes, offset))?;
        Ok(key.ok_or_else(|| missing(Kind::PreKeyChunk))?)
    }

    /// Deletes all pools of a device, and forgets the keys that nobody got.
    pub(super) fn drop_pools(
        &mut self,
        user: &UserId,
        account: &Account,
        entry: &DeviceEntry,
    ) -> Result<(), ApplyFault> {
        for pool in &entry.pools {
            let waiting = self.waiting_keys(user, entry.device, pool)?;
            self.forget_keys(user, account, waiting.iter().map(|key| key.tag));
            self.delete_chunks(user, entry.installation, pool.kind, pool.chunks());
            self.records.delete(&PoolIndexKey(user, entry.device, pool.kind));
        }
        Ok(())
    }

    pub(super) fn delete_chunks(
        &mut self,
        user: &UserId,
        installation: InstallationId,
        kind: PreKeyKind,
        numbers: Range<u64>,
    ) {
        let user = digest::user(user);
        for number in numbers {
            self.records.delete(&PreKeyChunkKey { user, installation, kind, number });
        }
    }
}

/// Returns how many of the `waiting` keys to skip at the front of their pool.
pub(super) fn count_expired(waiting: &[PooledKey], now: UnixSeconds) -> usize {
    let Some(newest) = waiting.last().and_then(|key| key.expires) else { return 0 };
    let is_skipped = |expires| is_too_old(expires, newest, now);
    waiting.iter().take_while(|key| key.expires.is_some_and(is_skipped)).count()
}

/// Whether to skip a key that `expires` then, if the `newest` key of its pool expires then.
///
/// We skip the keys that have expired, and those that expire soon. But if even the newest key
/// expires soon, we skip only the expired ones, because the pool is unlikely to have a better key.
fn is_too_old(expires: UnixSeconds, newest: UnixSeconds, now: UnixSeconds) -> bool {
    expires <= now || (expires_soon(expires, now) && !expires_soon(newest, now))
}

fn expires_soon(expires: UnixSeconds, now: UnixSeconds) -> bool {
    expires.0 <= now.0.saturating_add(EXPIRES_SOON_S)
}
