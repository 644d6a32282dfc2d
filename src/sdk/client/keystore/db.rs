//! An open transaction, and how values are read from its rows.

use std::cell::Cell;

use oncekey_types::{DeviceId, UserId};
use oncekey_x3dh::{Address, keys::IdentityPublic};
use rusqlite::{Connection, Params, Row, RowIndex};

use super::{
    KeyStoreError,
    cache::{IdentityCache, TrustCache},
    seal::Sealer,
};

/// A connection in a transaction, with the sealer of its blobs.
#[derive(Clone, Copy)]
pub(super) struct Db<'a> {
    pub(super) connection: &'a Connection,
    pub(super) sealer: &'a Sealer,
    pub(super) trust_cache: &'a TrustCache,
    pub(super) identity_cache: &'a IdentityCache,
    /// Setting this forces a checkpoint after the commit, whatever durability the transaction began
    /// with.
    pub(super) has_erased: &'a Cell<bool>,
}

impl std::ops::Deref for Db<'_> {
    type Target = Connection;

    fn deref(&self) -> &Connection {
        self.connection
    }
}

impl Db<'_> {
    /// Every row of a query.
    pub(super) fn rows<T>(
        &self,
        sql: &str,
        parameters: impl Params,
        read: impl FnMut(&Row<'_>) -> Result<T, KeyStoreError>,
    ) -> Result<Vec<T>, KeyStoreError> {
        self.prepare_cached(sql)?.query_and_then(parameters, read)?.collect()
    }

    /// The only row of a query, if there is one.
    pub(super) fn row<T>(
        &self,
        sql: &str,
        parameters: impl Params,
        read: impl FnMut(&Row<'_>) -> Result<T, KeyStoreError>,
    ) -> Result<Option<T>, KeyStoreError> {
        Ok(self.rows(sql, parameters, read)?.pop())
    }
}

/// The values that are [hidden](super::hide). `record` names the row in errors.
impl Db<'_> {
    pub(super) fn hide_name(&self, user: &UserId) -> String {
        self.sealer.hider.hide_as_text(user.as_bytes())
    }

    pub(super) fn hide_key(&self, identity: &IdentityPublic) -> Vec<u8> {
        self.sealer.hider.hide(&identity.to_tagged_bytes())
    }

    pub(super) fn reveal_text(
        &self,
        row: &Row<'_>,
        column: impl RowIndex,
        record: &'static str,
    ) -> Result<Vec<u8>, KeyStoreError> {
        let hidden = row.get_ref(column)?.as_bytes().ok();
        let text = hidden.and_then(|hidden| self.sealer.hider.reveal_text(hidden));
        text.ok_or(KeyStoreError::Damaged { record })
    }

    /// Returns `None` if the column is null.
    pub(super) fn reveal(
        &self,
        row: &Row<'_>,
        column: impl RowIndex,
        record: &'static str,
    ) -> Result<Option<Vec<u8>>, KeyStoreError> {
        let damaged = || KeyStoreError::Damaged { record };
        let hidden = row.get_ref(column)?.as_blob_or_null().map_err(|_| damaged())?;
        hidden.map(|hidden| self.sealer.hider.reveal(hidden).ok_or_else(damaged)).transpose()
    }

    pub(super) fn reveal_name(
        &self,
        row: &Row<'_>,
        column: impl RowIndex,
        record: &'static str,
    ) -> Result<UserId, KeyStoreError> {
        let name = String::from_utf8(self.reveal_text(row, column, record)?).ok();
        name.and_then(|name| UserId::new(name).ok()).ok_or(KeyStoreError::Damaged { record })
    }

    pub(super) fn reveal_key(
        &self,
        row: &Row<'_>,
        column: impl RowIndex,
        record: &'static str,
    ) -> Result<IdentityPublic, KeyStoreError> {
        let tagged = self.reveal(row, column, record)?;
        let key = tagged.and_then(|tagged| self.identity_cache.decode(&tagged));
        key.ok_or(KeyStoreError::Damaged { record })
    }
}

/// Converts a number to SQLite's signed integer. All stored values are far below 2^63.
pub(super) fn int(number: u64) -> i64 {
    i64::try_from(number).unwrap_or(i64::MAX)
}

/// A number that was stored by [`int`] or as an id.
pub(super) fn number<T: TryFrom<i64>>(
    record: &'static str,
    stored: i64,
) -> Result<T, KeyStoreError> {
    T::try_from(stored).map_err(|_| KeyStoreError::Damaged { record })
}

/// A blob of a row, borrowed so that no copy of a secret is left behind.
pub(super) fn blob<'a>(
    row: &'a Row<'_>,
    column: usize,
    record: &'static str,
) -> Result<&'a [u8], KeyStoreError> {
    row.get_ref(column)?.as_blob().map_err(|_| KeyStoreError::Damaged { record })
}

/// Like [`blob`], for a column that may be null.
pub(super) fn blob_or_null<'a>(
    row: &'a Row<'_>,
    column: usize,
    record: &'static str,
) -> Result<Option<&'a [u8]>, KeyStoreError> {
    row.get_ref(column)?.as_blob_or_null().map_err(|_| KeyStoreError::Damaged { record })
}

pub(super) fn address_of(user: &[u8], device: u32) -> Result<Address, KeyStoreError> {
    Address::from_bytes(user, DeviceId(device))
        .map_err(|_| KeyStoreError::Damaged { record: "address" })
}
