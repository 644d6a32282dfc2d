//! Stores the account key, which signs the user's device lists. During a *reset*, which replaces
//! that key, it also stores the new one.

use oncekey_trust::{Evidence, protocol::PinnedDeviceList};
use oncekey_types::{Epoch, TimestampMs};
use oncekey_x3dh::keys::AccountKeyPair;
use rusqlite::params;

use super::{
    KeyStoreError, SqliteKeyStore,
    db::{Db, blob, int, number},
    device::device,
    seal::Record,
    trust,
};

impl SqliteKeyStore {
    /// Stores an account key, unless there is one. Returns the one that is stored.
    pub(crate) fn add_account(
        &self,
        account: AccountKeyPair,
    ) -> Result<AccountKeyPair, KeyStoreError> {
        self.write(|db| {
            let me = device(db)?;
            if let Some(stored) = me.account() {
                return Ok(AccountKeyPair::from_seed(&stored.to_seed()));
            }

            let sealed = db.sealer.seal(Record::Account(me.address()), &*account.to_seed())?;
            let sql = "UPDATE device SET account_sealed = ?1";
            db.execute(sql, [sealed])?;
            Ok(account)
        })
    }

    /// Stores the successor of the account key, unless a reset has begun already. Returns the one
    /// that is stored.
    pub(crate) fn begin_reset(
        &self,
        next: AccountKeyPair,
    ) -> Result<AccountKeyPair, KeyStoreError> {
        self.write(|db| {
            if let Some(stored) = next_account(db)? {
                return Ok(stored);
            }

            let sealed = db.sealer.seal(Record::NextAccount, &*next.to_seed())?;
            db.execute("UPDATE device SET next_account_sealed = ?1, reset_ms = NULL", [sealed])?;
            Ok(next)
        })
    }

    /// The new account key of a reset that has begun.
    pub(crate) fn next_account(&self) -> Result<Option<AccountKeyPair>, KeyStoreError> {
        self.read(next_account)
    }

    /// Erases the account key, puts `next` in its place, and pins the `list` that `next` has
    /// signed.
    pub(crate) fn finish_reset(
        &self,
        next: &AccountKeyPair,
        list: &PinnedDeviceList,
        epoch: Epoch,
        now: TimestampMs,
    ) -> Result<(), KeyStoreError> {
        self.write(|db| {
            let sealed =
                db.sealer.seal(Record::Account(device(db)?.address()), &*next.to_seed())?;
            let sql =
                "UPDATE device SET account_sealed = ?1, next_account_sealed = NULL, reset_ms = ?2";
            db.execute(sql, params![sealed, int(now.0)])?;

            let me = device(db)?;
            trust::apply(db, &me, me.user(), Evidence::OwnListPublished(list, epoch), now)
        })?;
        self.truncate_wal();
        Ok(())
    }

    /// When the last reset took effect, or `None` if [`forget_reset`](Self::forget_reset) was
    /// called since.
    pub(crate) fn last_reset(&self) -> Result<Option<TimestampMs>, KeyStoreError> {
        let sql = "SELECT reset_ms FROM device WHERE reset_ms NOT NULL";
        self.read(|db| db.row(sql, [], |row| number("device", row.get(0)?).map(TimestampMs)))
    }

    /// Keeps the next reset from being mistaken for a retry of the last one.
    pub(crate) fn forget_reset(&self) -> Result<(), KeyStoreError> {
        let sql = "UPDATE device SET reset_ms = NULL WHERE reset_ms NOT NULL";
        self.write(|db| Ok(db.execute(sql, [])?)).map(drop)
    }
}

fn next_account(db: Db<'_>) -> Result<Option<AccountKeyPair>, KeyStoreError> {
    let record = Record::NextAccount;
    let sql = "SELECT next_account_sealed FROM device WHERE next_account_sealed NOT NULL";
    db.row(sql, [], |row| {
        let seed = db.sealer.open_array::<32>(record, blob(row, 0, record.name())?)?;
        Ok(AccountKeyPair::from_seed(&seed))
    })
}
