//! Applies a fetch: hands out a bundle for each requested device of a user, and each one-time
//! prekey at most once.
//!
//! A pool of one-time prekeys is a queue, whose cursor is stored in the user's account. Taking a
//! key only advances the head of that cursor. Every replica applies the same fetches in the same
//! order, one at a time, so two fetches never take the key at the same position.
//!
//! ```text
//!        handed out       head     waiting      tail
//!   ── k0 ── k1 ── k2 ─────┼─ k3 ── k4 ── k5 ────┤
//! ```
//!
//! A response can be lost after its keys were taken, and the caller then retries. So a fetch saves
//! the positions of its keys in an idempotency record, which is committed atomically with the new
//! cursors. A retry finds that record and gets the same keys again (see `idempotency`).
//!
//! A fetch does not fail because a pool is empty or a rate limit is reached (see `limit`). It
//! returns the bundle without the one-time prekey, unless the caller requires one. A refused fetch
//! takes no key.

use std::collections::BTreeSet;

use oncekey_types::{AnyDeviceId, PreKeyKind, limits::POOL_MAX};

use super::{
    CommandError, Machine, check, idempotency::IdempotencyTags, limit::Meter, pool::count_expired,
};
use crate::{
    ApplyFault, ClusterVersion,
    command::{Caller, Devices, Fetch},
    digest::IdempotencyTag,
    outcome::{OneTimePreKeyResult, Outcome, Refusal},
    record::{
        account::{Account, AccountRecordKey, DeviceEntry},
        idempotency::Taken,
        pool::Rationing,
    },
    retry::Issued,
    state::StateRead,
};

/// A fetch deletes expired keys only from pools that together have at most this many keys. All
/// KeyPackages of an account can expire at once, and deleting them in one command would stall the
/// shard.
const CLEANED_KEYS_MAX: usize = 4 * POOL_MAX;

/// What a fetch has done about expired keys.
#[derive(Default)]
struct Cleanup {
    /// How many keys the pools had from which it has deleted any.
    keys: usize,
    /// The pools that still begin with an expired key. They give no key until a later fetch or
    /// publish has cleaned them.
    postponed: BTreeSet<(AnyDeviceId, PreKeyKind)>,
}

impl<S: StateRead> Machine<'_, S> {
    /// Applies a fetch, which is either the first attempt of a request or a retry.
    pub(super) fn fetch(&mut self, command: &Fetch) -> Result<Outcome, CommandError> {
        check::fetch(command)?;

        // Check the access key before looking for an earlier attempt. Once the user has rotated the
        // key, its holders must get nothing, not even a response that they have had before.
        self.check_access_key(command)?;

        // Look for an earlier attempt before checking the devices. That attempt has already taken
        // its keys, so its retry must succeed even if a device has since been removed or has
        // expired.
        let tags = IdempotencyTags::of(command);
        match self.earlier_attempt(command, &tags)? {
            Some(attempt) => Ok(Outcome::Fetched(self.answer_retry(&command.user, attempt)?)),
            None => self.first_attempt(command, tags.own(command)),
        }
    }

    /// Applies a fetch that is not a retry, and records its result under `tag`, the hash by which a
    /// retry finds it.
    fn first_attempt(
        &mut self,
        command: &Fetch,
        tag: IdempotencyTag,
    ) -> Result<Outcome, CommandError> {
        let record_key = AccountRecordKey(&command.user);
        let mut account = self.records.read(&record_key)?.unwrap_or_default();

        self.require_devices(command, &account)?;

        // Drop the expired keys at the front of the pools, so that we hand out usable ones.
        let cleanup = self.delete_expired(command, &mut account)?;
        let has_deleted_keys = cleanup.keys > 0;
        if has_deleted_keys {
            self.records.write(&record_key, &account);
        }

        match self.hand_out(command, account, &cleanup, tag) {
            // The expired keys stay deleted even if the fetch is refused. A command that returns
            // `CommandError::Refused` must not have written anything, so we return the refusal as
            // an outcome instead. The caller of the fetch sees no difference.
            Err(CommandError::Refused(refusal)) if has_deleted_keys => {
                Ok(Outcome::Refused(refusal))
            }
            outcome => outcome,
        }
    }

    /// Refuses the fetch if the user has no device. Unless the fetch skips unknown devices, all
    /// that it names must be registered, and at least one must still be active.
    fn require_devices(&self, command: &Fetch, account: &Account) -> Result<(), Refusal> {
        if account.devices.is_empty() {
            return Err(Refusal::UnknownUser);
        }
        if let Devices::Among(_) = command.devices {
            return Ok(());
        }

        let listed = command.devices.listed().unwrap_or_default().iter().copied();
        let devices = Vec::from_iter(listed.filter(|device| !account.has(*device)));
        match devices[..] {
            [] => {}
            [_, _, ..] if self.meta.version >= ClusterVersion::SECOND => {
                return Err(Refusal::UnknownDevices { devices });
            }
            [device, ..] => return Err(Refusal::UnknownDevice { device }),
        }

        if !account.devices.iter().any(|entry| self.is_wanted(command, entry)) {
            return Err(Refusal::DevicesExpired);
        }
        Ok(())
    }

    /// Deletes the expired keys at the front of the requested pools, as far as
    /// [`CLEANED_KEYS_MAX`] allows. If there were any, the caller must write `account`, whose
    /// cursors have moved.
    fn delete_expired(
        &mut self,
        command: &Fetch,
        account: &mut Account,
    ) -> Result<Cleanup, ApplyFault> {
        let user = &command.user;
        let mut cleanup = Cleanup::default();
        let requested = |entry: &&mut DeviceEntry| command.devices.includes(entry.device);

        for entry in account.devices.iter_mut().filter(requested) {
            let DeviceEntry { device, installation, .. } = *entry;
            for pool in entry.pools.iter_mut().filter(|pool| command.kinds.contains(&pool.kind)) {
                if !self.begins_with_expired(user, installation, pool)? {
                    continue;
                }
                if cleanup.keys + pool.count() as usize > CLEANED_KEYS_MAX {
                    cleanup.postponed.insert((device, pool.kind));
                    continue;
                }

                // Keys that expire have a chunk each, so positions and chunk numbers are the same.
                let waiting = self.waiting_keys(user, device, pool)?;
                let head = pool.head + count_expired(&waiting, self.wall.to_seconds()) as u64;
                self.delete_chunks(user, installation, pool.kind, pool.head..head);
                pool.head = head;
                cleanup.keys += waiting.len();
            }
        }

        Ok(cleanup)
    }

    /// Takes the one-time prekeys, charges the rate limits, and builds the response.
    ///
    /// Writes to the state cannot be rolled back. So we first take the keys only in `account`,
    /// which is a copy in memory, and write that copy once nothing can refuse the fetch any more.
    fn hand_out(
        &mut self,
        command: &Fetch,
        mut account: Account,
        cleanup: &Cleanup,
        tag: IdempotencyTag,
    ) -> Result<Outcome, CommandError> {
        let mut meter = self.meter(command, &account)?;
        let mut issued = Vec::with_capacity(account.devices.len());
        for entry in account.devices.iter_mut().filter(|entry| self.is_wanted(command, entry)) {
            issued.push(self.take_keys(command, entry, cleanup, &mut meter));
        }

        if command.require_one_time_prekey {
            require_keys(command, &account, &issued)?;
        }

        // The fetch is accepted. If it has taken keys, write the account with the new cursors and
        // token buckets. We also link the fetch to the user's previous one, so that a split or an
        // erasure can find all fetches of this user without a scan.
        let mut previous = None;
        if issued.iter().any(Issued::has_key) {
            previous = account.last_fetch.replace(self.meta.idempotency_queue.tail);
            self.pay(&command.user, &mut account, meter);
            self.records.write(&AccountRecordKey(&command.user), &account);
        }

        // Remember the result for retries, even if it has no key, and respond.
        let taken = Taken { params: command.params(), issued, previous };
        let fetched = self.record_answer(&command.user, tag, taken, &account)?;
        Ok(Outcome::Fetched(fetched))
    }

    /// Takes the oldest key from each requested pool of one device that can give one. It changes
    /// only the cursors in `entry` and the `meter`, and writes nothing.
    fn take_keys(
        &self,
        command: &Fetch,
        entry: &mut DeviceEntry,
        cleanup: &Cleanup,
        meter: &mut Meter,
    ) -> Issued {
        let check = |&kind| (kind, self.check_pool(command, entry, kind, cleanup));
        let pools: Vec<_> = command.kinds.iter().map(check).collect();

        // If the device cannot give a key of every required kind, the sender will reject its
        // bundle. Any other key in that bundle would be wasted, so we take none.
        let lacks_required_key =
            pools.iter().any(|(kind, checked)| command.requires(*kind) && checked.is_err());
        let has_key = pools.iter().any(|(_, checked)| checked.is_ok());
        let is_rationed = pools.iter().any(|(_, rationing)| matches!(rationing, Ok(Some(_))));

        // Only a fetch that takes a key of this device counts against the caller's limit for it.
        // Anonymous callers have a limit only where the device has asked for rationing.
        let is_free = matches!(command.caller, Caller::Anonymous(_)) && !is_rationed;
        let is_granted = has_key && !lacks_required_key && (is_free || meter.charge(entry.device));

        let take_key = |(kind, checked)| match checked {
            Err(reason) => (kind, reason),
            Ok(_) if !is_granted => (kind, OneTimePreKeyResult::Withheld),
            Ok(rationing) => {
                let pool = entry.pool_mut(kind);
                pool.rationing = rationing;

                // This is where a key is used up: the head moves past it.
                let position = pool.head;
                pool.head += 1;
                (kind, OneTimePreKeyResult::Issued(position))
            }
        };
        let one_time_prekeys = pools.into_iter().map(take_key).collect();

        Issued { device: entry.device, installation: entry.installation, one_time_prekeys }
    }

    /// Whether the response has a bundle for this device: it was requested, and has not expired.
    fn is_wanted(&self, command: &Fetch, entry: &DeviceEntry) -> bool {
        command.devices.includes(entry.device) && !self.has_expired(entry)
    }

    /// Checks whether the device's pool of this `kind` can give the caller a key. If so, returns
    /// the pool's rationing after paying for the key. Otherwise returns the reason, `Exhausted` or
    /// `Withheld`.
    fn check_pool(
        &self,
        command: &Fetch,
        entry: &DeviceEntry,
        kind: PreKeyKind,
        cleanup: &Cleanup,
    ) -> Result<Option<Rationing>, OneTimePreKeyResult<u64>> {
        // A pool counts as empty if no sender could use its keys.
        let is_usable = entry.serves(kind, self.wall.to_seconds());
        let pool = entry.pool(kind).filter(|pool| is_usable && pool.count() > 0);
        let pool = pool.ok_or(OneTimePreKeyResult::Exhausted)?;

        if cleanup.postponed.contains(&(entry.device, kind)) {
            return Err(OneTimePreKeyResult::Withheld);
        }

        let Some(rationing) = pool.rationing else { return Ok(None) };
        let paid = self.ration(rationing, pool.count(), (&command.caller).into());
        paid.map(Some).ok_or(OneTimePreKeyResult::Withheld)
    }
}

/// Refuses the fetch unless at least one device has given a key of each required kind. One device
/// is enough, so that a single empty pool does not make the user's other devices unreachable.
fn require_keys(command: &Fetch, account: &Account, issued: &[Issued]) -> Result<(), Refusal> {
    if issued.iter().any(|issued| missing_key(command, issued).is_none()) {
        return Ok(());
    }

    // Every device lacks a key, but the refusal can name only one. Prefer a device that is on the
    // user's device list, because an unlisted device never gives keys anyway.
    let is_listed = |device| account.entry(device).is_some_and(|entry| entry.is_listed);
    let reported = issued.iter().find(|issued| is_listed(issued.device)).or(issued.first());
    reported.and_then(|issued| missing_key(command, issued)).map_or(Ok(()), Err)
}

/// Returns the refusal for a device that has not given a key of each required kind.
fn missing_key(command: &Fetch, issued: &Issued) -> Option<Refusal> {
    let required = issued.one_time_prekeys.iter().filter(|(kind, _)| command.requires(*kind));
    let first_with = |reason| required.clone().find(|(_, result)| *result == reason);

    // An empty pool makes the device withhold its other keys, so report that pool as the cause.
    let exhausted = first_with(OneTimePreKeyResult::Exhausted);
    let &(kind, _) = exhausted.or_else(|| first_with(OneTimePreKeyResult::Withheld))?;

    let withheld = exhausted.is_none();
    Some(Refusal::OneTimePreKeyRequired { device: issued.device, kind, withheld })
}
