//! Applies a batch of commands, the content of one log entry, to the state of a shard.
//!
//! A `Machine` runs the commands in order. Each command first makes all its checks, and writes only
//! once it is accepted, because there is no rollback. The server has already verified the tokens
//! and signatures of the requests.
//!
//! # Rules for all commands
//!
//! - **Determinism.** The result depends only on the state and on the log entry, into which the
//!   leader has put the time and its limits. A refusal is an outcome like any other. A local fault
//!   is an error, which stops this replica and is never replicated.
//! - **Time.** *Log time* is the highest time of any batch so far. It follows the leaders'
//!   monotonic clocks and never goes back. Rate limits and retry windows use log time, while keys
//!   and devices expire by the leader's wall clock.
//! - **Cluster version.** The shard's version is the highest of any batch so far. A rule that a
//!   version introduces applies only once the shard has reached that version.
//! - **Ownership.** A shard refuses a command about a user whom it does not own (see `split`).
//! - **Cost.** The work for a command does not grow with the age of the account. It is proportional
//!   to the command's size, to the devices that it concerns, and to the pools that it names or
//!   drops. No command deletes more than the pools of one device: a fetch leaves further expired
//!   keys to the next fetch, and an erasure leaves further keys to a sweep. `tests/cost.rs` has the
//!   figures.
//!
//! # Fetches
//!
//! - A fetch takes the oldest key of each requested kind from each device, and deletes the expired
//!   keys that it passes. A refused fetch takes nothing (see `fetch`).
//! - The result is stored for retries, until it expires or [`IDEMPOTENT_FETCHES_PER_SHARD_MAX`]
//!   newer requests exist. Until then, a retry takes no key and succeeds whatever has changed in
//!   the account, unless its access key is outdated. Refusals are not stored (see `idempotency`).
//! - A fetch that takes keys is charged to its caller's rate limit for each device, and to each
//!   rationed pool. Over a limit, it gets that bundle without one-time prekeys (see `limit`).
//!
//! # Writes
//!
//! - A publish skips the keys that wait in a pool of its user, or may have been handed out (see
//!   `used_keys`).
//! - A write has its whole effect, or is refused. It has its caller's time, so neither a retry nor
//!   a late first attempt undoes a later write (see `order`).
//! - An *import* is a publish that migrates a device from another system. It is refused if the user
//!   has ever had a device with that id.
//!
//! # Devices
//!
//! - **Device lists.** Once a user has a device list, a device counts only while the current list
//!   has its keys. The one-time prekeys of an unlisted device are not handed out, and the device
//!   can be evicted to make room for a listed one. So a stolen token harms no listed device. The
//!   list is deleted when an operator removes the last device.
//! - **Inactive devices.** While a device's signed prekey is expired, the one-time prekeys that are
//!   useless without it stay in their pools. A device that has not written for
//!   [`Policy::device_expiry_ms`] is left out of fetches, and can be evicted to make room for a new
//!   device. Unless it is evicted, nothing is deleted. So its next write brings the device back,
//!   and a wrong clock does no lasting harm.
//!
//! The modules `rights`, `access_key`, `erase`, `restore`, `first_upload` and `tlog` state their
//! own rules.

mod access_key;
mod check;
mod devices;
pub(crate) mod dry_run;
mod erase;
mod fetch;
mod first_upload;
mod idempotency;
mod idempotency_index;
pub(crate) mod import;
pub(crate) mod inspect;
mod limit;
mod list;
mod order;
mod overlay;
mod pool;
mod publish;
mod restore;
mod rights;
mod split;
pub(crate) mod tlog;
mod used_keys;

use std::{collections::HashMap, ops::Range, time::Duration};

use oncekey_types::{
    AnyDeviceId, HashRange, LogIndex, TimestampMs, UserId,
    limits::{
        DEVICES_PER_USER_MAX, IDEMPOTENT_FETCHES_PER_SHARD_MAX, OVERFLOW_CALLERS_MAX, POOL_MAX,
    },
};

use crate::{
    ApplyFault, ClusterVersion,
    command::{Batch, Command, Policy},
    outcome::{Outcome, PoolSummary, Refusal},
    record::{
        CorruptRecord, Kind,
        account::{Account, AccountRecordKey, DeviceEntry},
        count::{NetCount, NetCountKey},
        device::{Device, DeviceKey},
        idempotency::IdempotencyRecord,
        meta::{Meta, MetaKey},
        missing,
        pool::Cursor,
    },
    state::{Changes, ReadFault, StateRead, StateScan},
};
pub use idempotency_index::IdempotencyIndex;
use overlay::Overlay;

/// The result of applying a batch.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Applied {
    /// One outcome per command, in order.
    pub outcomes: Vec<Outcome>,
    /// The writes of the batch. The caller must commit them atomically, together with the applied
    /// index.
    pub changes: Changes,
    /// The ages of the signed prekeys that were handed out, for metrics.
    pub signed_prekey_ages: Vec<SignedPreKeyAge>,
    /// The log time after the batch.
    pub time: TimestampMs,
    /// The hashes of the users whom the shard owns now.
    pub owned: HashRange,
}

/// The age of a signed prekey at a fetch. It does not identify the device.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SignedPreKeyAge {
    /// The age in seconds, by its device's clock.
    pub age_s: u64,
    pub is_expired: bool,
}

/// Whether the outcomes of fetches contain their bundles. The changes to the state are the same in
/// all modes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum BundleMode<'a> {
    /// A caller on this node waits for the outcomes.
    Build,
    /// Callers wait only for the outcomes of the commands at these positions, as on a follower.
    /// Leaving out the other bundles saves reading their devices.
    Only(&'a [Range<usize>]),
}

impl BundleMode<'_> {
    /// Nobody waits for any outcome.
    pub const SKIP: Self = Self::Only(&[]);

    fn builds(self, position: usize) -> bool {
        match self {
            Self::Build => true,
            Self::Only(awaited) => awaited.iter().any(|range| range.contains(&position)),
        }
    }
}

/// Applies `batch`, the log entry at `index`, and returns its outcomes and its changes to `state`.
/// It scans all idempotency records first, which [`apply_next`] avoids.
///
/// # Errors
///
/// Returns an [`ApplyFault`] if a record cannot be read, is corrupt or is missing. A refused
/// command is not an error, but an [`Outcome::Refused`].
pub fn apply(
    state: &impl StateScan,
    index: LogIndex,
    batch: &Batch,
) -> Result<Applied, ApplyFault> {
    apply_next(state, index, batch, &mut IdempotencyIndex::of(state)?, BundleMode::Build)
}

/// Makes the same changes as [`apply()`], for a node that applies one entry after the other and
/// keeps the `idempotency_index` between them. Build that with [`IdempotencyIndex::of`] at startup
/// and after installing a snapshot.
///
/// # Errors
///
/// Fails like [`apply()`], and with [`ApplyFault::StaleIdempotencyIndex`] if the index has missed a
/// change of the idempotency records.
pub fn apply_next(
    state: &impl StateRead,
    index: LogIndex,
    batch: &Batch,
    idempotency_index: &mut IdempotencyIndex,
    bundle_mode: BundleMode<'_>,
) -> Result<Applied, ApplyFault> {
    apply_within(state, index, batch, &Bounds::STANDARD, idempotency_index, bundle_mode)
}

/// Limits on what a shard stores. All replicas must use the same values. They are a parameter only
/// so that tests can use small ones.
#[derive(Clone, Copy, Debug)]
struct Bounds {
    devices_per_user: u32,
    pool: u32,
    idempotent_fetches: u64,
    callers_in_account: usize,
    callers_in_overflow: usize,
    /// How many device lists a user may put in a burst.
    lists: u32,
}

impl Bounds {
    #[expect(clippy::cast_possible_truncation, reason = "both are below 2^16")]
    const STANDARD: Self = Self {
        devices_per_user: DEVICES_PER_USER_MAX as u32,
        pool: POOL_MAX as u32,
        idempotent_fetches: IDEMPOTENT_FETCHES_PER_SHARD_MAX,
        // Minimizes the bytes written per fetch when the overflow record has its maximum size.
        callers_in_account: 20,
        callers_in_overflow: OVERFLOW_CALLERS_MAX,
        lists: 32,
    };
}

/// Applies a batch with the given `bounds`. See [`apply_next`].
fn apply_within(
    state: &impl StateRead,
    index: LogIndex,
    batch: &Batch,
    bounds: &Bounds,
    idempotency_index: &mut IdempotencyIndex,
    bundle_mode: BundleMode<'_>,
) -> Result<Applied, ApplyFault> {
    // A batch of fetches changes one account each, the meta record and one idempotency record.
    let commands = batch.commands.len();
    let mut records = Overlay::new(state, commands + 2);

    let stored = records.read(&MetaKey)?;
    let mut meta = stored.unwrap_or_default();
    if !idempotency_index.is_of(meta.idempotency_queue) {
        return Err(ApplyFault::StaleIdempotencyIndex);
    }

    // A new leader's clock or cluster version may be behind its predecessor's, but neither the
    // shard's log time nor its version may go back.
    meta.time = meta.time.max(batch.time);
    meta.version = meta.version.max(batch.version);

    // All requests of this batch can be retried until the same time.
    let expires = meta.time.plus(Duration::from_millis(batch.policy.retry_window_ms));
    #[cfg(any(test, feature = "test-util"))]
    let expires = if meta.version >= ClusterVersion::TEST {
        expires.plus(Duration::from_millis(1))
    } else {
        expires
    };

    let mut machine = Machine {
        records,
        meta,
        policy: batch.policy,
        wall: batch.wall,
        bounds,
        idempotency_index,
        builds_bundles: true,
        record: IdempotencyRecord {
            expires,
            tags: Vec::with_capacity(commands),
            taken: Vec::with_capacity(commands),
            index,
        },
        retried: HashMap::new(),
        signed_prekey_ages: Vec::with_capacity(commands),
    };

    let mut outcomes = Vec::with_capacity(commands);
    for (position, command) in batch.commands.iter().enumerate() {
        machine.builds_bundles = bundle_mode.builds(position);
        outcomes.push(machine.apply(command)?);
    }

    // Write the records that the commands of the batch share.
    machine.end_batch(commands)?;
    if stored != Some(machine.meta) {
        machine.records.write(&MetaKey, &machine.meta);
    }
    machine.idempotency_index.end(machine.meta.idempotency_queue);

    let Machine { records, signed_prekey_ages, meta: Meta { time, ownership, .. }, .. } = machine;
    Ok(Applied {
        outcomes,
        changes: records.into_changes(),
        signed_prekey_ages,
        time,
        owned: ownership.owned,
    })
}

/// Applies the commands of one batch. The other files of this folder add the methods for each kind
/// of command.
struct Machine<'a, S> {
    /// The state, with the writes of this batch so far.
    records: Overlay<'a, S>,
    /// The shard's meta record, which is written back at the end of the batch.
    meta: Meta,
    policy: Policy,
    /// The leader's wall clock when it proposed the batch.
    wall: TimestampMs,
    bounds: &'a Bounds,
    idempotency_index: &'a mut IdempotencyIndex,
    /// Whether a caller waits for the bundles of the current command.
    builds_bundles: bool,
    /// The open idempotency record, which collects what the fetches of this batch take.
    record: IdempotencyRecord,
    /// A cache of the idempotency records that this batch has read, by number. Retries of fetches
    /// from the same record often arrive together.
    retried: HashMap<u64, IdempotencyRecord>,
    signed_prekey_ages: Vec<SignedPreKeyAge>,
}

impl<S: StateRead> Machine<'_, S> {
    /// Applies one command. A refusal becomes its outcome, and only a local fault is an error.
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

    /// Makes the checks that all commands share, and dispatches the command.
    fn execute(&mut self, command: &Command) -> Result<Outcome, CommandError> {
        if let Some(user) = command.user() {
            self.check_owner(user)?;
        }
        self.check_epoch(command)?;

        match command {
            Command::PublishKeys(command) => self.publish_keys(command),
            Command::RemoveDevice(command) => self.remove_device(command),
            Command::PutDeviceList(command) => self.put_device_list(command),
            Command::Fetch(command) => self.fetch(command),
            Command::Restore(command) => self.restore(command),
            Command::Tlog(step) => self.advance_tlog(step),
            Command::Release(command) => self.release(*command),
            Command::Ingest(command) => self.ingest(command),
            Command::Erase(command) => self.erase(command, None),
            Command::PutAccessKey(command) => self.put_access_key(command),
            Command::Sweep(command) => Ok(self.sweep(command)?),
            Command::EraseAt(command, time) => self.erase(command, Some(*time)),
        }
    }

    /// Whether the shard still follows the rules of [`ClusterVersion::FIRST`].
    fn is_first_version(&self) -> bool {
        self.meta.version == ClusterVersion::FIRST
    }

    /// Returns the log time, which is not a date. The date is in `wall`.
    fn now(&self) -> TimestampMs {
        self.meta.time
    }

    /// Whether a device has been inactive for longer than the operator allows.
    fn has_expired(&self, entry: &DeviceEntry) -> bool {
        self.policy.has_expired(entry.last_active, self.wall.to_seconds())
    }

    /// Reads the account of `user`. A user without devices is refused as unknown.
    fn account(&mut self, user: &UserId) -> Result<Account, CommandError> {
        let account = self.records.read(&AccountRecordKey(user))?;
        account.filter(|account| !account.devices.is_empty()).ok_or(Refusal::UnknownUser.into())
    }

    /// Updates the shard's count for `user`, who is about to have this number of `devices`. Call it
    /// before the account is written or deleted.
    fn count_devices(&mut self, user: &UserId, devices: usize) -> Result<(), ApplyFault> {
        let stored = self.records.read(&AccountRecordKey(user))?;
        let before = stored.map_or(0, |account| account.devices.len());
        if before != devices {
            let count = self.records.read(&NetCountKey)?.unwrap_or_default();
            self.records.write(&NetCountKey, &(count + NetCount::of_change(before, devices)));
        }
        Ok(())
    }

    /// Reads the record of a device and its entry in the account.
    fn find_device(
        &mut self,
        user: &UserId,
        device: AnyDeviceId,
    ) -> Result<Option<(Device, DeviceEntry)>, ApplyFault> {
        let account = self.records.read(&AccountRecordKey(user))?.unwrap_or_default();
        let Some(entry) = account.entry(device) else { return Ok(None) };
        Ok(Some((self.device_record(user, device)?, entry.clone())))
    }

    /// Reads the record of a device that has an entry in its account, so the record must exist.
    fn device_record(&mut self, user: &UserId, device: AnyDeviceId) -> Result<Device, ApplyFault> {
        let record = self.records.read(&DeviceKey(user, device))?;
        Ok(record.ok_or_else(|| missing(Kind::Device))?)
    }
}

/// Why a command ended early. Having both causes in one type lets commands use `?` for either.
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

pub(crate) fn pool_summary(record: &Device, pool: &Cursor) -> PoolSummary {
    let history = record.history(pool.kind);
    PoolSummary {
        kind: pool.kind,
        count: pool.count(),
        filled: history.map_or(0, |history| history.filled),
        uploads: history.map_or(0, |history| history.uploads),
        last_resort: record.info.last_resort(pool.kind).map(|last_resort| last_resort.prekey.id),
        ids: None,
    }
}

#[cfg(test)]
mod tests;
