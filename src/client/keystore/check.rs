//! Runs the [check](crate::check) of a user, and stores what it finds.

use oncekey_types::UserId;
use rusqlite::params;

use super::{Db, Error, SqliteKeyStore, blob, int, pin, seal::Record, trust, user_of};
use crate::{
    check::{CheckedUser, Findings, Known, LogCheck, Refusal, Rules, Said, check},
    trust::Change,
};

impl SqliteKeyStore {
    /// Checks what servers have `said` about `user`. Pins, sessions and questions change in one transaction.
    pub(crate) fn check(
        &self,
        user: &UserId,
        said: Option<Said>,
        rules: &Rules,
    ) -> Result<Result<CheckedUser, Refusal>, Error> {
        let (checked, may_have_erased) = self.write(|db| {
            let known = known(db, user)?;
            let (checked, Findings { list_to_pin, log, questions }) = check(&known, said, rules);
            if let Some(list) = &list_to_pin {
                pin::pin_device_list(db, user, list, rules.epoch.unwrap_or_default(), rules.now)?;
                trust::close_settled(db, user)?;
            }
            if log != known.log {
                put_log_check(db, user, &log)?;
            }
            questions.iter().try_for_each(|change| trust::notice(db, change, rules.now))?;
            Ok((checked, known.list.zip(list_to_pin).is_some_and(|(old, new)| old != new)))
        })?;
        if may_have_erased {
            self.empty_log();
        }
        Ok(checked)
    }

    pub(crate) fn known(&self, user: &UserId) -> Result<Known, Error> {
        self.read(|db| known(db, user))
    }

    /// Users whose lists the log does not confirm, those first that were not checked for the longest time.
    pub(crate) fn unconfirmed_users(&self, limit: u32) -> Result<Vec<UserId>, Error> {
        let sql = "SELECT user FROM log_check WHERE NOT confirmed ORDER BY checked_ms LIMIT ?1";
        self.read(|db| db.rows(sql, [limit], |row| user_of(row, 0, "check of a device list")))
    }
}

pub(super) fn log_check(db: Db<'_>, user: &UserId) -> Result<LogCheck, Error> {
    let record = Record::LogCheck(user.as_bytes());
    let sql = "SELECT sealed FROM log_check WHERE user = ?1";
    let check = db.row(sql, [user.as_str()], |row| {
        let check = db.sealer.open(record, blob(row, 0, record.name())?)?;
        serde_json::from_slice(&check).map_err(|_| Error::Damaged { record: record.name() })
    })?;
    Ok(check.unwrap_or_default())
}

/// After the own user has accepted that the account key is gone or replaced, the log's entries about that are no news.
pub(super) fn restart_count(db: Db<'_>, own: &UserId) -> Result<(), Error> {
    let mut check = log_check(db, own)?;
    check.restart_count();
    put_log_check(db, own, &check)
}

fn known(db: Db<'_>, user: &UserId) -> Result<Known, Error> {
    let (identities, in_use) = (pin::pinned_keys(db, user)?, pin::keys_in_use(db, user, true)?);
    let verified = identities.iter().filter(|key| in_use.contains(key)).copied().collect();
    Ok(Known {
        user: user.clone(),
        list: pin::device_list(db, user)?,
        list_epoch: pin::device_list_epoch(db, user)?,
        identities,
        verified,
        log: log_check(db, user)?,
    })
}

/// Stores a check. If the log disputes the pins, no session stays verified; if it confirms what the servers show, the
/// question about that is closed.
fn put_log_check(db: Db<'_>, user: &UserId, check: &LogCheck) -> Result<(), Error> {
    let record = Record::LogCheck(user.as_bytes());
    let bytes = serde_json::to_vec(check).map_err(|_| Error::Damaged { record: record.name() })?;
    let is_confirmed = check.unconfirmed_since.is_none() && !check.is_disputed();
    db.execute(
        "INSERT OR REPLACE INTO log_check (user, checked_ms, confirmed, sealed)
         VALUES (?1, ?2, ?3, ?4)",
        params![user.as_str(), int(check.checked.0), is_confirmed, db.sealer.seal(record, &bytes)?],
    )?;
    if check.is_disputed() {
        db.execute("UPDATE session SET peer_verified = 0 WHERE peer_user = ?1", [user.as_bytes()])?;
    }
    if check.unconfirmed_since.is_none() {
        trust::close(db, user, |change| matches!(change, Change::Unconfirmed(_)))?;
    }
    Ok(())
}
