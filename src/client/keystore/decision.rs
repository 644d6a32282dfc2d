//! Stores the user's answer to a change of trust, and changes pins and sessions as it says.

use oncekey_types::TimestampMs;
use oncekey_x3dh::Address;
use rusqlite::params;

use super::{
    KeyStoreError, SqliteKeyStore,
    db::{Db, int},
    device, events, log_check, pin,
    queues::Tx,
};
use crate::protocol::{AccountChanged, Change, TrustDecision, TrustEvent};

impl SqliteKeyStore {
    /// Stores the answer to an event and pins what was accepted. [`KeyStoreError::Stale`] when the event has been
    /// answered, or asks about other keys by now.
    pub(crate) fn answer(
        &self,
        shown: &TrustEvent,
        answer: TrustDecision,
        now: TimestampMs,
    ) -> Result<(), KeyStoreError> {
        self.write(|db| {
            let stored = events::list(db, Some(shown.change.user()))?.into_iter();
            let mut open =
                stored.filter(|(event, answer)| event.id == shown.id && answer.is_none());
            if open.next().is_none_or(|(event, _)| event.change != shown.change) {
                return Err(KeyStoreError::Stale);
            }
            let sql = "UPDATE trust_event SET answer = ?2 WHERE id = ?1";
            db.execute(sql, params![int(shown.id.0), answer as u8])?;
            apply(db, &shown.change, answer, now)
        })?;
        self.truncate_wal();
        Ok(())
    }
}

/// Changes pins and sessions as an answer says.
fn apply(
    db: Db<'_>,
    change: &Change,
    answer: TrustDecision,
    now: TimestampMs,
) -> Result<(), KeyStoreError> {
    match (change, answer) {
        (Change::Identity(changed), TrustDecision::Accept) => {
            pin::pin_identity(db, &changed.peer, &changed.offered, now)
        }
        (Change::Account(changed), TrustDecision::Accept) => accept_account(db, changed, now),
        (Change::Devices(changed), TrustDecision::Reject) => {
            changed.added.iter().chain(&changed.renewed).try_for_each(|listed| {
                pin::end_sessions(db, &Address::new(&changed.user, listed.device), &listed.identity)
            })
        }
        (Change::Unlisted(unlisted), _) => unlisted.devices.iter().try_for_each(|(device, key)| {
            pin::end_sessions(db, &Address::new(&unlisted.user, *device), key)
        }),
        (Change::Identity(_) | Change::Account(_), TrustDecision::Reject)
        | (Change::Devices(_), TrustDecision::Accept)
        | (
            Change::StartOver(_)
            | Change::Contradiction(_)
            | Change::LogContradiction(_)
            | Change::Unconfirmed(_),
            _,
        ) => Ok(()),
    }
}

fn accept_account(
    db: Db<'_>,
    changed: &AccountChanged,
    now: TimestampMs,
) -> Result<(), KeyStoreError> {
    let AccountChanged { user, offered, .. } = changed;
    if device::device(db)?.user() == user {
        log_check::restart_count(db, user)?;
    }
    // A messenger's older word about the account key is overruled.
    Tx(db).update_contact(user, |contact| contact.account = None)?;
    // The user's other questions are about the old account key. Only a new list can leave sessions to ask about.
    events::close(db, user, |change| offered.is_none() || !matches!(change, Change::Unlisted(_)))?;
    match offered {
        Some(list) => pin::pin_device_list(db, user, list, device::state(db)?.epoch, now),
        None => pin::unpin_user(db, user),
    }
}
