//! Stores the changes of trust. One that waits for its answer is an open *question*.

use oncekey_types::{TimestampMs, UserId, limits};
use oncekey_x3dh::{Address, keys::IdentityPublic};
use rusqlite::params;

use super::{
    KeyStoreError, SqliteKeyStore,
    change::{decode, encode},
    db::{Db, blob, int, number},
    seal::Record,
};
use crate::protocol::{Change, StartOver, TrustDecision, TrustEvent, TrustEventId, questioned_by};

const EVENT: &str = "trust event";

impl SqliteKeyStore {
    /// Stores a change of trust, unless it is stored already. An open one that asks the same with other
    /// keys is replaced by it.
    pub(crate) fn notice(&self, change: &Change, now: TimestampMs) -> Result<(), KeyStoreError> {
        self.write(|db| notice(db, change, now))
    }

    /// Stores that another device of `user` is about to replace the account key, or that none is.
    pub(crate) fn notice_start_over(
        &self,
        user: &UserId,
        start_over: Option<StartOver>,
        now: TimestampMs,
    ) -> Result<(), KeyStoreError> {
        self.write(|db| match start_over {
            Some(start_over) => notice(db, &Change::StartOver(start_over), now),
            None => close(db, user, |change| matches!(change, Change::StartOver(_))),
        })
    }

    /// The changes of trust of a user, or of all, with the answers given, in the order in which
    /// they were noticed.
    pub(crate) fn trust_events(
        &self,
        user: Option<&[u8]>,
    ) -> Result<Vec<(TrustEvent, Option<TrustDecision>)>, KeyStoreError> {
        self.read(|db| list(db, user))
    }

    /// The event for which a listed device is not trusted, if there is one.
    pub(crate) fn questioned_by(
        &self,
        peer: &Address,
        identity: &IdentityPublic,
    ) -> Result<Option<TrustEventId>, KeyStoreError> {
        Ok(questioned_by(&self.trust_events(Some(peer.user()))?, peer.device(), identity))
    }
}

pub(super) fn list(
    db: Db<'_>,
    user: Option<&[u8]>,
) -> Result<Vec<(TrustEvent, Option<TrustDecision>)>, KeyStoreError> {
    // One condition for both cases could not use the index.
    let whose = if user.is_some() { "user = ?1" } else { "?1 IS NULL" };
    let sql =
        format!("SELECT id, sealed, noticed_ms, answer FROM trust_event WHERE {whose} ORDER BY id");
    db.rows(&sql, [user], |row| {
        let id = number(EVENT, row.get(0)?)?;
        let change = db.sealer.open(Record::TrustEvent(id), blob(row, 1, EVENT)?)?;
        let answer = row.get::<_, Option<u8>>(3)?.map(|answer| {
            TrustDecision::from_number(answer).ok_or(KeyStoreError::Damaged { record: EVENT })
        });
        let event = TrustEvent {
            id: TrustEventId(id),
            noticed: TimestampMs(number(EVENT, row.get(2)?)?),
            change: decode(&change)?,
        };
        Ok((event, answer.transpose()?))
    })
}

pub(super) fn notice(db: Db<'_>, change: &Change, now: TimestampMs) -> Result<(), KeyStoreError> {
    let mut new = TrustEvent { id: TrustEventId(0), noticed: now, change: change.clone() };
    for (event, answer) in list(db, Some(change.user()))? {
        // An answer that has changed pins or sessions is done with; the same change is news when it comes up again.
        let is_done = match change {
            Change::Identity(_) | Change::Devices(_) | Change::Account(_) => {
                answer == Some(TrustDecision::Accept)
            }
            Change::Unlisted(_) => answer.is_some(),
            _ => false,
        };
        if event.change == *change && !is_done {
            return Ok(());
        }
        if answer.is_none() && event.change.is_replaced_by(change) {
            new.id = event.id;
            return put(db, &new, None);
        }
    }
    let sql = "SELECT coalesce(max(id), 0) + 1 FROM trust_event";
    let id = number(EVENT, db.query_row(sql, [], |row| row.get(0))?)?;
    new.id = TrustEventId(id);
    put(db, &new, None)?;
    // Neither what is open nor what was rejected is ever forgotten.
    db.execute(
        "DELETE FROM trust_event WHERE answer = ?1 AND id <= ?2",
        params![TrustDecision::Accept as u8, int(id.saturating_sub(limits::TRUST_EVENTS_KEPT))],
    )?;
    Ok(())
}

/// Closes the questions that a user's current device list answers: about identity keys and about another account key.
pub(super) fn close_settled(db: Db<'_>, user: &UserId) -> Result<(), KeyStoreError> {
    close(db, user, |change| matches!(change, Change::Identity(_) | Change::Account(_)))
}

/// Deletes the open questions about `user` that are settled.
pub(super) fn close(
    db: Db<'_>,
    user: &UserId,
    is_settled: impl Fn(&Change) -> bool,
) -> Result<(), KeyStoreError> {
    for (event, answer) in list(db, Some(user.as_bytes()))? {
        if answer.is_none() && is_settled(&event.change) {
            db.execute("DELETE FROM trust_event WHERE id = ?1", [int(event.id.0)])?;
        }
    }
    Ok(())
}

/// Stores an event, in place of one with the same id.
pub(super) fn put(
    db: Db<'_>,
    event: &TrustEvent,
    answer: Option<TrustDecision>,
) -> Result<(), KeyStoreError> {
    db.execute(
        "INSERT OR REPLACE INTO trust_event (id, user, sealed, noticed_ms, answer)
         VALUES (?1, ?2, ?3, ?4, ?5)",
        params![
            int(event.id.0),
            event.change.user(),
            db.sealer.seal(Record::TrustEvent(event.id.0), &encode(&event.change)?)?,
            int(event.noticed.0),
            answer.map(|answer| answer as u8)
        ],
    )?;
    Ok(())
}
