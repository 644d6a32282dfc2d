//! Pinned identity keys and device lists, and which sessions they verify.
//!
//! **Invariant:** while a device list is pinned, every pinned identity key and every verified session of its user is
//! on it. Every other session of the user has ended, or an open question names its key. [`pin_device_list`] is the only
//! way to pin a list and establishes this; [`allows`] keeps other keys out afterwards.

use oncekey_types::{DeviceId, Epoch, TimestampMs, UserId, key::DeviceList as WireList};
use oncekey_x3dh::{Address, keys::IdentityPublic};
use rusqlite::{Row, params};

use super::{
    KeyStoreError, SqliteKeyStore,
    db::{Db, blob, int, number},
    events, log_check,
    seal::Record,
};
use crate::{
    check::Vouched,
    protocol::{Change, PinnedDeviceList, UnlistedDevices, questioned_by},
};

/// A device of some user with an identity key.
pub(super) type DeviceKey = (DeviceId, IdentityPublic);

impl SqliteKeyStore {
    /// The identity key that is pinned for a device of a peer.
    pub(crate) fn pinned_identity(
        &self,
        peer: &Address,
    ) -> Result<Option<IdentityPublic>, KeyStoreError> {
        self.read(|db| identity(db, peer))
    }

    /// Pins the key and verifies its sessions. False if the pins have changed since the check and forbid it.
    pub(crate) fn verify(
        &self,
        vouched: &Vouched,
        now: TimestampMs,
    ) -> Result<bool, KeyStoreError> {
        self.write(|db| verify(db, vouched, now))
    }

    pub(crate) fn pinned_device_list(
        &self,
        user: &UserId,
    ) -> Result<Option<PinnedDeviceList>, KeyStoreError> {
        self.read(|db| device_list(db, user))
    }

    /// Pins a list of the own user that this device has put. [`KeyStoreError::Stale`] when a list with a higher
    /// sequence number and the same account key is pinned.
    pub(crate) fn pin_own_device_list(
        &self,
        user: &UserId,
        list: &PinnedDeviceList,
        epoch: Epoch,
        now: TimestampMs,
    ) -> Result<(), KeyStoreError> {
        self.write(|db| {
            if device_list(db, user)?.is_some_and(|pinned| {
                pinned.account() == list.account() && pinned.seq() > list.seq()
            }) {
                return Err(KeyStoreError::Stale);
            }
            pin_device_list(db, user, list, epoch, now)?;
            events::close_settled(db, user)
        })?;
        self.truncate_wal();
        Ok(())
    }

    /// The keys of the sessions with `user` that have not ended.
    pub(crate) fn keys_in_use(&self, user: &UserId) -> Result<Vec<DeviceKey>, KeyStoreError> {
        self.read(|db| keys_in_use(db, user, false))
    }

    /// The pinned list of `user`, and the keys of sessions that have not ended and are not on it.
    pub(crate) fn list_and_unlisted(
        &self,
        user: &UserId,
    ) -> Result<(Option<PinnedDeviceList>, Vec<DeviceKey>), KeyStoreError> {
        self.read(|db| {
            let (list, mut keys) = (device_list(db, user)?, keys_in_use(db, user, false)?);
            keys.retain(|key| !list.as_ref().is_some_and(|list| has(list, key)));
            Ok((list, keys))
        })
    }
}

pub(super) fn identity(
    db: Db<'_>,
    peer: &Address,
) -> Result<Option<IdentityPublic>, KeyStoreError> {
    let sql = "SELECT sealed FROM identity_pin WHERE user = ?1 AND device = ?2";
    db.row(sql, params![peer.user(), peer.device().0], |row| {
        let record = Record::PinnedIdentity(peer);
        let key = db.sealer.open(record, blob(row, 0, record.name())?)?;
        IdentityPublic::from_tagged_bytes(&key)
            .map_err(|_| KeyStoreError::Damaged { record: record.name() })
    })
}

pub(super) fn device_list(
    db: Db<'_>,
    user: &UserId,
) -> Result<Option<PinnedDeviceList>, KeyStoreError> {
    let sql = "SELECT account_sealed, list, signature FROM device_list_pin WHERE user = ?1";
    db.row(sql, [user.as_str()], |row| {
        let record = Record::PinnedAccount(user.as_bytes());
        let wire = WireList {
            account_key: db.sealer.open(record, blob(row, 0, record.name())?)?.to_vec().into(),
            list: row.get::<_, Vec<u8>>(1)?.into(),
            signature: row.get::<_, Vec<u8>>(2)?.into(),
        };
        PinnedDeviceList::from_wire(&wire, user)
            .map_err(|_| KeyStoreError::Damaged { record: record.name() })
    })
}

/// The epoch in which the list that is pinned for a user was shown.
pub(super) fn device_list_epoch(db: Db<'_>, user: &UserId) -> Result<Epoch, KeyStoreError> {
    let sql = "SELECT epoch FROM device_list_pin WHERE user = ?1";
    let read = |row: &Row<'_>| number("pinned device list", row.get(0)?).map(Epoch);
    Ok(db.row(sql, [user.as_str()], read)?.unwrap_or_default())
}

/// Whether a session with this key may be stored: no pin and no answer of the user is against it.
pub(super) fn allows(
    db: Db<'_>,
    peer: &Address,
    key: &IdentityPublic,
) -> Result<bool, KeyStoreError> {
    Ok(identity(db, peer)?.is_none_or(|pinned| pinned == *key)
        && !is_unlisted(db, peer, key)?
        && questioned_by(&events::list(db, Some(peer.user()))?, peer.device(), key).is_none())
}

/// The only place that marks sessions as verified; see [`SqliteKeyStore::verify`].
pub(super) fn verify(
    db: Db<'_>,
    vouched: &Vouched,
    now: TimestampMs,
) -> Result<bool, KeyStoreError> {
    let (peer, key) = (vouched.peer(), vouched.identity());
    let Some(user) = peer.user_id() else { return Ok(false) };
    if !allows(db, peer, key)? || log_check::read(db, &user)?.is_disputed() {
        return Ok(false);
    }
    pin_identity(db, peer, key, now)?;
    update_sessions(db, "peer_verified = 1", peer, key)?;
    Ok(true)
}

/// Pins an identity key, unless a pinned list does not have it. Sessions with the key that it replaces end.
pub(super) fn pin_identity(
    db: Db<'_>,
    peer: &Address,
    key: &IdentityPublic,
    now: TimestampMs,
) -> Result<(), KeyStoreError> {
    let pinned = identity(db, peer)?;
    if pinned == Some(*key) || is_unlisted(db, peer, key)? {
        return Ok(());
    }
    if let Some(replaced) = pinned {
        end_sessions(db, peer, &replaced)?;
    }
    db.execute(
        "INSERT OR REPLACE INTO identity_pin (user, device, sealed, pinned_ms)
         VALUES (?1, ?2, ?3, ?4)",
        params![
            peer.user(),
            peer.device().0,
            db.sealer.seal(Record::PinnedIdentity(peer), &key.to_tagged_bytes())?,
            int(now.0)
        ],
    )?;
    Ok(())
}

/// Pins a device list that was shown in `epoch`, and establishes the [invariant](self).
///
/// A key that the previous list had was removed by its user, and the change of the list is the question about it: its
/// sessions end. Any other key was never the user's, or is not on the list yet: its sessions wait for the answer.
pub(super) fn pin_device_list(
    db: Db<'_>,
    user: &UserId,
    list: &PinnedDeviceList,
    epoch: Epoch,
    now: TimestampMs,
) -> Result<(), KeyStoreError> {
    let (previous, wire) = (device_list(db, user)?, list.to_wire());
    let account = db.sealer.seal(Record::PinnedAccount(user.as_bytes()), &wire.account_key.0)?;
    db.execute(
        "INSERT OR REPLACE INTO device_list_pin (user, account_sealed, list, signature, epoch)
         VALUES (?1, ?2, ?3, ?4, ?5)",
        params![user.as_str(), account, wire.list.0, wire.signature.0, int(epoch.0)],
    )?;

    let mut devices = Vec::new();
    let keys = [asked_about(db, user)?, pinned_keys(db, user)?, keys_in_use(db, user, false)?];
    for key in keys.iter().flatten().filter(|key| !has(list, key)) {
        let peer = Address::new(user, key.0);
        if identity(db, &peer)? == Some(key.1) {
            let sql = "DELETE FROM identity_pin WHERE user = ?1 AND device = ?2";
            db.execute(sql, params![peer.user(), key.0.0])?;
        }
        if previous.as_ref().is_some_and(|previous| has(previous, key)) {
            end_sessions(db, &peer, &key.1)?;
        } else if !devices.contains(key) {
            update_sessions(db, "peer_verified = 0", &peer, &key.1)?;
            devices.push(*key);
        }
    }
    if devices.is_empty() {
        return events::close(db, user, |change| matches!(change, Change::Unlisted(_)));
    }
    events::notice(db, &Change::Unlisted(UnlistedDevices { user: user.clone(), devices }), now)
}

/// Deletes the pinned list and identity keys of a user, and ends all sessions: the list may have been false.
pub(super) fn unpin_user(db: Db<'_>, user: &UserId) -> Result<(), KeyStoreError> {
    db.execute("DELETE FROM device_list_pin WHERE user = ?1", [user.as_str()])?;
    db.execute("DELETE FROM identity_pin WHERE user = ?1", [user.as_bytes()])?;
    let keys = keys_in_use(db, user, false)?;
    keys.iter().try_for_each(|(device, key)| end_sessions(db, &Address::new(user, *device), key))
}

/// Erases all that the sessions with a key could go on with. Their rows stay, so that replays are recognized.
pub(super) fn end_sessions(
    db: Db<'_>,
    peer: &Address,
    key: &IdentityPublic,
) -> Result<(), KeyStoreError> {
    let end =
        "peer_verified = 0, ended = 1, sealed = NULL, ratchet_sealed = NULL, first_message = NULL";
    update_sessions(db, end, peer, key)
}

/// The keys of the user's sessions that have not ended, or only of the verified ones.
pub(super) fn keys_in_use(
    db: Db<'_>,
    user: &UserId,
    only_verified: bool,
) -> Result<Vec<DeviceKey>, KeyStoreError> {
    let sql = "SELECT DISTINCT peer_device, peer_identity FROM session
         WHERE peer_user = ?1 AND NOT ended AND peer_verified >= ?2 ORDER BY 1, 2";
    db.rows(sql, params![user.as_bytes(), only_verified], |row| {
        let key = IdentityPublic::from_tagged_bytes(blob(row, 1, "session")?);
        Ok((DeviceId(row.get(0)?), key.map_err(|_| KeyStoreError::Damaged { record: "session" })?))
    })
}

pub(super) fn pinned_keys(db: Db<'_>, user: &UserId) -> Result<Vec<DeviceKey>, KeyStoreError> {
    let sql = "SELECT device FROM identity_pin WHERE user = ?1";
    let mut keys = Vec::new();
    for device in db.rows(sql, [user.as_bytes()], |row| Ok(DeviceId(row.get(0)?)))? {
        keys.extend(identity(db, &Address::new(user, device))?.map(|key| (device, key)));
    }
    Ok(keys)
}

/// The keys in the open question about unlisted devices. Their pins are deleted already.
fn asked_about(db: Db<'_>, user: &UserId) -> Result<Vec<DeviceKey>, KeyStoreError> {
    let mut events = events::list(db, Some(user.as_bytes()))?.into_iter();
    let devices = events.find_map(|(event, answer)| match (event.change, answer) {
        (Change::Unlisted(unlisted), None) => Some(unlisted.devices),
        _ => None,
    });
    Ok(devices.unwrap_or_default())
}

fn is_unlisted(db: Db<'_>, peer: &Address, key: &IdentityPublic) -> Result<bool, KeyStoreError> {
    let Some(user) = peer.user_id() else { return Ok(false) };
    Ok(device_list(db, &user)?.is_some_and(|list| !list.list().lists(peer, key)))
}

fn has(list: &PinnedDeviceList, key: &DeviceKey) -> bool {
    list.devices().iter().any(|listed| (listed.device, listed.identity) == *key)
}

fn update_sessions(
    db: Db<'_>,
    assignments: &str,
    peer: &Address,
    key: &IdentityPublic,
) -> Result<(), KeyStoreError> {
    let sql = format!(
        "UPDATE session SET {assignments}
         WHERE peer_user = ?1 AND peer_device = ?2 AND peer_identity = ?3 AND NOT ended"
    );
    db.execute(&sql, params![peer.user(), peer.device().0, key.to_tagged_bytes()])?;
    Ok(())
}
