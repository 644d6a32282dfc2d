//! Hands users over to another shard; [`split`](crate::split) explains the protocol.
//!
//! The *source* shard first *releases* a range of users, which means that it stops serving them. An
//! *export* of their records is then sent to the *target* shard in several parts. With the last
//! part, the target *adopts* the users, and serves them from then on.

use std::time::Duration;

use oncekey_types::{HashRange, LogIndex, UserHash, UserId};

use super::{CommandError, Machine};
use crate::{
    ApplyFault,
    command::{Ingest, Inherited, RawRecord, Release},
    digest,
    outcome::{Malformed, Outcome, Refusal},
    ownership::Ownership,
    record::{
        Kind,
        account::AccountRecordKey,
        ingest::{IngestProgress, PendingIngest, PendingIngestKey},
        missing,
        scan::hash_in,
    },
    state::StateRead,
};

impl<S: StateRead> Machine<'_, S> {
    /// Refuses a command about a user whom this shard does not own.
    pub(super) fn check_owner(&self, user: &UserId) -> Result<(), Refusal> {
        let owned = self.meta.ownership.owned;
        if owned.contains(UserHash::of(user)) { Ok(()) } else { Err(Refusal::NotOwner { owned }) }
    }

    /// Applies the source's step: forgets the users that the target has adopted, and stops serving
    /// the next ones.
    pub(super) fn release(&mut self, command: Release) -> Result<Outcome, CommandError> {
        let Release { adopted, to } = command;
        let Ownership { owned, kept_from } = &mut self.meta.ownership;

        // The target cannot have adopted users that were not released. And the source must keep
        // some of its range, because a shard that owns nobody would look like a new target.
        if adopted > owned.start || to >= owned.end {
            return Err(Refusal::SplitMoved.into());
        }

        // Release more users only once the target has adopted all earlier ones.
        *kept_from = adopted.max(*kept_from);
        if adopted == owned.start {
            owned.start = to.max(owned.start);
        }
        Ok(Outcome::SplitAdvanced(self.meta.ownership))
    }

    /// Applies the target's step: stores one part of the released users' records, and adopts the
    /// users if it is the last part. Parts must arrive in order.
    pub(super) fn ingest(&mut self, command: &Ingest) -> Result<Outcome, CommandError> {
        self.check_next_range(command.range)?;
        let arrived = self.progress_of(command.index)?;

        if command.adopt.is_none() && command.end_offset() <= arrived.offset {
            // The part is a duplicate.
            return Ok(Outcome::SplitAdvanced(self.meta.ownership));
        }
        if command.offset != arrived.offset {
            return Err(Refusal::SplitMoved.into());
        }
        if !is_well_formed(command) {
            return Err(Refusal::Malformed { what: Malformed::Records }.into());
        }

        // From here on the command is accepted. If it starts a newer export, first discard what the
        // parts of the abandoned one have left pending.
        for part in arrived.parts..self.meta.ingest.map_or(0, |abandoned| abandoned.parts) {
            for key in self.take_pending(part)?.expiring {
                self.records.delete_raw(key.0);
            }
        }

        // The records can be written at once, because the shard serves none of these users yet. But
        // the idempotency queue and the transparency log's queue are shared with the users whom it
        // does serve. So the items for these queues are kept in a `PendingIngest` until the
        // adoption.
        for RawRecord { key, value } in &command.records {
            self.write_foreign(key, value);
        }
        let Ingest { records, retries, queued_for_tlog, .. } = command;
        let expiring =
            records.iter().filter(|record| Kind::of(&record.key) == Some(Kind::PreKeyChunk));
        let pending = PendingIngest {
            retries: retries.clone(),
            queued_for_tlog: queued_for_tlog.clone(),
            expiring: expiring.map(|record| record.key.clone().into()).collect(),
        };
        self.records.write(&PendingIngestKey(arrived.parts), &pending);

        let parts = arrived.parts + 1;
        self.meta.ingest = Some(IngestProgress { parts, offset: command.end_offset(), ..arrived });
        if let Some(inherited) = command.adopt {
            self.adopt(command.range, parts, inherited)?;
        }

        Ok(Outcome::SplitAdvanced(self.meta.ownership))
    }

    /// Refuses `range` unless it is the next range of users in the split that created this shard.
    fn check_next_range(&self, range: HashRange) -> Result<(), Refusal> {
        // A late duplicate of an adopted range would move the cursors of its pools back, and keys
        // would be handed out twice.
        if range.start != self.meta.to_adopt.start {
            return Err(Refusal::SplitMoved);
        }

        // Users beyond this shard's share may go to the target of the source's next split, and
        // would then have two owners.
        if range.end > self.meta.to_adopt.end {
            return Err(Refusal::SplitMoved);
        }
        Ok(())
    }

    /// Returns how much of the export has arrived that the source made at its log `index`. Parts of
    /// different exports must not mix, because the source may have deleted expired idempotency
    /// records and their prekeys between the two. So a newer export starts from the beginning, and
    /// an older one is refused.
    fn progress_of(&self, index: LogIndex) -> Result<IngestProgress, Refusal> {
        match self.meta.ingest {
            Some(running) if running.index > index => Err(Refusal::SplitMoved),
            Some(running) if running.index == index => Ok(running),
            Some(_) | None => Ok(IngestProgress { index, parts: 0, offset: 0 }),
        }
    }

    /// Makes this shard the owner of the users in `range`, who arrived in this number of `parts`.
    fn adopt(&mut self, range: HashRange, parts: u64, source: Inherited) -> Result<(), ApplyFault> {
        let meta = &mut self.meta;
        if meta.ownership.owned.is_empty() {
            meta.ownership = Ownership { owned: range, kept_from: range.start };
            meta.origin = source.origin;
        }

        meta.ownership.owned.end = range.end;
        meta.version = meta.version.max(source.version);
        meta.to_adopt.start = range.end;
        meta.ingest = None;
        meta.is_used |= source.is_used;

        // The users' token buckets refer to the source's log time, so ours must not be behind it.
        meta.time = meta.time.max(source.time);
        self.record.expires = meta.time.plus(Duration::from_millis(self.policy.retry_window_ms));

        // Now that the users are ours, add their retries and device lists to our queues.
        for part in 0..parts {
            let pending = self.take_pending(part)?;
            for retry in pending.retries {
                self.adopt_retry(retry)?;
            }

            for user in &pending.queued_for_tlog {
                let Some(mut account) = self.records.read(&AccountRecordKey(user))? else {
                    continue;
                };
                self.queue_for_tlog(user, &mut account);
                self.records.write(&AccountRecordKey(user), &account);
            }
        }

        Ok(())
    }

    fn take_pending(&mut self, part: u64) -> Result<PendingIngest, ApplyFault> {
        let key = PendingIngestKey(part);
        let pending = self.records.read(&key)?.ok_or_else(|| missing(Kind::PendingIngest))?;
        self.records.delete(&key);
        Ok(pending)
    }
}

/// Whether the records can be decoded, and everything belongs to users in the range of the ingest.
fn is_well_formed(Ingest { range, records, retries, queued_for_tlog, .. }: &Ingest) -> bool {
    let is_record = |RawRecord { key, value }: &RawRecord| {
        hash_in(key).is_some_and(|hash| range.contains(hash))
            && Kind::of(key).is_some_and(|kind| kind.check(key, value).is_ok())
    };

    let mut users = retries.iter().map(|retry| &retry.user).chain(queued_for_tlog);
    !range.is_empty()
        && records.iter().all(is_record)
        && retries.iter().all(super::check::is_within_limits)
        && retries.iter().all(|retry| retry.params.user == digest::user(&retry.user))
        && users.all(|user| range.contains(UserHash::of(user)))
}
