//! Idempotency records: a retried fetch gets the same one-time prekeys, with the devices' current reusable keys.
//! A retried publish or removal gets the outcome in its receipt.
//!
//! A batch appends one record and deletes a bounded number of expired ones. The next batch continues the deletion.

use std::collections::hash_map::Entry;

use oncekey_types::{
    ByteString, LogIndex, Seq, TimestampMs, UserId, key::SignedPreKey, limits::BATCH_COMMANDS_MAX,
};

use super::{BundleMode, CommandError, Machine, Observation, overlay::Overlay};
use crate::{
    ApplyFault,
    command::{Caller, Fetch, WriteId},
    digest::{self, IdempotencyTag},
    outcome::{Bundle, Fetched, OneTimePreKeyResult, Outcome, Refusal},
    record::{
        Key as _, Kind,
        account::AccountKey,
        device::{Device, DeviceKey},
        idempotency::{IdempotencyQueue, IdempotencyRecord, IdempotencyRecordKey, Taken},
        missing,
        pool::{PreKeyChunkKey, chunk_keys},
        receipt::{Receipt, ReceiptKey},
    },
    retry::{Issued, Retry},
    state::StateRead,
};

/// Expired fetches that a batch deletes for each of its commands. More than one, so that the queue shrinks.
/// Records are deleted whole, so it can be a few more.
const DELETED_PER_COMMAND: usize = 4;
/// Expired fetches that a batch without commands deletes. A leader proposes an empty batch for this purpose.
const DELETED_MAX: usize = 2048;

/// The tags under which a fetch can be recorded.
///
/// The users of one request can be in the same shard, so the tag of each includes the user. The tag of a fetch for
/// one user does not, so that a key that is reused for another user is noticed. A retry looks for both, so it may
/// switch between the two forms.
pub(super) struct IdempotencyTags {
    alone: IdempotencyTag,
    one_of_many: IdempotencyTag,
}

impl IdempotencyTags {
    pub(super) fn of(command: &Fetch) -> Self {
        let key = &command.idempotency_key;
        let tag = |user| match &command.caller {
            Caller::Identified(caller) => digest::idempotency(Some(caller), key, user),
            Caller::Backend => digest::idempotency(None, key, user),
            Caller::Anonymous(_) => digest::anonymous_idempotency(&command.user, key),
        };
        Self { alone: tag(None), one_of_many: tag(Some(&command.user)) }
    }

    /// The tag to record `command` under.
    pub(super) fn own(&self, command: &Fetch) -> IdempotencyTag {
        if command.is_one_of_many { self.one_of_many } else { self.alone }
    }
}

impl<S: StateRead> Machine<'_, S> {
    /// Carries out a `write` with `apply`, unless it is a retry. Refusals leave no receipt.
    pub(super) fn write_once(
        &mut self,
        write: &WriteId,
        apply: impl FnOnce(&mut Self) -> Result<Outcome, CommandError>,
    ) -> Result<Outcome, CommandError> {
        let Some(key) = ReceiptKey::of(write, self.meta.origin.epoch()) else { return apply(self) };
        if let Some(receipt) = self.records.read(&key)? {
            return Ok(receipt.outcome_for(write));
        }

        let receipt = Receipt { digest: write.digest, outcome: apply(self)? };
        self.records.write(&key, &receipt);
        self.queue_receipt(key.to_bytes().into());
        Ok(receipt.outcome)
    }

    /// Lets the receipt with this `key` expire with the open record.
    pub(super) fn queue_receipt(&mut self, key: ByteString) {
        self.record.receipts.push(key);
        if self.record.requests() >= BATCH_COMMANDS_MAX {
            self.close_record();
        }
    }

    /// What an earlier attempt of this request took, with the index of its batch; none if there was no attempt.
    /// Refuses another request with the same idempotency key.
    pub(super) fn taken_before(
        &mut self,
        command: &Fetch,
        tags: &IdempotencyTags,
    ) -> Result<Option<(Taken, LogIndex)>, CommandError> {
        let found = match self.recorded(tags.one_of_many, &command.user)? {
            None => self.recorded(tags.alone, &command.user)?,
            found => found,
        };
        let Some((taken, index)) = found else { return Ok(None) };
        if command.is_one_of_many && taken.params.user != digest::user(&command.user) {
            return Ok(None);
        }
        if taken.params != command.params() {
            return Err(Refusal::IdempotencyKeyReused.into());
        }
        Ok(Some((taken, index)))
    }

    /// The newest fetch with this `tag` that has not expired. One for `user` comes first: two shards may each have
    /// accepted the same idempotency key for another user, and a split may have brought these users together.
    fn recorded(
        &mut self,
        tag: IdempotencyTag,
        user: &UserId,
    ) -> Result<Option<(Taken, LogIndex)>, ApplyFault> {
        let now = self.now();
        let mut of_other_user = None;
        for number in self.idempotency_index.find(tag) {
            let record = match self.retried.entry(number) {
                _ if number == self.meta.idempotency_queue.tail => &self.record,
                Entry::Occupied(known) => known.into_mut(),
                Entry::Vacant(place) => place.insert(read(&mut self.records, number)?),
            };
            let fetches = record.tags.iter().zip(&record.taken).rev();
            for (_, taken) in fetches.filter(|(other, _)| **other == tag) {
                let found = (record.expires > now).then(|| (taken.clone(), record.index));
                if found.is_none() || taken.params.user == digest::user(user) {
                    return Ok(found.or(of_other_user));
                }
                of_other_user = of_other_user.or(found);
            }
        }
        Ok(of_other_user)
    }

    /// Builds the response to a retry, which is never refused. A device that was removed since the first attempt is
    /// left out, even if no device remains. A device that has registered again gets no one-time prekeys, even if they
    /// are required, because the stored ones belong to its old registration.
    pub(super) fn repeat(
        &mut self,
        user: &UserId,
        (mut taken, index): (Taken, LogIndex),
    ) -> Result<Fetched, ApplyFault> {
        let account = self.records.read(&AccountKey(user))?.unwrap_or_default();
        taken.issued.retain_mut(|issued| {
            let Some(entry) = account.entry(issued.device) else { return false };
            if entry.registration != issued.registration {
                issued.registration = entry.registration;
                let results = issued.one_time_prekeys.iter_mut();
                results.for_each(|(_, result)| *result = OneTimePreKeyResult::Withheld);
            }
            true
        });
        let bundles = self.bundles(user, &taken.issued)?;
        Ok(Fetched { index, repeated: true, device_list_seq: account.list, bundles })
    }

    /// Records what a fetch took, and returns the answer.
    pub(super) fn record_answer(
        &mut self,
        user: &UserId,
        tag: IdempotencyTag,
        taken: Taken,
        device_list_seq: Option<Seq>,
    ) -> Result<Fetched, ApplyFault> {
        let bundles = self.bundles(user, &taken.issued)?;
        let signed = bundles.iter().filter_map(|bundle| bundle.info.signed_prekey.as_ref());
        self.observations.extend(signed.filter_map(|signed| observe(self.wall, signed)));
        self.remember(tag, taken);
        Ok(Fetched { index: self.record.index, repeated: false, device_list_seq, bundles })
    }

    /// Records a fetch of a user who has come from another shard, as if it had been made now.
    pub(super) fn adopt_retry(&mut self, retry: Retry) -> Result<(), ApplyFault> {
        let Retry { user, tag, params, issued } = retry;
        let key = AccountKey(&user);
        let Some(mut account) = self.records.read(&key)? else { return Ok(()) };
        let previous = account.last_fetch.replace(self.meta.idempotency_queue.tail);
        self.records.write(&key, &account);
        self.remember(tag, Taken { params, issued, previous });
        Ok(())
    }

    /// Adds a fetch to the open record. Only an ingest brings more fetches than fit in one.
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
        queue.tail += 1;
        self.records.write(&IdempotencyRecordKey(queue.tail - 1), &self.record);
        self.record.tags.clear();
        self.record.taken.clear();
        self.record.receipts.clear();
    }

    /// Builds the bundles, unless no caller on this node waits for them.
    fn bundles(&mut self, user: &UserId, issued: &[Issued]) -> Result<Vec<Bundle>, ApplyFault> {
        if self.bundle_mode == BundleMode::Skip {
            return Ok(Vec::new());
        }
        let mut bundles = Vec::with_capacity(issued.len());
        for issued in issued {
            bundles.push(self.bundle(user, issued)?);
        }
        Ok(bundles)
    }

    fn bundle(&mut self, user: &UserId, issued: &Issued) -> Result<Bundle, ApplyFault> {
        let Issued { device, registration, ref one_time_prekeys } = *issued;
        let info = self.records.read_with(&DeviceKey(user, device), Device::info_of)?;
        let info = info.ok_or_else(|| missing(Kind::Device))?;
        let one_time_prekeys = one_time_prekeys.iter().map(|&(kind, ref result)| {
            let result = match *result {
                OneTimePreKeyResult::Issued(position) => {
                    OneTimePreKeyResult::Issued(self.key_at(user, registration, kind, position)?)
                }
                OneTimePreKeyResult::Exhausted => OneTimePreKeyResult::Exhausted,
                OneTimePreKeyResult::Withheld => OneTimePreKeyResult::Withheld,
            };
            Ok((kind, result))
        });
        let one_time_prekeys = one_time_prekeys.collect::<Result<_, ApplyFault>>()?;
        Ok(Bundle { device, registration, info, one_time_prekeys })
    }

    /// Appends the record of this batch of `commands` commands, and deletes records that have expired or are
    /// too many.
    pub(super) fn end_batch(&mut self, commands: usize) -> Result<(), ApplyFault> {
        self.close_record();
        while self.meta.idempotency_queue.requests > self.bounds.idempotent_fetches {
            self.delete_oldest()?;
        }
        let mut left = if commands == 0 { DELETED_MAX } else { commands * DELETED_PER_COMMAND };
        let now = self.now();
        while left > 0 && self.meta.idempotency_queue.expires.is_some_and(|at| at <= now) {
            left = left.saturating_sub(self.delete_oldest()?);
        }
        Ok(())
    }

    /// Deletes the first record, with its receipts and the chunks whose last key its fetches took.
    /// Returns the number of its requests.
    fn delete_oldest(&mut self) -> Result<usize, ApplyFault> {
        let queue = self.meta.idempotency_queue;
        let record = read(&mut self.records, queue.head)?;
        self.records.delete(&IdempotencyRecordKey(queue.head));
        record.taken.iter().for_each(|taken| self.delete_emptied_chunks(taken));
        let head = queue.head + 1;
        let deleted = record.requests();
        record.receipts.into_iter().for_each(|key| self.records.delete_raw(key.0));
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

    /// Deletes the keys that wait for retries of the fetches of a user who is erased. The newest of these fetches is
    /// in the record with the number `last_fetch`.
    pub(super) fn delete_issued_keys(
        &mut self,
        user: &UserId,
        last_fetch: Option<u64>,
    ) -> Result<(), ApplyFault> {
        let user = digest::user(user);
        let queue = self.meta.idempotency_queue;
        let mut link = last_fetch;
        while let Some(number) = link.take().filter(|number| *number >= queue.head) {
            let fetches = if number == queue.tail {
                self.record.taken.clone()
            } else {
                read(&mut self.records, number)?.taken
            };
            for taken in fetches.iter().filter(|taken| taken.params.user == user) {
                self.delete_emptied_chunks(taken);
                link = link.or(taken.previous.filter(|previous| *previous < number));
            }
        }
        Ok(())
    }

    /// Deletes the chunks whose last key a fetch has taken.
    fn delete_emptied_chunks(&mut self, taken: &Taken) {
        let user = taken.params.user;
        for &Issued { registration, ref one_time_prekeys, .. } in &taken.issued {
            for &(kind, ref result) in one_time_prekeys {
                if let OneTimePreKeyResult::Issued(position) = *result
                    && (position + 1).is_multiple_of(chunk_keys(kind))
                {
                    let number = position / chunk_keys(kind);
                    self.records.delete(&PreKeyChunkKey { user, registration, kind, number });
                }
            }
        }
    }
}

fn read<S: StateRead>(
    records: &mut Overlay<'_, S>,
    number: u64,
) -> Result<IdempotencyRecord, ApplyFault> {
    let record = records.read(&IdempotencyRecordKey(number))?;
    Ok(record.ok_or_else(|| missing(Kind::Idempotency))?)
}

/// Returns `None` for a signed prekey without dates.
fn observe(now: TimestampMs, signed_prekey: &SignedPreKey) -> Option<Observation> {
    let now_s = now.0 / 1000;
    Some(Observation::SignedPreKey {
        age_s: now_s.saturating_sub(signed_prekey.created?.0),
        is_expired: signed_prekey.expires?.0 <= now_s,
    })
}
