//! Makes fetches idempotent.
//!
//! Every command may arrive twice, because clients and nodes retry when they get no response. A
//! retried fetch gets the same one-time prekeys as its first attempt, together with the devices'
//! current signed and last-resort prekeys.
//!
//! A *batch* is the list of commands in one Raft log entry. While a batch is applied, the results
//! of its fetches are collected in memory, in the *open record* (`Machine::record`). At the end of
//! the batch, that record is appended to a queue in the state. A fetch is found again by its *tag*,
//! a hash of its caller and idempotency key.
//!
//! Records leave the queue when their retry window has ended, or when the queue is too long. Each
//! batch deletes a bounded number of expired ones, and leaves the rest to later batches.

use std::collections::hash_map::Entry;

use oncekey_types::{LogIndex, TimestampMs, UserId, key::SignedPreKey, limits::BATCH_COMMANDS_MAX};

use super::{CommandError, Machine, SignedPreKeyAge, overlay::Overlay};
use crate::{
    ApplyFault,
    command::{Caller, Fetch},
    digest::{self, IdempotencyTag},
    outcome::{Bundle, Fetched, OneTimePreKeyResult, Refusal},
    record::{
        Kind,
        account::{Account, AccountRecordKey},
        device::{Device, DeviceKey},
        idempotency::{IdempotencyQueue, IdempotencyRecord, IdempotencyRecordKey, Taken},
        missing,
        pool::{PreKeyChunkKey, chunk_keys},
    },
    retry::{Issued, Retry},
    state::StateRead,
};

/// How many expired requests a batch deletes for each of its commands. It is more than one, so that
/// deletion outpaces insertion. Records are deleted whole, so a batch may exceed its share.
const DELETED_PER_COMMAND: usize = 4;
/// How many expired requests an empty batch deletes. The leader proposes empty batches for this
/// purpose.
const DELETED_MAX: usize = 2048;
/// An erasure stops reading idempotency records once they had this many bundles.
const ERASURE_BUNDLES_MAX: usize = 1024;

/// The tags under which a fetch can be recorded.
///
/// A request for several users becomes one command per user, all with the same idempotency key. Two
/// of these users can be in the same shard, so the tag `one_of_many` also covers the user. The tag
/// `alone`, for a request about a single user, does not: that way we notice when a caller reuses an
/// idempotency key for another user. Anonymous fetches are the exception: their two tags are equal,
/// and cover the user.
///
/// A fetch is recorded under one tag but looked up under both, so a caller may retry with the other
/// kind of request.
pub(super) struct IdempotencyTags {
    alone: IdempotencyTag,
    one_of_many: IdempotencyTag,
}

impl IdempotencyTags {
    pub(super) fn of(command: &Fetch) -> Self {
        let key = &command.idempotency_key;
        let tag = |user| match &command.caller {
            Caller::Identified(caller) => digest::idempotency(Some(caller), key, user),
            Caller::Backend(sender) => {
                digest::idempotency(sender.as_ref().map(|sender| &sender.user), key, user)
            }
            Caller::Anonymous(_) => digest::anonymous_idempotency(&command.user, key),
        };
        Self { alone: tag(None), one_of_many: tag(Some(&command.user)) }
    }

    /// Returns which of the two tags `command` is recorded under.
    pub(super) fn own(&self, command: &Fetch) -> IdempotencyTag {
        if command.is_one_of_many { self.one_of_many } else { self.alone }
    }
}

impl<S: StateRead> Machine<'_, S> {
    /// Looks for an earlier attempt of this fetch, and returns what it took and the log index at
    /// which it did. Refuses the fetch if its idempotency key was used for a different request.
    pub(super) fn earlier_attempt(
        &mut self,
        command: &Fetch,
        tags: &IdempotencyTags,
    ) -> Result<Option<(Taken, LogIndex)>, CommandError> {
        let found = match self.recorded(tags.one_of_many, &command.user)? {
            None => self.recorded(tags.alone, &command.user)?,
            found => found,
        };
        let Some((taken, index)) = found else { return Ok(None) };

        // Suppose that a caller fetched Alice alone, and now fetches Alice and Bob with the same
        // idempotency key. The command for Bob then finds the fetch of Alice, because the tag
        // `alone` does not cover the user. For Bob this is still the first attempt.
        if command.is_one_of_many && taken.params.user != digest::user(&command.user) {
            return Ok(None);
        }

        if taken.params != command.params() {
            return Err(Refusal::IdempotencyKeyReused.into());
        }
        Ok(Some((taken, index)))
    }

    /// Returns the newest unexpired fetch with this `tag`, and its log index.
    ///
    /// A fetch for `user` is preferred over a newer one for another user. Both can exist: two
    /// shards may each have accepted the same idempotency key for a different user, before a split
    /// brought these users together.
    fn recorded(
        &mut self,
        tag: IdempotencyTag,
        user: &UserId,
    ) -> Result<Option<(Taken, LogIndex)>, ApplyFault> {
        let now = self.now();
        let mut of_other_user = None;

        for number in self.idempotency_index.find(tag) {
            // The record is still open, was read earlier in this batch, or must be read now.
            let record = match self.retried.entry(number) {
                _ if number == self.meta.idempotency_queue.tail => &self.record,
                Entry::Occupied(known) => known.into_mut(),
                Entry::Vacant(place) => place.insert(read(&mut self.records, number)?),
            };

            // The index can return false positives, so compare the full tags, newest first. The
            // search ends at the first match that has expired or is for `user`.
            let fetches = record.tags.iter().zip(&record.taken).rev();
            for (_, taken) in fetches.filter(|(other, _)| **other == tag) {
                let is_live = record.expires > now;
                let found = is_live.then(|| (taken.clone(), record.index));
                if !is_live || taken.params.user == digest::user(user) {
                    return Ok(found.or(of_other_user));
                }
                of_other_user = of_other_user.or(found);
            }
        }

        Ok(of_other_user)
    }

    /// Builds the response to a retry, which is never refused. A device that was removed since the
    /// first attempt is left out, even if no device remains. A device with a new installation
    /// gets no one-time prekeys in its bundle, even if they are required, because the prekeys that
    /// the first attempt took belong to the device's old installation.
    pub(super) fn answer_retry(
        &mut self,
        user: &UserId,
        (mut taken, index): (Taken, LogIndex),
    ) -> Result<Fetched, ApplyFault> {
        let account = self.records.read(&AccountRecordKey(user))?.unwrap_or_default();

        taken.issued.retain_mut(|issued| {
            let Some(entry) = account.entry(issued.device) else { return false };
            if entry.installation != issued.installation {
                issued.installation = entry.installation;
                issued.withhold_keys();
            }
            true
        });

        let bundles = self.bundles(user, &account, &taken.issued)?;
        Ok(Fetched { index, repeated: true, device_list_seq: account.list, bundles })
    }

    /// Records what the first attempt of a fetch has taken, and builds its response.
    pub(super) fn record_answer(
        &mut self,
        user: &UserId,
        tag: IdempotencyTag,
        taken: Taken,
        account: &Account,
    ) -> Result<Fetched, ApplyFault> {
        let bundles = self.bundles(user, account, &taken.issued)?;

        let signed = bundles.iter().filter_map(|bundle| bundle.info.signed_prekey.as_ref());
        self.signed_prekey_ages.extend(signed.filter_map(|signed| age(self.wall, signed)));

        self.remember(tag, taken);
        Ok(Fetched {
            index: self.record.index,
            repeated: false,
            device_list_seq: account.list,
            bundles,
        })
    }

    /// Records a fetch that has moved here with its user in a split. Its retry window starts again
    /// now.
    pub(super) fn adopt_retry(&mut self, retry: Retry) -> Result<(), ApplyFault> {
        let Retry { user, tag, params, issued } = retry;
        let key = AccountRecordKey(&user);
        let Some(mut account) = self.records.read(&key)? else { return Ok(()) };

        let previous = account.last_fetch.replace(self.meta.idempotency_queue.tail);
        self.records.write(&key, &account);
        self.remember(tag, Taken { params, issued, previous });
        Ok(())
    }

    /// Adds a fetch to the open record. A record has room for the fetches of a full batch, but a
    /// split can bring in more at once, so a full record is closed and the next one begins.
    fn remember(&mut self, tag: IdempotencyTag, taken: Taken) {
        self.idempotency_index.insert(tag, self.meta.idempotency_queue.tail);
        self.record.tags.push(tag);
        self.record.taken.push(taken);

        if self.record.requests() >= BATCH_COMMANDS_MAX {
            self.close_record();
        }
    }

    /// Appends the open record to the queue, unless it is empty.
    fn close_record(&mut self) {
        if self.record.requests() == 0 {
            return;
        }

        let queue = &mut self.meta.idempotency_queue;
        queue.expires.get_or_insert(self.record.expires);
        queue.requests += self.record.requests() as u64;
        self.records.write(&IdempotencyRecordKey(queue.tail), &self.record);
        queue.tail += 1;

        self.record.tags.clear();
        self.record.taken.clear();
    }

    /// Builds the bundles, unless no caller on this node waits for them.
    fn bundles(
        &mut self,
        user: &UserId,
        account: &Account,
        issued: &[Issued],
    ) -> Result<Vec<Bundle>, ApplyFault> {
        if !self.builds_bundles {
            return Ok(Vec::new());
        }

        issued.iter().map(|issued| self.bundle(user, account, issued)).collect()
    }

    /// Builds the bundle of one device from its current signed and last-resort prekeys, and from
    /// the one-time prekeys at the positions in `issued`.
    fn bundle(
        &mut self,
        user: &UserId,
        account: &Account,
        issued: &Issued,
    ) -> Result<Bundle, ApplyFault> {
        let Issued { device, installation, ref one_time_prekeys } = *issued;
        let info = self.records.read_with(&DeviceKey(user, device), Device::info_of)?;
        let info = info.ok_or_else(|| missing(Kind::Device))?;

        let one_time_prekeys = one_time_prekeys.iter().map(|&(kind, ref result)| {
            let result = match *result {
                OneTimePreKeyResult::Issued(position) => {
                    OneTimePreKeyResult::Issued(self.key_at(user, installation, kind, position)?)
                }
                OneTimePreKeyResult::Exhausted => OneTimePreKeyResult::Exhausted,
                OneTimePreKeyResult::Withheld => OneTimePreKeyResult::Withheld,
            };
            Ok((kind, result))
        });
        let one_time_prekeys = one_time_prekeys.collect::<Result<_, ApplyFault>>()?;

        let entry = account.entry(device).ok_or_else(|| missing(Kind::Device))?;
        let keys_left = entry.keys_left();
        let is_abandoned = entry.is_abandoned(self.wall.to_seconds());
        Ok(Bundle { device, installation, info, one_time_prekeys, keys_left, is_abandoned })
    }

    /// Ends a batch that had this number of `commands`: appends its record to the queue, and
    /// deletes old records.
    pub(super) fn end_batch(&mut self, commands: usize) -> Result<(), ApplyFault> {
        self.close_record();

        // Keep the queue within its size limit, even if that ends some retry windows early.
        while self.meta.idempotency_queue.requests > self.bounds.idempotent_fetches {
            self.delete_oldest()?;
        }

        // Delete expired records, within a budget so that no batch takes long to apply.
        let mut left = if commands == 0 { DELETED_MAX } else { commands * DELETED_PER_COMMAND };
        let now = self.now();
        while left > 0 && self.meta.idempotency_queue.expires.is_some_and(|at| at <= now) {
            left = left.saturating_sub(self.delete_oldest()?);
        }

        Ok(())
    }

    /// Deletes the oldest record of the queue, and returns how many requests it had.
    fn delete_oldest(&mut self) -> Result<usize, ApplyFault> {
        let queue = self.meta.idempotency_queue;
        let record = read(&mut self.records, queue.head)?;
        let deleted = record.requests();

        // Delete the record, and everything that was kept only for retries of its fetches.
        self.records.delete(&IdempotencyRecordKey(queue.head));
        record.taken.iter().for_each(|taken| self.delete_emptied_chunks(taken));

        // The queue caches when its oldest record expires, so look that up for the next record.
        let head = queue.head + 1;
        let mut expires = None;
        if head < queue.tail {
            let next = IdempotencyRecordKey(head);
            let next = self.records.read_with(&next, IdempotencyRecord::expires_of)?;
            expires = Some(next.ok_or_else(|| missing(Kind::Idempotency))?);
        }

        let requests = queue.requests.saturating_sub(deleted as u64);
        self.meta.idempotency_queue = IdempotencyQueue { head, expires, requests, ..queue };
        Ok(deleted)
    }

    /// Deletes the one-time prekeys of `user` that were handed out and are still stored only to
    /// answer retries. This is a part of erasing the user. `last_fetch` is the number of the record
    /// with the newest fetch that took one of the user's keys. If there are many fetches, it leaves
    /// the keys of the older ones to the sweep.
    pub(super) fn delete_issued_keys(
        &mut self,
        user: &UserId,
        last_fetch: Option<u64>,
    ) -> Result<(), ApplyFault> {
        let user = digest::user(user);
        let queue = self.meta.idempotency_queue;

        // Follow the links from each fetch to the previous one, until they lead to a record that
        // has left the queue.
        let mut link = last_fetch;
        let mut bundles = 0;
        while bundles < ERASURE_BUNDLES_MAX
            && let Some(number) = link.take().filter(|number| *number >= queue.head)
        {
            let fetches = if number == queue.tail {
                self.record.taken.clone()
            } else {
                read(&mut self.records, number)?.taken
            };
            bundles += fetches.iter().map(|taken| taken.issued.len()).sum::<usize>();

            // A record can have several fetches of the user, and all but the first link back to
            // this same record. Follow only a link to an older record, or the loop would never end.
            for taken in fetches.iter().filter(|taken| taken.params.user == user) {
                self.delete_emptied_chunks(taken);
                link = link.or(taken.previous.filter(|previous| *previous < number));
            }
        }

        Ok(())
    }

    /// Deletes the chunks whose last key this fetch has taken. A *chunk* is a record that stores
    /// consecutive keys of a pool. Keys are taken in order, so no later fetch refers to these
    /// chunks.
    fn delete_emptied_chunks(&mut self, taken: &Taken) {
        let user = taken.params.user;
        for &Issued { installation, ref one_time_prekeys, .. } in &taken.issued {
            for &(kind, ref result) in one_time_prekeys {
                if let OneTimePreKeyResult::Issued(position) = *result
                    && (position + 1).is_multiple_of(chunk_keys(kind))
                {
                    let number = position / chunk_keys(kind);
                    self.records.delete(&PreKeyChunkKey { user, installation, kind, number });
                }
            }
        }
    }
}

/// Reads a record of the queue, which must exist.
fn read<S: StateRead>(
    records: &mut Overlay<'_, S>,
    number: u64,
) -> Result<IdempotencyRecord, ApplyFault> {
    let record = records.read(&IdempotencyRecordKey(number))?;
    Ok(record.ok_or_else(|| missing(Kind::Idempotency))?)
}

/// Returns the age of a signed prekey for the metrics, or `None` if the key has no dates.
fn age(now: TimestampMs, signed_prekey: &SignedPreKey) -> Option<SignedPreKeyAge> {
    let now_s = now.0 / 1000;
    Some(SignedPreKeyAge {
        age_s: now_s.saturating_sub(signed_prekey.created?.0),
        is_expired: signed_prekey.expires?.0 <= now_s,
    })
}
