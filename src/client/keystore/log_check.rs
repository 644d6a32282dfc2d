//! Stores what the transparency log has said about each user.

use oncekey_types::UserId;
use rusqlite::params;

use super::{
    KeyStoreError, SqliteKeyStore,
    db::{Db, blob, int, user_of},
    events,
    seal::Record,
};
use crate::{check::LogCheck, protocol::Change};

impl SqliteKeyStore {
    /// Users whose lists the log does not confirm, those first that were not checked for the longest time.
    pub(crate) fn unconfirmed_users(&self, limit: u32) -> Result<Vec<UserId>, KeyStoreError> {
        let sql = "SELECT user FROM log_check WHERE NOT confirmed ORDER BY checked_ms LIMIT ?1";
        self.read(|db| db.rows(sql, [limit], |row| user_of(row, 0, "check of a device list")))
    }
}

pub(super) fn read(db: Db<'_>, user: &UserId) -> Result<LogCheck, KeyStoreError> {
    let record = Record::LogCheck(user.as_bytes());
    let sql = "SELECT sealed FROM log_check WHERE user = ?1";
    let check = db.row(sql, [user.as_str()], |row| {
        let check = db.sealer.open(record, blob(row, 0, record.name())?)?;
        serde_json::from_slice(&check).map_err(|_| KeyStoreError::Damaged { record: record.name() })
    })?;
    Ok(check.unwrap_or_default())
}

/// Stores a check. If the log disputes the pins, no session stays verified; if it confirms what the servers show, the
/// question about that is closed.
pub(super) fn put(db: Db<'_>, user: &UserId, check: &LogCheck) -> Result<(), KeyStoreError> {
    let record = Record::LogCheck(user.as_bytes());
    let bytes =
        serde_json::to_vec(check).map_err(|_| KeyStoreError::Damaged { record: record.name() })?;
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
        events::close(db, user, |change| matches!(change, Change::Unconfirmed(_)))?;
    }
    Ok(())
}

/// After the own user has accepted that the account key is gone or replaced, the log's entries about that are no news.
pub(super) fn restart_count(db: Db<'_>, own: &UserId) -> Result<(), KeyStoreError> {
    let mut check = read(db, own)?;
    check.restart_count();
    put(db, own, &check)
}
