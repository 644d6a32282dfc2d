//! Applies a batch.
//!
//! - **Time.** Log time is the highest time of any batch so far; it never goes back. Wall clocks do
//!   not change it.
//! - **Cluster version.** It is the highest of any batch so far, and a rule of a later version applies only from then on.
//! - **Publishes** are the writes of devices that use libsignal or MLS; see `publish`. They
//!   skip known keys. A publish or an unsigned removal leaves a receipt, so that a retry changes
//!   nothing. A signed publish also needs a higher `seq`.
//! - **Native uploads.** A key that was uploaded once is refused: by its hash, while that is among the user's last
//!   ones (`used_keys`), and otherwise by its id (`used_ids`). Both are remembered after the registration has ended.
//! - **Sequence numbers** may be only a little above the last one, so that one write cannot use them all up.
//! - **Device lists.** Once a user has a device list, a device counts only while the current list has
//!   its keys. Otherwise its one-time prekeys are not handed out, and it can be evicted to make room for a listed
//!   device. So a stolen token harms no listed device. The list is deleted when an operator removes the last device.
//! - **Inactive devices.** A device whose signed prekey has expired keeps the one-time prekeys that need it. One that
//!   has not written for [`Policy::device_expiry_ms`] is left out of fetches, and can be evicted to make room for a new
//!   device. Nothing else is deleted, so its next write brings it back, and a wrong clock does no lasting harm.
//! - **Rights.** See `rights`.
//! - **Fetch.** A command pops one key of each kind asked for from each device, oldest first, or refuses and
//!   pops nothing. Expired keys are deleted instead.
//!   The result is stored for retries, until it expires or [`IDEMPOTENT_FETCHES_PER_SHARD_MAX`] newer requests exist.
//!   While it is stored, a retry takes no key and succeeds whatever has changed in the account, unless it has an
//!   outdated access key. Refusals are not stored.
//! - **Access keys.** See `access_key`.
//! - **Rate limits.** A fetch is charged to the limit of the target user, to that of (target, caller),
//!   and to that of each pool (see `limit`). Over a limit, it returns the bundles without one-time
//!   prekeys. When all pools are empty, it is not charged.
//! - **Native writes.** `seq` grows within a registration. A retry changes nothing and gets
//!   the first answer. A retry is a write with the same `seq` and digest, or one that repeats the
//!   current signed prekey or the keys of the last upload under any `seq`.
//! - **Registrations.** A registration names the current one and is refused when that has changed,
//!   so a late duplicate of an old registration does not replace a newer one. These are not ordered
//!   by `seq`, because a device that lost its state does not know it. But once a device was removed,
//!   the same keys need a higher `seq` under its device id, so that a late duplicate does not bring it back.
//! - **Imported devices** are published like any other, but never under a device id that the user has had.
//! - **Signed removals** name a registration. If that registration no longer exists, the removal counts as a retry and
//!   succeeds.
//! - **Erasure.** See `erase`.
//! - **Ownership.** A shard first checks that it owns the command's user, and refuses otherwise. See `split`.
//! - **Epochs.** See `restore`.
//! - **Transparency log.** See `tlog`.
//! - **Cost.** The work for a command is proportional to its size and to the pool that it replaces
//!   or removes, plus a bounded number of expired records to delete. An erasure also reads the idempotency records of
//!   the fetches that took keys of its user, and a publish reads the hashes of the user's keys.
//!
//! The server has verified the tokens and signatures of requests before.

mod access_key;
mod check;
pub(crate) mod dry_run;
mod erase;
mod fetch;
mod idempotency;
mod idempotency_index;
pub(crate) mod inspect;
mod known_keys;
mod limit;
mod list;
mod overlay;
mod pool;
mod publish;
mod register;
mod restore;
mod rights;
mod split;
pub(crate) mod tlog;
mod used_ids;
mod used_keys;
mod write;

use std::{collections::HashMap, time::Duration};

use oncekey_types::{
    DeviceId, HashRange, LogIndex, PreKeyKind, TimestampMs, UserId,
    limits::{
        DEVICES_PER_USER_MAX, IDEMPOTENT_FETCHES_PER_SHARD_MAX, OVERFLOW_CALLERS_MAX, POOL_MAX,
    },
};

use crate::{
    ApplyFault,
    command::{Batch, Command, Policy},
    outcome::{Outcome, PoolState, PoolSummary, Refusal},
    record::{
        CorruptRecord, Kind,
        account::{Account, AccountKey, DeviceEntry},
        count::{NetCount, NetCountKey},
        device::{Device, DeviceKey},
        idempotency::IdempotencyRecord,
        meta::{Meta, MetaKey},
        missing,
        pool::Cursor,
        used_keys::CHUNK_TAGS_MAX,
    },
    state::{Changes, ReadFault, StateRead, StateScan},
};
pub use idempotency_index::IdempotencyIndex;
use overlay::Overlay;

/// What a batch did.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Applied {
    /// One outcome per command, in order.
    pub outcomes: Vec<Outcome>,
    /// Must be committed in one atomic batch, together with the applied index.
    pub changes: Changes,
    /// Facts about the bundles that were handed out, for metrics.
    pub observations: Vec<Observation>,
    /// The log time now.
    pub time: TimestampMs,
    /// The hashes of the users whom the shard owns now.
    pub owned: HashRange,
}

/// A fact about the keys of a device at a fetch. Does not identify the device.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Observation {
    /// One-time prekeys left in a pool.
    Pool { kind: PreKeyKind, left: u32 },
    SignedPreKey {
        /// Age in seconds, by its device's clock.
        age_s: u64,
        is_expired: bool,
    },
}

/// Whether the outcomes of fetches contain their bundles. The changes to the state are the same in both modes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum BundleMode {
    /// A caller on this node waits for the outcomes.
    Build,
    /// Nobody waits for the outcomes, as on a follower. Leaving out the bundles saves reading the devices.
    Skip,
}

/// Applies the entry at `index` to `state`.
///
/// Fails with [`ApplyFault`] when the state cannot be read or written. Nothing may be committed then.
pub fn apply(
    state: &impl StateScan,
    index: LogIndex,
    batch: &Batch,
) -> Result<Applied, ApplyFault> {
    apply_next(state, index, batch, &mut IdempotencyIndex::of(state)?, BundleMode::Build)
}

/// Makes the same changes as [`apply()`], for a node that applies one entry after the other and keeps the
/// `idempotency_index` between them. Build that with [`IdempotencyIndex::of`] at startup and after installing a
/// snapshot.
///
/// Fails like [`apply()`], and with [`ApplyFault::StaleIdempotencyIndex`] when the index has missed a change of the
/// idempotency records.
pub fn apply_next(
    state: &impl StateRead,
    index: LogIndex,
    batch: &Batch,
    idempotency_index: &mut IdempotencyIndex,
    bundle_mode: BundleMode,
) -> Result<Applied, ApplyFault> {
    apply_within(state, index, batch, &Bounds::STANDARD, idempotency_index, bundle_mode)
}

/// Limits of what a shard stores. All replicas must use the same; tests use small ones.
#[derive(Clone, Copy, Debug)]
struct Bounds {
    devices_per_user: u32,
    pool: u32,
    idempotent_fetches: u64,
    callers_in_account: usize,
    callers_in_overflow: usize,
    /// Uploaded keys in one record.
    used_keys: u64,
    /// Recent keys of one device id. They include its current signed and last-resort prekeys.
    published_keys: usize,
    /// Device lists that a user may put at once.
    lists: u32,
}

impl Bounds {
    #[expect(clippy::cast_possible_truncation, reason = "both are below 2^16")]
    const STANDARD: Self = Self {
        devices_per_user: DEVICES_PER_USER_MAX as u32,
        pool: POOL_MAX as u32,
        idempotent_fetches: IDEMPOTENT_FETCHES_PER_SHARD_MAX,
        // Minimizes the bytes written per fetch when the overflow record has its maximum size.
        callers_in_account: 10,
        callers_in_overflow: OVERFLOW_CALLERS_MAX,
        used_keys: CHUNK_TAGS_MAX as u64,
        published_keys: 4096,
        lists: 32,
    };
}

fn apply_within(
    state: &impl StateRead,
    index: LogIndex,
    batch: &Batch,
    bounds: &Bounds,
    idempotency_index: &mut IdempotencyIndex,
    bundle_mode: BundleMode,
) -> Result<Applied, ApplyFault> {
    let commands = batch.commands.len();
    // One account per fetch, plus the meta record and the idempotency record.
    let mut records = Overlay::new(state, commands + 2);
    let stored = records.read(&MetaKey)?;
    let mut meta = stored.unwrap_or_default();
    if !idempotency_index.is_of(meta.idempotency_queue) {
        return Err(ApplyFault::StaleIdempotencyIndex);
    }
    meta.time = meta.time.max(batch.time);
    meta.version = meta.version.max(batch.version);
    let policy = batch.policy;
    let wall = batch.wall;
    let expires = meta.time.plus(Duration::from_millis(policy.retry_window_ms));
    #[cfg(any(test, feature = "test-util"))]
    let expires = if meta.version >= crate::ClusterVersion::TEST {
        expires.plus(Duration::from_millis(1))
    } else {
        expires
    };
    let mut machine = Machine {
        records,
        meta,
        policy,
        wall,
        bounds,
        idempotency_index,
        bundle_mode,
        record: IdempotencyRecord {
            expires,
            tags: Vec::with_capacity(commands),
            taken: Vec::with_capacity(commands),
            index,
            receipts: Vec::new(),
        },
        retried: HashMap::new(),
        observations: Vec::with_capacity(2 * commands),
    };
    let mut outcomes = Vec::with_capacity(commands);
    for command in &batch.commands {
        outcomes.push(machine.apply(command)?);
    }
    machine.end_batch(commands)?;
    if stored != Some(machine.meta) {
        machine.records.write(&MetaKey, &machine.meta);
    }
    machine.idempotency_index.end(machine.meta.idempotency_queue);
    let Machine { records, observations, meta: Meta { time, ownership, .. }, .. } = machine;
    Ok(Applied {
        outcomes,
        changes: records.into_changes(),
        observations,
        time,
        owned: ownership.owned,
    })
}

/// Applies the commands of one batch. The other files of this folder add the methods for each kind of command.
struct Machine<'a, S> {
    records: Overlay<'a, S>,
    meta: Meta,
    policy: Policy,
    wall: TimestampMs,
    bounds: &'a Bounds,
    idempotency_index: &'a mut IdempotencyIndex,
    bundle_mode: BundleMode,
    /// What the fetches of this batch took.
    record: IdempotencyRecord,
    /// Idempotency records that were read for retries, which often come together.
    retried: HashMap<u64, IdempotencyRecord>,
    observations: Vec<Observation>,
}

impl<S: StateRead> Machine<'_, S> {
    fn apply(&mut self, command: &Command) -> Result<Outcome, ApplyFault> {
        let writes = self.records.writes();
        match self.execute(command) {
            Ok(outcome) => Ok(outcome),
            Err(CommandError::Refused(refusal)) => {
                debug_assert_eq!(
                    writes,
                    self.records.writes(),
                    "a refused command wrote: {refusal}"
                );
                Ok(Outcome::Refused(refusal))
            }
            Err(CommandError::Fault(fault)) => Err(fault),
        }
    }

    fn execute(&mut self, command: &Command) -> Result<Outcome, CommandError> {
        if let Some(user) = command.user() {
            self.check_owner(user)?;
        }
        self.check_epoch(command)?;
        match command {
            Command::Register(command) => self.register(command),
            Command::ReplaceSignedPreKey(command) => self.replace_signed_prekey(command),
            Command::AddOneTimePreKeys(command) => self.add_one_time_prekeys(command),
            Command::RemoveDevice(command) => self.remove_device(command),
            Command::PutDeviceList(command) => self.put_device_list(command),
            Command::Fetch(command) => self.fetch(command),
            Command::Restore(command) => self.restore(command),
            Command::Tlog(step) => self.advance_tlog(step),
            Command::Release(command) => self.release(*command),
            Command::Ingest(command) => self.ingest(command),
            Command::Erase(command) => self.erase(command),
            Command::PutAccessKey(command) => self.put_access_key(command),
            Command::PublishKeys(command) => {
                self.write_once(&command.write, |machine| machine.publish_keys(command))
            }
            Command::RemoveKeys(command) => self.remove_keys(command),
        }
    }

    fn now(&self) -> TimestampMs {
        self.meta.time
    }

    /// Whether a device has been inactive for longer than the operator allows.
    fn has_expired(&self, entry: &DeviceEntry) -> bool {
        self.policy.has_expired(entry.last_active, self.wall.to_seconds())
    }

    /// The account of a user with at least one device.
    fn account(&mut self, user: &UserId) -> Result<Account, CommandError> {
        let account = self.records.read(&AccountKey(user))?;
        account.filter(|account| !account.devices.is_empty()).ok_or(Refusal::UnknownUser.into())
    }

    /// Updates the shard's count for `user`, who is about to have this number of `devices`. Call it before the account
    /// is written or deleted.
    fn count_devices(&mut self, user: &UserId, devices: usize) -> Result<(), ApplyFault> {
        let stored = self.records.read(&AccountKey(user))?;
        let before = stored.map_or(0, |account| account.devices.len());
        if before != devices {
            let count = self.records.read(&NetCountKey)?.unwrap_or_default();
            self.records.write(&NetCountKey, &(count + NetCount::of_change(before, devices)));
        }
        Ok(())
    }

    /// A device and its entry in the account.
    fn device(
        &mut self,
        user: &UserId,
        device: DeviceId,
    ) -> Result<(Device, DeviceEntry), CommandError> {
        if let Some(found) = self.find_device(user, device)? {
            return Ok(found);
        }
        self.account(user)?;
        Err(Refusal::UnknownDevice { device }.into())
    }

    fn find_device(
        &mut self,
        user: &UserId,
        device: DeviceId,
    ) -> Result<Option<(Device, DeviceEntry)>, ApplyFault> {
        let account = self.records.read(&AccountKey(user))?.unwrap_or_default();
        let Some(entry) = account.entry(device) else { return Ok(None) };
        let found = self.records.read(&DeviceKey(user, device))?;
        Ok(Some((found.ok_or_else(|| missing(Kind::Device))?, entry.clone())))
    }
}

enum CommandError {
    Refused(Refusal),
    Fault(ApplyFault),
}

impl From<Refusal> for CommandError {
    fn from(refusal: Refusal) -> Self {
        Self::Refused(refusal)
    }
}

impl From<ApplyFault> for CommandError {
    fn from(fault: ApplyFault) -> Self {
        Self::Fault(fault)
    }
}

impl From<CorruptRecord> for CommandError {
    fn from(corrupt: CorruptRecord) -> Self {
        Self::Fault(corrupt.into())
    }
}

impl From<ReadFault> for CommandError {
    fn from(fault: ReadFault) -> Self {
        Self::Fault(fault.into())
    }
}

/// The pool of this `kind` of a device with this `record` and `entry`.
pub(crate) fn pool_state(record: &Device, entry: &DeviceEntry, kind: PreKeyKind) -> PoolState {
    let history = record.history(kind);
    PoolState {
        kind,
        count: entry.pool(kind).map_or(0, Cursor::count),
        signed_prekey: record.info.signed_prekey.as_ref().map(|signed| signed.id),
        filled: history.map_or(0, |history| history.filled),
        highest_accepted: history.and_then(|history| history.ids.highest()),
    }
}

pub(crate) fn pool_summary(record: &Device, pool: &Cursor) -> PoolSummary {
    let history = record.history(pool.kind);
    PoolSummary {
        kind: pool.kind,
        count: pool.count(),
        filled: history.map_or(0, |history| history.filled),
        uploads: history.map_or(0, |history| history.uploads),
        last_resort: record.info.last_resort_id(pool.kind),
    }
}

#[cfg(test)]
mod tests;
