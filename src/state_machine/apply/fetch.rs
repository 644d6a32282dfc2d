//! Hands out bundles. A refused fetch pops no key.

use oncekey_types::{PreKeyKind, TimestampMs};

use super::{CommandError, Machine, Observation, check, idempotency::IdempotencyTags};
use crate::{
    ApplyFault,
    command::Fetch,
    digest::IdempotencyTag,
    outcome::{OneTimePreKeyResult, Outcome, Refusal},
    record::{
        account::{Account, AccountKey, DeviceEntry},
        idempotency::Taken,
        pool::Cursor,
    },
    retry::Issued,
    state::StateRead,
};

impl<S: StateRead> Machine<'_, S> {
    pub(super) fn fetch(&mut self, command: &Fetch) -> Result<Outcome, CommandError> {
        check::fetch(command)?;
        // A caller whose access key was rotated gets nothing, not even the response to an earlier attempt.
        self.check_access_key(command)?;
        // The idempotency record is checked before the devices. Whatever has become of them, a retry is neither
        // refused nor carried out again.
        let tags = IdempotencyTags::of(command);
        match self.taken_before(command, &tags)? {
            Some(before) => Ok(Outcome::Fetched(self.repeat(&command.user, before)?)),
            None => self.first_attempt(command, tags.own(command)),
        }
    }

    fn first_attempt(
        &mut self,
        command: &Fetch,
        tag: IdempotencyTag,
    ) -> Result<Outcome, CommandError> {
        let key = AccountKey(&command.user);
        let mut account = self.records.read(&key)?.unwrap_or_default();
        require_devices(command, &account)?;
        if !account.devices.iter().any(|entry| self.is_wanted(command, entry)) {
            return Err(Refusal::DevicesExpired.into());
        }
        let has_deleted_keys = self.delete_expired(command, &mut account)?;
        if has_deleted_keys {
            self.records.write(&key, &account);
        }
        match self.hand_out(command, account, tag) {
            // Only a command that has written nothing may end with an error, and this one has deleted expired keys.
            Err(CommandError::Refused(refusal)) if has_deleted_keys => {
                Ok(Outcome::Refused(refusal))
            }
            outcome => outcome,
        }
    }

    /// Deletes expired keys in the pools that `command` names. The caller writes the account. Returns whether there
    /// were any.
    fn delete_expired(
        &mut self,
        command: &Fetch,
        account: &mut Account,
    ) -> Result<bool, ApplyFault> {
        let mut has_deleted_keys = false;
        let requested = |entry: &&mut DeviceEntry| command.includes(entry.device);
        for entry in account.devices.iter_mut().filter(requested) {
            let registration = entry.registration;
            for pool in entry.pools.iter_mut().filter(|pool| command.kinds.contains(&pool.kind)) {
                let chunks = self.skip_expired(&command.user, registration, pool)?;
                has_deleted_keys |= !chunks.is_empty();
                self.delete_chunks(&command.user, registration, pool.kind, chunks);
            }
        }
        Ok(has_deleted_keys)
    }

    fn hand_out(
        &mut self,
        command: &Fetch,
        mut account: Account,
        tag: IdempotencyTag,
    ) -> Result<Outcome, CommandError> {
        let key = AccountKey(&command.user);
        let mut issued = self.issue(command, &mut account);
        let takes_keys = issued.iter().any(Issued::has_key);
        let charge = if takes_keys { self.charge_for(command, &account)? } else { None };
        if takes_keys && charge.is_none() {
            // The fetch is over a rate limit. `issue` has moved the cursors of the pools only in this copy of the
            // account, so reading it again puts the keys back.
            account = self.records.read(&key)?.unwrap_or_default();
            let results = issued.iter_mut().flat_map(|issued| &mut issued.one_time_prekeys);
            results.for_each(|(_, result)| *result = OneTimePreKeyResult::Withheld);
        }
        if command.require_one_time_prekey {
            require_keys(command, &account, &issued)?;
        }

        // From here on the command is accepted.
        let mut previous = None;
        if let Some(charge) = charge {
            previous = account.last_fetch.replace(self.meta.idempotency_queue.tail);
            self.pay(&command.user, &mut account, &charge)?;
            self.records.write(&key, &account);
        }
        for Issued { device, one_time_prekeys, .. } in &issued {
            for &(kind, _) in one_time_prekeys {
                let pool = account.entry(*device).and_then(|entry| entry.pool(kind));
                let left = pool.map_or(0, Cursor::count);
                self.observations.push(Observation::Pool { kind, left });
            }
        }
        let taken = Taken { params: command.params(), issued, previous };
        Ok(Outcome::Fetched(self.record_answer(&command.user, tag, taken, account.list)?))
    }

    /// Pops a key from every requested pool that has one and is within its limit. The caller writes the account.
    fn issue(&self, command: &Fetch, account: &mut Account) -> Vec<Issued> {
        let mut issued = Vec::with_capacity(account.devices.len());
        for entry in account.devices.iter_mut().filter(|entry| self.is_wanted(command, entry)) {
            let device = entry.device;
            let registration = entry.registration;
            // The sender would refuse a bundle that lacks a required key, and the other keys in it would be lost.
            let mut required = command.kinds.iter().filter(|kind| command.requires(**kind));
            let lacks_required_key =
                required.any(|kind| self.offer(command, entry, *kind).is_err());
            let pop = |&kind: &PreKeyKind| match self.offer(command, entry, kind) {
                Err(result) => (kind, result),
                Ok(_) if lacks_required_key => (kind, OneTimePreKeyResult::Withheld),
                Ok(full_at) => {
                    let pool = entry.pool_mut(kind);
                    pool.full_at = full_at;
                    let position = pool.head;
                    pool.head += 1;
                    (kind, OneTimePreKeyResult::Issued(position))
                }
            };
            let one_time_prekeys = command.kinds.iter().map(pop).collect();
            issued.push(Issued { device, registration, one_time_prekeys });
        }
        issued
    }

    /// Whether the answer to `command` has a bundle of this device.
    fn is_wanted(&self, command: &Fetch, entry: &DeviceEntry) -> bool {
        command.includes(entry.device) && !self.has_expired(entry)
    }

    /// Checks whether a pool can hand out a key. Returns the time at which its bucket would then be full again, or the
    /// reason why it cannot.
    fn offer(
        &self,
        command: &Fetch,
        entry: &DeviceEntry,
        kind: PreKeyKind,
    ) -> Result<TimestampMs, OneTimePreKeyResult<u64>> {
        let pool = entry.pool(kind).filter(|pool| pool.count() > 0);
        let pool = pool.filter(|_| entry.serves(kind, self.wall.to_seconds()));
        let pool = pool.ok_or(OneTimePreKeyResult::Exhausted)?;
        self.pool_full_at(pool, (&command.caller).into()).ok_or(OneTimePreKeyResult::Withheld)
    }
}

/// Refuses when the user has no device or not all of the requested ones.
fn require_devices(command: &Fetch, account: &Account) -> Result<(), Refusal> {
    if account.devices.is_empty() {
        return Err(Refusal::UnknownUser);
    }
    match command.devices.iter().flatten().find(|device| !account.has(**device)) {
        None => Ok(()),
        Some(&device) => Err(Refusal::UnknownDevice { device }),
    }
}

/// Refuses when no device has given a key of each required kind, so that one exhausted device does not make the user's
/// other devices unreachable. The refusal names the first listed device.
fn require_keys(command: &Fetch, account: &Account, issued: &[Issued]) -> Result<(), Refusal> {
    let refusal = |issued: &Issued| {
        let required = issued.one_time_prekeys.iter().filter(|(kind, _)| command.requires(*kind));
        let first = |result| required.clone().find(|(_, other)| *other == result);
        let exhausted = first(OneTimePreKeyResult::Exhausted);
        let &(kind, _) = exhausted.or_else(|| first(OneTimePreKeyResult::Withheld))?;
        let device = issued.device;
        let withheld = exhausted.is_none();
        Some(Refusal::OneTimePreKeyRequired { device, kind, withheld })
    };
    if issued.iter().any(|issued| refusal(issued).is_none()) {
        return Ok(());
    }
    let is_listed =
        |issued: &&Issued| account.entry(issued.device).is_some_and(|entry| entry.is_listed);
    issued.iter().find(is_listed).or(issued.first()).and_then(refusal).map_or(Ok(()), Err)
}
