//! Refuses a write that would undo a later one (ADR 32).
//!
//! A write can arrive late: a backend keeps it in a retry queue, or a frozen node wakes up with it.
//! So each write has the time at which its caller took the request, and a retry has the same time
//! as its first attempt. We store the time of the write that last decided each thing:
//!
//! | decided by | refuses an earlier | stored in |
//! |---|---|---|
//! | a restore | write | the epoch, which is the time of the restore |
//! | a removal or an erasure | publish | `Tombstones` |
//! | a registration | removal, installation or erasure | `WriteTimes` |
//! | a new installation | publish that may be from the old one | `WriteTimes` |
//! | an access key | other access key | `Account` |
//! | a signed or last-resort prekey | other such prekey | `WriteTimes`, `History` |
//! | a replacement of a pool | upload to that pool | `History` |
//! | a one-time prekey | publish that would drop it or take its id | `PooledKey` |
//!
//! A write that is not refused has its whole effect. Writes that commute, such as two refills,
//! never refuse each other.
//!
//! A late write and a new one from a clock that is behind look the same, and only the caller knows
//! which it has sent. So a refusal names a time that passes all rules, and the caller of a new
//! write repeats it with that time.
//!
//! Of two writes with the same time, either may be a copy. So the second is refused unless a copy
//! of the first cannot undo it: a removal may follow a registration, and a refill a replacement.
//! What ends an installation counts as later than all its writes, whatever their clocks showed.
//!
//! These rules also make a retry harmless, so no outcome is stored for it: it is refused, or
//! repeats what is already so.
//!
//! This module has the rules about devices, and `publish` those about prekeys. The server has
//! refused times that are far ahead of its clock, so a wrong clock affects other writes for at most
//! [`WRITE_TIME_AHEAD_MAX`](oncekey_types::limits::WRITE_TIME_AHEAD_MAX).

use oncekey_types::{AnyDeviceId, HashedAccessKey, TimestampMs, UserId};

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

/// An event that a write must not undo, and the earliest time that follows it.
type Barrier = (LaterEvent, TimestampMs);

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
        let tombstones = self.tombstones(&command.user)?;

        let Some(stored) = stored else {
            // If the publish reclaims the id, the unlisted device may be its own with a later key.
            // The times of any other device do not count, because a thief chooses them.
            let own = previous.filter(|previous| previous.shares_a_key(command));
            let installed = own.map_or(TimestampMs(0), |own| own.times.reinstalled.next());
            let removal = (LaterEvent::Removal, tombstones.earliest(command.device));
            return Ok(self.check_order(time, &[removal, (LaterEvent::Installation, installed)])?);
        };

        // Only its own tombstone applies to a registered device. Otherwise a thief could hold up
        // its writes by adding and removing so many others that their tombstones overflow.
        let removal = (LaterEvent::Removal, tombstones.of_device(command.device));
        if stored.is_other_installation(command) {
            let installed = stored.times.registered.max(stored.times.reinstalled).next();
            return Ok(self.check_order(time, &[removal, (LaterEvent::Installation, installed)])?);
        }

        // The keys of an earlier publish may be those of an earlier installation, and not all keys
        // are signed.
        let mut installed = stored.times.reinstalled;
        if time < installed && self.is_only_of(command, stored)? {
            installed = TimestampMs(0);
        }

        // The time in a refusal must also pass the rules about prekeys.
        let checked = self.check_order(time, &[removal, (LaterEvent::Installation, installed)]);
        match checked {
            Err(Refusal::StaleWrite { earliest, event, .. }) if !self.is_first_version() => {
                let earliest = earliest.max(stored.times.next());
                Err(Refusal::StaleWrite { time, earliest, event }.into())
            }
            checked => Ok(checked?),
        }
    }

    /// Whether no installation but the `stored` one can have made `command`, which has its identity
    /// key. In the mode `Update`, the server has filled in that key.
    fn is_only_of(&mut self, command: &PublishKeys, stored: &Device) -> Result<bool, ApplyFault> {
        let is_named = command.mode != PublishMode::Update
            && command.registration_id == stored.info.registration_id;
        if !is_named || self.is_first_version() {
            return Ok(is_named);
        }

        let former = self.former_devices(&command.user)?;
        Ok(former.last_write(stored.installation_tag(command.device)).is_none())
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
        let signer = command.by.signer.as_ref().map(|signer| signer.device);
        let is_by_another = stored.signs() && signer != Some(command.device);
        let registered = if is_by_another { stored.times.first } else { stored.times.registered };
        self.check_order(command.time, &[(LaterEvent::Installation, registered)])
    }

    /// Refuses an access key from before a restore, the `stored` installation or another key.
    pub(super) fn check_access_key_time(
        &self,
        key: HashedAccessKey,
        account: &Account,
        stored: &Device,
    ) -> Result<(), Refusal> {
        let other = account.access_key.filter(|other| other.hash != key.hash);
        let rotated = other.map_or(TimestampMs(0), |other| other.time.next());
        let installation = (LaterEvent::Installation, stored.times.reinstalled);
        self.check_order(key.time, &[installation, (LaterEvent::AccessKey, rotated)])
    }

    /// Refuses a write from before one of the `barriers`, or from before the restore: the old
    /// cluster may have applied it, and handed out its keys.
    fn check_order(&self, time: TimestampMs, barriers: &[Barrier]) -> Result<(), Refusal> {
        let restore = (LaterEvent::Restore, self.restored_at());
        let all = [restore].into_iter().chain(barriers.iter().copied());
        let mut later = all.filter(|(_, earliest)| time < *earliest);

        let decisive = if self.is_first_version() {
            later.next()
        } else {
            later.max_by_key(|(_, earliest)| *earliest)
        };
        decisive
            .map_or(Ok(()), |(event, earliest)| Err(Refusal::StaleWrite { time, earliest, event }))
    }

    /// The time of the last restore, or zero.
    pub(super) fn restored_at(&self) -> TimestampMs {
        TimestampMs(self.meta.origin.epoch().0)
    }

    /// Returns a time by which the present owner of a name had registered, and which is later than
    /// every erasure of an earlier owner. It is that of the oldest installation: once all are new,
    /// the name may have changed hands. A device that signs can reinstall itself without a token,
    /// which must not hold up an erasure.
    pub(super) fn owned_since(
        &mut self,
        user: &UserId,
        account: &Account,
    ) -> Result<TimestampMs, ApplyFault> {
        let devices = self.oldest_first(user, account)?;
        let began = |record: &Device| {
            if record.signs() { record.times.first } else { record.times.began() }
        };
        if let Some(registered) = devices.iter().map(|(_, record)| began(record)).min() {
            return Ok(registered);
        }

        // An owner without a device still has identity keys, which an erasure would bar.
        let erased = self.tombstones(user)?.of_all_devices().max(self.restored_at());
        Ok(erased.max(self.former_devices(user)?.latest_write()))
    }

    /// From now on, refuses the writes for `device` from before `time`.
    pub(super) fn add_tombstone(
        &mut self,
        user: &UserId,
        device: AnyDeviceId,
        time: TimestampMs,
    ) -> Result<(), ApplyFault> {
        let mut tombstones = self.tombstones(user)?;
        tombstones.add(device, time);
        self.records.write(&TombstonesKey(user), &tombstones);
        Ok(())
    }

    /// From now on, refuses the writes for `user` up to the erasure of the `account` at `time`, and
    /// copies of the writes that the account has had.
    pub(super) fn add_erasure_tombstone(
        &mut self,
        user: &UserId,
        account: Option<&Account>,
        time: TimestampMs,
    ) -> Result<(), ApplyFault> {
        let mut time = time.next();
        for entry in account.iter().flat_map(|account| &account.devices) {
            time = time.max(self.device_record(user, entry.device)?.times.next());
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
