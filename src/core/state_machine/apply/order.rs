//! Orders writes by their times, and not by their arrival (ADR 32).
//!
//! A write can arrive late: a backend keeps it in a retry queue, or a frozen node wakes up with it.
//! So each write has the time at which its caller took the request, and a retry has the same time
//! as its first attempt. We store the time of the write that last decided each thing, and an
//! earlier write cannot change that thing:
//!
//! | decided by | an earlier write | stored in |
//! |---|---|---|
//! | a restore | is refused | the epoch, which is the time of the restore |
//! | a removal or an erasure | is refused | `Tombstones` |
//! | a publish that can register the device | cannot remove or reinstall it | `WriteTimes` |
//! | an access key | does not replace that key | `Account` |
//! | a signed or last-resort prekey | does not replace that key | `WriteTimes`, `History` |
//! | a replacement of a pool | adds no key to that pool | `History` |
//! | a one-time prekey | does not drop that key | `PooledKey` |
//!
//! Whatever else a late write does takes effect, so writes that merely cross lose nothing.
//!
//! Of two writes with the same time, either may be the late one. So a removal beats a publish, an
//! installation that is there beats another one, and a replacement spares the keys of its own time.
//!
//! These rules also make a retry harmless, so no outcome is stored for it: if nothing has happened
//! since its first attempt, it repeats what is already so.
//!
//! This module has the first four rules, which refuse a whole write. `publish` has the others. The
//! server has refused times that are far from its clock, so a wrong clock holds up other writes for
//! at most [`WRITE_TIME_AHEAD_MAX`](oncekey_types::limits::WRITE_TIME_AHEAD_MAX).

use oncekey_types::{DeviceId, HashedAccessKey, TimestampMs, UserId};

use super::{CommandError, Machine};
use crate::{
    ApplyFault,
    command::{PublishKeys, PublishMode, RemoveDevice},
    outcome::{LaterEvent, Refusal},
    record::{
        account::Account,
        device::Device,
        tombstones::{Tombstones, TombstonesKey},
    },
    state::StateRead,
};

impl<S: StateRead> Machine<'_, S> {
    /// Refuses a publish from before a restore, a removal, an erasure or the `stored` installation.
    /// The `previous` device under its id is the `stored` one, unless the publish reclaims the id.
    pub(super) fn check_publish_time(
        &mut self,
        command: &PublishKeys,
        previous: Option<&Device>,
        stored: Option<&Device>,
    ) -> Result<(), CommandError> {
        let time = command.time;
        self.check_epoch_time(time)?;

        // Only its own tombstone applies to a registered device. Otherwise a thief could hold up
        // its writes by adding and removing so many others that their tombstones overflow.
        let tombstones = self.tombstones(&command.user)?;
        let Some(stored) = stored else {
            let removed = tombstones.earliest(command.device);
            check_not_before(time, removed, LaterEvent::Removal)?;

            // If the publish reclaims the id, the unlisted device may be its own with a later key.
            // The times of any other device do not count, because a thief chooses them.
            if let Some(unlisted) = previous.filter(|previous| previous.shares_a_key(command)) {
                let installed = unlisted.times.reinstalled;
                check_not_before(time, installed.next(), LaterEvent::Installation)?;
            }
            return Ok(());
        };
        check_not_before(time, tombstones.of_device(command.device), LaterEvent::Removal)?;

        if stored.is_other_installation(command) {
            let installed = stored.times.registered.max(stored.times.reinstalled);
            check_not_before(time, installed.next(), LaterEvent::Installation)?;
        } else if !names_installation(command, stored) {
            // Its keys may be those of an earlier installation, and not all keys are signed.
            check_not_before(time, stored.times.reinstalled, LaterEvent::Installation)?;
        }
        Ok(())
    }

    /// Refuses the removal of the `stored` device if that has been registered since.
    ///
    /// A later publish that cannot register does not protect the device. It would have failed had
    /// the removal arrived in time, and a stolen device must not escape by publishing.
    ///
    /// Nothing that a signing device publishes protects it from others. It chooses its own times,
    /// so a thief could otherwise stay ahead of every removal.
    pub(super) fn check_removal_time(
        &self,
        command: &RemoveDevice,
        stored: &Device,
    ) -> Result<(), Refusal> {
        let time = command.time;
        self.check_epoch_time(time)?;

        let signer = command.by.signer.as_ref().map(|signer| signer.device);
        let is_by_another = stored.signs() && signer != Some(command.device);
        let registered = if is_by_another { stored.times.first } else { stored.times.registered };
        check_not_before(time, registered, LaterEvent::Installation)
    }

    /// Refuses an access key from before a restore, the `stored` installation or another key.
    pub(super) fn check_access_key_time(
        &self,
        key: HashedAccessKey,
        account: &Account,
        stored: &Device,
    ) -> Result<(), Refusal> {
        self.check_epoch_time(key.time)?;
        check_not_before(key.time, stored.times.reinstalled, LaterEvent::Installation)?;

        match account.access_key.filter(|other| other.hash != key.hash) {
            Some(other) => check_not_before(key.time, other.time.next(), LaterEvent::AccessKey),
            None => Ok(()),
        }
    }

    /// Refuses a write from before the restore. The old cluster may have applied it, and handed out
    /// its keys.
    fn check_epoch_time(&self, time: TimestampMs) -> Result<(), Refusal> {
        let restored = TimestampMs(self.meta.origin.epoch().0);
        check_not_before(time, restored, LaterEvent::Restore)
    }

    /// From now on, refuses the writes for `device` from before `time`.
    pub(super) fn add_tombstone(
        &mut self,
        user: &UserId,
        device: DeviceId,
        time: TimestampMs,
    ) -> Result<(), ApplyFault> {
        let mut tombstones = self.tombstones(user)?;
        tombstones.add(device, time);
        self.records.write(&TombstonesKey(user), &tombstones);
        Ok(())
    }

    /// From now on, refuses the writes for `user` from before this erasure of the `account`.
    ///
    /// An erasure has no time of its own, so it takes that of the leader. A caller's clock may be
    /// ahead of that, so the erasure also counts as later than all writes that have arrived.
    pub(super) fn add_erasure_tombstone(
        &mut self,
        user: &UserId,
        account: Option<&Account>,
    ) -> Result<(), ApplyFault> {
        let mut time = self.wall.next();
        for entry in account.iter().flat_map(|account| &account.devices) {
            time = time.max(self.device_record(user, entry.device)?.times.latest.next());
        }

        let mut tombstones = self.tombstones(user)?;
        tombstones.erase(time);
        self.records.write(&TombstonesKey(user), &tombstones);
        Ok(())
    }

    pub(super) fn tombstones(&mut self, user: &UserId) -> Result<Tombstones, ApplyFault> {
        Ok(self.records.read(&TombstonesKey(user))?.unwrap_or_default())
    }
}

/// Whether `command` shows that it is from the `stored` installation, whose identity key it has.
/// In the mode `Update`, the server has filled in that key.
fn names_installation(command: &PublishKeys, stored: &Device) -> bool {
    command.mode != PublishMode::Update && command.registration_id == stored.info.registration_id
}

fn check_not_before(
    time: TimestampMs,
    earliest: TimestampMs,
    event: LaterEvent,
) -> Result<(), Refusal> {
    if time < earliest { Err(Refusal::StaleWrite { time, earliest, event }) } else { Ok(()) }
}
