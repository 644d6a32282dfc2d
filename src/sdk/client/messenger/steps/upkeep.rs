//! Expires old keys and records, and schedules the next sync.

use std::time::Duration;

use oncekey_types::{TimestampMs, UserId};

use super::step::{DAY, HOUR, Result, Step, WAIT_MAX};
use crate::keystore::queues::{Arrival, ArrivalState};

/// How long the ids of messages are kept, which is longer than any sender repeats them.
const IDS_KEPT: Duration = DAY.saturating_mul(90);
/// How many idle contacts are looked up per day, however many contacts there are. A contact is idle
/// if no message has caused a lookup for a day.
const IDLE_CHECKS_PER_DAY: usize = 5;
/// The shortest time until the next sync, so that an application's sync loop never busy-waits.
const SYNC_AFTER_MIN: Duration = Duration::from_secs(1);

impl Step<'_> {
    /// Reports the messages whose requested resend has not arrived within a day, and erases expired
    /// keys and records.
    pub(in crate::messenger) fn clean_up(&self) -> Result<()> {
        for missing in self.tx.missing_since(self.ago(DAY))? {
            self.tx.add_to_inbox(&missing.report())?;
            self.tx.put_arrival(&Arrival { state: ArrivalState::Reported, ..missing })?;
        }

        self.tx.erase_skipped_keys(self.ago(WAIT_MAX))?;
        self.tx.end_retired_sessions(self.ago(WAIT_MAX))?;
        self.tx.forget_arrivals(self.ago(IDS_KEPT))?;
        self.tx.forget_messages(self.ago(IDS_KEPT))?;
        self.tx.forget_sessions(self.ago(IDS_KEPT))?;
        self.tx.forget_unknown_senders()
    }

    /// Returns the contacts that this sync looks up. These are the idle contacts with the oldest
    /// lookups, up to the daily limit, and all whose keys could not be read or confirmed so far.
    pub(in crate::messenger) fn users_to_refresh(&self) -> Result<Vec<UserId>> {
        let yesterday = TimestampMs(self.now.0.saturating_sub(TimestampMs(0).plus(DAY).0));
        let mut checks = self.tx.own_state()?.idle_checks;
        checks.retain(|check| yesterday < *check && *check <= self.now);
        let left = IDLE_CHECKS_PER_DAY.saturating_sub(checks.len());

        let mut users = self.tx.idle_users(self.me(), yesterday..self.now.plus(DAY), left)?;
        checks.resize(checks.len() + users.len(), self.now);
        self.tx.update_own_state(|own| own.idle_checks = checks)?;

        users.extend(self.tx.unchecked_users(self.me())?);
        Ok(users)
    }

    /// The time until the next work is due, at most an hour.
    ///
    /// `failed_sync` is the start of the last sync, if that sync failed. Work that was already
    /// overdue then is ignored. Otherwise a lasting failure, such as a full disk, would make the
    /// application sync again every second.
    pub(in crate::messenger) fn next_sync(
        &self,
        failed_sync: Option<TimestampMs>,
    ) -> Result<Duration> {
        let next_due = self.tx.next_due(failed_sync.unwrap_or_default())?;
        let after = next_due.map_or(HOUR, |due| due.since(self.now));
        Ok(after.clamp(SYNC_AFTER_MIN, HOUR))
    }
}
