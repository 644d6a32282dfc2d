//! Ends what is too old, and finds what is due.

use std::time::Duration;

use oncekey_types::UserId;

use super::step::{DAY, HOUR, Result, Step, WAIT_MAX};
use crate::{
    keystore::queues::{Arrival, ArrivalState, Contact, Entry},
    protocol::Reason,
};

/// How long the ids of messages are kept, which is longer than any sender repeats them.
const IDS_KEPT: Duration = DAY.saturating_mul(90);
/// The shortest time until the next sync, so that no loop of an application spins.
const SYNC_AFTER_MIN: Duration = Duration::from_secs(1);

impl Step<'_> {
    /// Reports the messages that have not come again, and erases the keys and records whose time is over.
    pub(in crate::messenger) fn clean_up(&self) -> Result<()> {
        for missing in self.tx.missing_since(self.ago(DAY))? {
            let from = Some((missing.from.user.clone(), missing.from.device));
            self.tx.add_to_inbox(&Entry::Unreadable { from, reason: Reason::Undecryptable })?;
            self.tx.put_arrival(&Arrival { state: ArrivalState::Reported, ..missing })?;
        }
        self.tx.erase_skipped_keys(self.ago(WAIT_MAX).to_seconds())?;
        self.tx.correct_times(self.now.plus(WAIT_MAX), self.now)?;
        self.tx.forget_arrivals(self.ago(IDS_KEPT))?;
        self.tx.forget_messages(self.ago(IDS_KEPT))?;
        self.tx.forget_sessions(self.ago(IDS_KEPT))?;
        self.tx.forget_strangers()
    }

    /// The users that were written to, and have not been checked for a day or whose last check has had no answer. Their
    /// changes then reach the inbox even if nobody writes.
    pub(in crate::messenger) fn users_to_check(&self) -> Result<Vec<UserId>> {
        let mut users = Vec::new();
        for user in self.tx.users_with_sessions()? {
            let Contact { is_shared, checked, failure, .. } = self.tx.contact(&user)?;
            let is_due = match failure {
                Some(failure) if failure.reason == Reason::Unavailable => true,
                Some(failure) => is_shared && self.now.since(failure.retry_at) >= DAY,
                None => is_shared && checked.is_none_or(|time| self.now.since(time) >= DAY),
            };
            users.extend(is_due.then_some(user));
        }
        Ok(users)
    }

    /// The time until something is due, and at most an hour.
    pub(in crate::messenger) fn next_sync(&self) -> Result<Duration> {
        Ok(self.tx.next_due()?.map_or(HOUR, |due| due.since(self.now)).clamp(SYNC_AFTER_MIN, HOUR))
    }
}
