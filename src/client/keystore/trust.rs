//! Changes of trust, and the answers to them.

use oncekey_types::{TimestampMs, UserId, limits};
use oncekey_x3dh::{Address, keys::IdentityPublic};
use rusqlite::params;

use super::{
    Db, Error, SqliteKeyStore, blob,
    change::{decode, encode},
    check, device, int, number, pin,
    seal::Record,
};
use crate::trust::{
    AccountChanged, Answer, Change, StartOver, TrustEvent, TrustEventId, questioned_by,
};

const EVENT: &str = "trust event";

impl SqliteKeyStore {
    /// Stores a change of trust, unless it is stored already. An open one that asks the same with other
    /// keys is replaced by it.
    pub(crate) fn notice(&self, change: &Change, now: TimestampMs) -> Result<(), Error> {
        self.write(|db| notice(db, change, now))
    }

    /// Stores that another device of `user` is about to replace the account key, or that none is.
    pub(crate) fn notice_start_over(
        &self,
        user: &UserId,
        start_over: Option<StartOver>,
        now: TimestampMs,
    ) -> Result<(), Error> {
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
    ) -> Result<Vec<(TrustEvent, Option<Answer>)>, Error> {
        self.read(|db| events(db, user))
    }

    /// The event for which a listed device is not trusted, if there is one.
    pub(crate) fn questioned_by(
        &self,
        peer: &Address,
        identity: &IdentityPublic,
    ) -> Result<Option<TrustEventId>, Error> {
        Ok(questioned_by(&self.trust_events(Some(peer.user()))?, peer.device(), identity))
    }

    /// Stores the answer to an event and pins what was accepted. [`Error::Stale`] when the event has been
    /// answered, or asks about other keys by now.
    pub(crate) fn answer(
        &self,
        shown: &TrustEvent,
        answer: Answer,
        now: TimestampMs,
    ) -> Result<(), Error> {
        self.write(|db| {
            let stored = events(db, Some(shown.change.user()))?.into_iter();
            let mut open =
                stored.filter(|(event, answer)| event.id == shown.id && answer.is_none());
            if open.next().is_none_or(|(event, _)| event.change != shown.change) {
                return Err(Error::Stale);
            }
            let sql = "UPDATE trust_event SET answer = ?2 WHERE id = ?1";
            db.execute(sql, params![int(shown.id.0), answer as u8])?;
            apply(db, &shown.change, answer, now)
        })?;
        self.empty_log();
        Ok(())
    }
}

pub(super) fn events(
    db: Db<'_>,
    user: Option<&[u8]>,
) -> Result<Vec<(TrustEvent, Option<Answer>)>, Error> {
    let sql = "SELECT id, sealed, noticed_ms, answer FROM trust_event
         WHERE ?1 IS NULL OR user = ?1 ORDER BY id";
    db.rows(sql, [user], |row| {
        let id = number(EVENT, row.get(0)?)?;
        let change = db.sealer.open(Record::TrustEvent(id), blob(row, 1, EVENT)?)?;
        let answer = row
            .get::<_, Option<u8>>(3)?
            .map(|answer| Answer::from_number(answer).ok_or(Error::Damaged { record: EVENT }));
        let event = TrustEvent {
            id: TrustEventId(id),
            noticed: TimestampMs(number(EVENT, row.get(2)?)?),
            change: decode(&change)?,
        };
        Ok((event, answer.transpose()?))
    })
}

pub(super) fn notice(db: Db<'_>, change: &Change, now: TimestampMs) -> Result<(), Error> {
    let mut new = TrustEvent { id: TrustEventId(0), noticed: now, change: change.clone() };
    for (event, answer) in events(db, Some(change.user()))? {
        // An answer that has changed pins or sessions is done with; the same change is news when it comes up again.
        let is_done = match change {
            Change::Identity(_) | Change::Devices(_) | Change::Account(_) => {
                answer == Some(Answer::Accept)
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
        params![Answer::Accept as u8, int(id.saturating_sub(limits::TRUST_EVENTS_KEPT))],
    )?;
    Ok(())
}

/// Closes the questions that a user's current device list answers: about identity keys and about another account key.
pub(super) fn close_settled(db: Db<'_>, user: &UserId) -> Result<(), Error> {
    close(db, user, |change| matches!(change, Change::Identity(_) | Change::Account(_)))
}

/// Deletes the open questions about `user` that are settled.
pub(super) fn close(
    db: Db<'_>,
    user: &UserId,
    is_settled: impl Fn(&Change) -> bool,
) -> Result<(), Error> {
    for (event, answer) in events(db, Some(user.as_bytes()))? {
        if answer.is_none() && is_settled(&event.change) {
            db.execute("DELETE FROM trust_event WHERE id = ?1", [int(event.id.0)])?;
        }
    }
    Ok(())
}

/// Stores an event, in place of one with the same id.
pub(super) fn put(db: Db<'_>, event: &TrustEvent, answer: Option<Answer>) -> Result<(), Error> {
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

/// Changes pins and sessions as an answer says.
fn apply(db: Db<'_>, change: &Change, answer: Answer, now: TimestampMs) -> Result<(), Error> {
    match (change, answer) {
        (Change::Identity(changed), Answer::Accept) => {
            pin::pin_identity(db, &changed.peer, &changed.offered, now)
        }
        (Change::Account(changed), Answer::Accept) => accept_account(db, changed, now),
        (Change::Devices(changed), Answer::Reject) => {
            changed.added.iter().chain(&changed.renewed).try_for_each(|listed| {
                pin::end_sessions(db, &Address::new(&changed.user, listed.device), &listed.identity)
            })
        }
        (Change::Unlisted(unlisted), _) => unlisted.devices.iter().try_for_each(|(device, key)| {
            pin::end_sessions(db, &Address::new(&unlisted.user, *device), key)
        }),
        (Change::Identity(_) | Change::Account(_), Answer::Reject)
        | (Change::Devices(_), Answer::Accept)
        | (
            Change::StartOver(_)
            | Change::Contradiction(_)
            | Change::LogContradiction(_)
            | Change::Unconfirmed(_),
            _,
        ) => Ok(()),
    }
}

fn accept_account(db: Db<'_>, changed: &AccountChanged, now: TimestampMs) -> Result<(), Error> {
    let AccountChanged { user, offered, .. } = changed;
    if device::device(db)?.user() == user {
        check::restart_count(db, user)?;
    }
    // The user's other questions are about the old account key. Only a new list can leave sessions to ask about.
    close(db, user, |change| offered.is_none() || !matches!(change, Change::Unlisted(_)))?;
    match offered {
        Some(list) => pin::pin_device_list(db, user, list, device::state(db)?.epoch, now),
        None => pin::unpin_user(db, user),
    }
}
