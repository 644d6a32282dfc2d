//! Restores an unused shard from a backup, in a new epoch.
//!
//! Each restore begins a new *epoch*, whose number is the time of the restore in milliseconds.
//!
//! After the backup was taken, the old cluster may have handed out any key that was in a pool or
//! was uploaded later. The new cluster must never hand out any of these again:
//!
//! - Pools start empty, while the hashes of used keys are restored. These include the keys that
//!   were waiting at the time of the backup.
//! - A write is refused if its time is before the restore, or if it names another epoch. So a late
//!   retry of a publish to the old cluster cannot add keys (ADR 13).
//! - A device's first upload to each pool adds no keys (see `first_upload`).
//! - Installation ids continue far above those in the backup, and at least at the time of the
//!   restore in seconds. So they repeat neither those of the old cluster nor those of another
//!   restore of the same backup.
//! - Idempotency records are not restored, because they belong to the old cluster's Raft log.
//!
//! The shard refuses clients until the restore is complete. Every step is idempotent, and a restore
//! that is resumed keeps its first epoch.
//!
//! Users who were erased after the backup are loaded and then erased again, so that their identity
//! keys stay refused. Devices that were removed are loaded and removed again. A duplicate of their
//! records may arrive later still, and is ignored, or is swept after the restore.
//!
//! A restore does not block the steps of a split, in which the source shard *releases* users (stops
//! serving them) and the target shard then *adopts* them. A split pauses once the nodes hear of a
//! restore, but some users may already be released by then. No shard owns these users, so their
//! records cannot be restored until the target has adopted them. If the target refused to adopt
//! users during a restore, the split and the restore would wait for each other forever. A split
//! moves restored records like any others.

use oncekey_types::{Epoch, InstallationId, TimestampMs, UserHash, UserId, limits};

use super::{CommandError, Machine, check};
use crate::{
    ApplyFault,
    command::{Command, RawRecord, Restore, RestoreStep},
    digest,
    origin::ShardOrigin,
    outcome::{Malformed, Outcome, Refusal, Restored},
    record::{
        account::{Account, AccountRecordKey, DeviceListKey},
        backup::{self, BackupRecord},
        device::DeviceKey,
        erased::ErasedKey,
        former::FormerDevicesKey,
        pool::Cursor,
        scan::hash_in,
    },
    state::StateRead,
};

impl<S: StateRead> Machine<'_, S> {
    /// Refuses a command that was made for another epoch. During a restore, also refuses every
    /// command that is not a step of the restore or of a split.
    pub(super) fn check_epoch(&self, command: &Command) -> Result<(), Refusal> {
        let origin = self.meta.origin;
        let is_allowed_during_restore =
            matches!(command, Command::Restore(_) | Command::Release(_) | Command::Ingest(_));
        if origin.is_being_restored() && !is_allowed_during_restore {
            return Err(Refusal::BeingRestored);
        }

        let Command::PublishKeys(publish) = command else { return Ok(()) };
        match (publish.epoch, origin.epoch()) {
            (Some(given), current) if given != current => {
                Err(Refusal::EpochMismatch { given, current })
            }
            (Some(_) | None, _) => Ok(()),
        }
    }

    /// Applies one step of a restore, which takes the shard from `New` through `BeingRestored` to
    /// `Restored`.
    pub(super) fn restore(&mut self, command: &Restore) -> Result<Outcome, CommandError> {
        let Restore { backup, epoch, ref step } = *command;
        let owned = self.meta.ownership.owned;
        if let Some(user) = step.user() {
            self.check_owner(user)?;
        }

        match (self.meta.origin, step) {
            // Only an unused shard can begin a restore.
            (ShardOrigin::New, &RestoreStep::Begin(signature)) => {
                // A shard that owns no users is the new target of a split. It begins no restore
                // itself, but copies `origin` from the source when it adopts its first users.
                if owned.is_empty() {
                    return Err(Refusal::NotOwner { owned }.into());
                }
                if self.meta.is_used || epoch.is_first() {
                    return Err(Refusal::NotNew.into());
                }
                check::jump(epoch.0, 0, limits::EPOCH_MAX)?;

                self.meta.origin = ShardOrigin::BeingRestored { backup, epoch, signature };
                Ok(restored(self.meta.origin))
            }
            (ShardOrigin::New, _) => Err(Refusal::NoRestore.into()),

            // This backup is being restored. A repeated `Begin` resumes it, in its first epoch.
            (ShardOrigin::BeingRestored { backup: known, epoch: current, signature }, step)
                if known == backup =>
            {
                match step {
                    RestoreStep::Begin(_) => {}
                    _ if epoch != current => {
                        return Err(Refusal::EpochMismatch { given: epoch, current }.into());
                    }
                    RestoreStep::Put(records) => self.put(records)?,
                    RestoreStep::Erase { user, next_installation } => {
                        self.erase_again(user, *next_installation)?;
                    }
                    RestoreStep::Remove { user, device } => {
                        self.remove_restored_device(user, *device)?;
                    }
                    RestoreStep::End => {
                        self.meta.origin = ShardOrigin::Restored { backup, epoch, signature };
                    }
                }
                Ok(restored(self.meta.origin))
            }

            // The restore is complete, so the step is a late duplicate and changes nothing.
            (ShardOrigin::Restored { backup: known, .. }, _) if known == backup => {
                if !self.has_applied(step)? {
                    return Err(Refusal::NotNew.into());
                }
                Ok(restored(self.meta.origin))
            }

            // The shard was restored, or is being restored, from a different backup.
            (ShardOrigin::BeingRestored { .. } | ShardOrigin::Restored { .. }, _) => {
                Err(Refusal::NotNew.into())
            }
        }
    }

    /// Whether the complete restore has applied this `step`. It is too late for another erasure or
    /// removal, because the name or the device id may have a new owner.
    fn has_applied(&mut self, step: &RestoreStep) -> Result<bool, ApplyFault> {
        match step {
            RestoreStep::Erase { user, .. } => self.is_erased_again(user),
            RestoreStep::Remove { user, device } => {
                let was_removed = self.tombstones(user)?.earliest(*device) > TimestampMs(0);
                Ok(was_removed || self.find_device(user, *device)?.is_none())
            }
            RestoreStep::Begin(_) | RestoreStep::Put(_) | RestoreStep::End => Ok(true),
        }
    }

    /// Erases a user who is in the backup but was erased after it was taken. `next` is the
    /// installation id that the original erasure returned.
    fn erase_again(&mut self, user: &UserId, next: InstallationId) -> Result<(), ApplyFault> {
        let erasure = digest::erasure_in_restore(user, self.meta.origin.epoch());
        self.erase_once(user, erasure, self.wall)?;

        // The installation ids of the next user with this name must start at `next` or above. A
        // later restore takes lower ids for those of the erased user, and would erase the new user
        // too.
        let key = ErasedKey(UserHash::of(user));
        let mut erased = self.records.read(&key)?.unwrap_or_default();
        erased.next_installation = erased.next_installation.map(|known| known.max(next));
        self.records.write(&key, &erased);
        Ok(())
    }

    /// Whether this restore has erased the name.
    pub(super) fn is_erased_again(&mut self, user: &UserId) -> Result<bool, ApplyFault> {
        let erasure = digest::erasure_in_restore(user, self.meta.origin.epoch());
        let erased = self.records.read(&ErasedKey(UserHash::of(user)))?;
        Ok(erased.is_some_and(|erased| erased.erasures.contains(erasure)))
    }

    /// A removal writes the record of former devices. In a backup, that is the last one with the
    /// user's name, so nothing more of the user needs to be loaded once it is there.
    fn may_have_removed_device(&mut self, user: &UserId) -> Result<bool, ApplyFault> {
        Ok(!self.is_first_version() && self.records.read(&FormerDevicesKey(user))?.is_some())
    }

    /// Writes records of the backup, adjusted for the new epoch.
    fn put(&mut self, records: &[RawRecord]) -> Result<(), CommandError> {
        let bytes = records.iter().map(|record| record.key.len() + record.value.len());
        if bytes.sum::<usize>() > limits::RESTORE_PUT_MAX_BYTES {
            return Err(malformed().into());
        }

        let owned = self.meta.ownership.owned;
        let mut users = records.iter().filter_map(|record| hash_in(&record.key));
        if !users.all(|hash| owned.contains(hash)) {
            return Err(Refusal::NotOwner { owned }.into());
        }

        let parse = |record: &RawRecord| backup::parse(&record.key, &record.value);
        let parsed: Option<Vec<_>> = records.iter().map(parse).collect();
        let parsed = parsed.ok_or_else(malformed)?;

        // From here on the command is accepted.
        for (raw, record) in records.iter().zip(parsed) {
            // A late duplicate must not bring back what this restore has erased or removed.
            if let Some(user) = record.user()
                && (self.is_erased_again(user)? || self.may_have_removed_device(user)?)
            {
                continue;
            }

            match record {
                BackupRecord::Meta(meta) => self.meta.time = self.meta.time.max(meta.time),
                BackupRecord::Account(user, account) => {
                    let mut account = restored_account(account, self.meta.origin.epoch());
                    // If this record is a duplicate, keep the user's position in the queue for the
                    // transparency log, so that a split still sees that the user is queued.
                    let earlier = self.records.read(&AccountRecordKey(&user))?;
                    account.tlog_number = earlier.and_then(|earlier| earlier.tlog_number);

                    self.start_tlog(&user, &mut account);
                    self.count_devices(&user, account.devices.len())?;
                    self.records.write(&AccountRecordKey(&user), &account);
                }

                BackupRecord::DeviceList(user, list) => {
                    self.records.write(&DeviceListKey(&user), &list);
                    // The transparency log starts empty in a new epoch, so queue every list.
                    let mut account =
                        self.records.read(&AccountRecordKey(&user))?.unwrap_or_default();
                    self.queue_for_tlog(&user, &mut account);
                    self.records.write(&AccountRecordKey(&user), &account);
                }

                BackupRecord::Device(user, device, mut record) => {
                    self.expect_first_uploads(&mut record);
                    self.records.write(&DeviceKey(&user, device), &record);
                }
                BackupRecord::Verbatim => self.write_foreign(&raw.key, &raw.value),
                BackupRecord::FormerDevices(user, former) => {
                    self.records.write(&FormerDevicesKey(&user), &former);
                }

                // Keep the erasures of this restore, and those from a later backup.
                BackupRecord::Erased(hash, _) if self.records.read(&ErasedKey(hash))?.is_some() => {
                }
                BackupRecord::Erased(hash, mut erased) => {
                    let epoch = self.meta.origin.epoch();
                    erased.next_installation = skip_installations(erased.next_installation, epoch);
                    erased.resets = 0;
                    self.records.write(&ErasedKey(hash), &erased);
                }
            }
        }
        Ok(())
    }
}

/// The account with empty pools and with installation ids that no cluster has used.
fn restored_account(mut account: Account, epoch: Epoch) -> Account {
    for pool in account.devices.iter_mut().flat_map(|entry| &mut entry.pools) {
        *pool = Cursor { has_had_keys: pool.has_had_keys, ..Cursor::empty(pool.kind) };
    }

    // A backup does not contain the callers' token buckets, so every caller starts with a full one.
    account.overflow_full_at = None;
    account.last_fetch = None;
    // Cancel a pending reset of the account key, because another device may have objected to it
    // after the backup.
    account.account_key_reset = None;
    // The transparency log starts empty in a new epoch, so the count of resets starts again too.
    account.resets = 0;

    account.next_installation = skip_installations(account.next_installation, epoch);
    account
}

/// Where installation ids continue in `epoch` if they were at `next` in the backup.
fn skip_installations(next: Option<InstallationId>, epoch: Epoch) -> Option<InstallationId> {
    let skipped = next?.0.checked_add(limits::RESTORE_INSTALLATIONS_SKIPPED)?;
    Some(InstallationId(skipped).max(first_installation(epoch)))
}

/// Returns the first installation id of an account that is created in `epoch`: the time of the
/// restore in seconds. It is that high because the old cluster may have had an account of the same
/// name that is not in the backup.
pub(super) fn first_installation(epoch: Epoch) -> InstallationId {
    InstallationId(u32::try_from(epoch.0 / 1000).unwrap_or(u32::MAX).max(1))
}

fn restored(origin: ShardOrigin) -> Outcome {
    Outcome::Restored(Restored {
        epoch: origin.epoch(),
        signature: origin.epoch_signature(),
        is_done: !origin.is_being_restored(),
    })
}

fn malformed() -> Refusal {
    Refusal::Malformed { what: Malformed::Records }
}
