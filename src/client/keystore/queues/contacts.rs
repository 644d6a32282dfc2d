//! What a messenger knows about users besides their pinned keys.

use std::collections::BTreeMap;

use oncekey_types::{AccessKey, DeviceId, IdempotencyKey, Seq, TimestampMs, UserId};
use rusqlite::params;
use serde::{Deserialize, Serialize};

use super::{QUEUE, Result, Tx};
use crate::{
    keystore::{
        KeyStoreError, SqliteKeyStore,
        db::{blob, int, user_of},
        events, log_check, pin,
        seal::Record,
    },
    protocol::{
        PinnedDeviceList, Reason, TrustDecision, TrustEvent,
        packet::{MessageId, decode, encode},
    },
};

/// Each costs a request while the servers refuse the user's keys.
const OTHER_KEYS_MAX: usize = 3;

/// A user whom this device has written to or heard from. The device's own user has a record, too.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Contact {
    /// The user's access key. While there is one, no request about the user has this device's name.
    pub(crate) access_key: Option<AccessKey>,
    /// The last few other keys that trusted devices have given for the user, the newest first. They are tried when the
    /// servers refuse the first. Messages can overtake each other, so the newest need not be the right one.
    pub(crate) other_keys: Vec<AccessKey>,
    /// The account key that a contact code, an answer or an own device has given. No other one is trusted.
    pub(crate) account: Option<[u8; 32]>,
    /// The newest device list that a device of the user has said it has, and that device's identity key.
    pub(crate) announced: Option<(Seq, [u8; 32])>,
    /// The application has written to the user without having an access key.
    pub(crate) is_by_name: bool,
    /// The user gets the own access key.
    pub(crate) is_shared: bool,
    /// The version of the own access key with which the user was shut out last, or 0.
    pub(crate) shut_out: u64,
    /// When two nodes last showed the user's devices.
    pub(crate) checked: Option<TimestampMs>,
    /// The listed devices that were registered then.
    pub(crate) registered: Vec<DeviceId>,
    /// Why the checks since then have failed.
    pub(crate) failure: Option<CheckFailure>,
    /// The idempotency key and the devices of a fetch whose outcome is unknown.
    pub(crate) fetch: Option<(IdempotencyKey, Vec<DeviceId>)>,
    /// This device no longer remembers which of the messages that the user sent until then it has shown.
    pub(crate) forgotten_until: Option<TimestampMs>,
}

impl Contact {
    /// Makes `key` the one that requests carry. The former key is kept, because a restore of the servers may bring it back.
    pub(crate) fn adopt(&mut self, key: AccessKey) {
        self.other_keys.retain(|other| *other != key);
        if let Some(former) = self.access_key.replace(key) {
            self.offer(former);
        }
    }

    /// Remembers a key that may be the user's. False if it is known.
    pub(crate) fn offer(&mut self, key: AccessKey) -> bool {
        let is_new = self.access_key != Some(key) && !self.other_keys.contains(&key);
        if is_new {
            self.other_keys.insert(0, key);
            self.other_keys.truncate(OTHER_KEYS_MAX);
        }
        is_new
    }
}

#[derive(Clone, Copy, PartialEq, Serialize, Deserialize)]
pub(crate) struct CheckFailure {
    pub(crate) reason: Reason,
    pub(crate) since: TimestampMs,
    pub(crate) retry_at: TimestampMs,
}

/// The access key of this device's user, and what the contacts have been told.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct OwnState {
    pub(crate) access_key: Option<AccessKey>,
    pub(crate) version: u64,
    /// The servers had this key when they were last asked.
    pub(crate) is_current: bool,
    pub(crate) next: Option<NextAccessKey>,
    /// The position of the newest device list that was announced.
    pub(crate) announced: Option<Seq>,
    /// The device that has paired this one has proved the account key.
    pub(crate) is_paired: bool,
    /// Those proofs for the devices that this one has paired.
    pub(crate) pairing_proofs: BTreeMap<DeviceId, [u8; 32]>,
    /// The messages with contacts that a new device has yet to get.
    pub(crate) missing_parts: Vec<MessageId>,
}

/// A key that becomes the user's when the servers show its hash.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct NextAccessKey {
    pub(crate) key: AccessKey,
    /// This device has made it, and so has to put it on the servers and to announce it.
    pub(crate) is_made_here: bool,
    /// The version that another device has given for it.
    pub(crate) version: u64,
}

impl SqliteKeyStore {
    /// The access key that every request about `user` carries in place of this device's name, if there is one.
    pub(crate) fn access_key(&self, user: &UserId) -> Result<Option<AccessKey>> {
        self.read(|db| Ok(Tx(db).contact(user)?.access_key))
    }
}

impl Tx<'_> {
    pub(crate) fn contact(self, user: &UserId) -> Result<Contact> {
        let record = Record::Contact(user.as_bytes());
        let sql = "SELECT sealed FROM contact WHERE user = ?1";
        let contact =
            self.0.row(sql, [user.as_str()], |row| self.open(record, blob(row, 0, QUEUE)?));
        Ok(contact?.unwrap_or_default())
    }

    pub(crate) fn contacts(self) -> Result<Vec<(UserId, Contact)>> {
        self.0.rows("SELECT user, sealed FROM contact ORDER BY user", [], |row| {
            let user = user_of(row, 0, QUEUE)?;
            let contact = self.open(Record::Contact(user.as_bytes()), blob(row, 1, QUEUE)?)?;
            Ok((user, contact))
        })
    }

    pub(crate) fn update_contact(
        self,
        user: &UserId,
        change: impl FnOnce(&mut Contact),
    ) -> Result<()> {
        let before = self.contact(user)?;
        let mut contact = before.clone();
        change(&mut contact);
        if contact != before {
            let sealed = self.seal(Record::Contact(user.as_bytes()), &contact)?;
            let sql = "INSERT OR REPLACE INTO contact (user, sealed) VALUES (?1, ?2)";
            self.run(sql, params![user.as_str(), sealed])?;
        }
        Ok(())
    }

    /// Deletes the names that strangers have claimed and that no device list has confirmed.
    pub(crate) fn forget_strangers(self) -> Result<()> {
        let sql = "SELECT user FROM contact
             WHERE user NOT IN (SELECT user FROM device_list_pin) AND user NOT IN (SELECT user FROM held)";
        for user in self.users(sql, [])? {
            let contact = self.contact(&user)?;
            if !contact.is_shared && contact.shut_out == 0 && contact.forgotten_until.is_none() {
                self.run("DELETE FROM contact WHERE user = ?1", [user.as_str()])?;
            }
        }
        Ok(())
    }

    pub(crate) fn own_state(self) -> Result<OwnState> {
        let read = |row: &rusqlite::Row<'_>| self.open(Record::OwnState, blob(row, 0, QUEUE)?);
        Ok(self.0.row("SELECT sealed FROM own_state", [], read)?.unwrap_or_default())
    }

    pub(crate) fn update_own_state(self, change: impl FnOnce(&mut OwnState)) -> Result<()> {
        let before = self.own_state()?;
        let mut own = before.clone();
        change(&mut own);
        if own != before {
            let sql = "INSERT OR REPLACE INTO own_state (only, sealed) VALUES (1, ?1)";
            self.run(sql, [self.seal(Record::OwnState, &own)?])?;
        }
        Ok(())
    }

    /// The access keys and the contacts, for a backup. Without them, a restored device would ask for everybody by name.
    pub(in crate::keystore) fn export_contacts(self) -> Result<Vec<u8>> {
        Ok(encode(&(self.own_state()?, self.contacts()?)).to_vec())
    }

    pub(in crate::keystore) fn import_contacts(self, exported: &[u8]) -> Result<()> {
        let (own, contacts): (OwnState, Vec<(UserId, Contact)>) =
            decode(exported).ok_or(KeyStoreError::Damaged { record: "export" })?;
        self.update_own_state(|it| *it = OwnState { is_current: false, next: None, ..own })?;
        contacts.into_iter().try_for_each(|(user, contact)| {
            self.update_contact(&user, |it| {
                *it = Contact { checked: None, failure: None, fetch: None, ..contact }
            })
        })
    }

    pub(crate) fn device_list(self, user: &UserId) -> Result<Option<PinnedDeviceList>> {
        pin::device_list(self.0, user)
    }

    /// Whether the transparency log has other keys of the user than this device has pinned.
    pub(crate) fn is_disputed(self, user: &UserId) -> Result<bool> {
        Ok(log_check::read(self.0, user)?.is_disputed())
    }

    pub(crate) fn trust_events(
        self,
        user: &UserId,
    ) -> Result<Vec<(TrustEvent, Option<TrustDecision>)>> {
        events::list(self.0, Some(user.as_bytes()))
    }

    /// The events without an answer; unless `with_shown`, only those that the inbox has not shown as they are now.
    pub(crate) fn open_events(self, with_shown: bool) -> Result<Vec<TrustEvent>> {
        let sql = "SELECT id FROM trust_event WHERE answer IS NULL AND shown <= ?1";
        let open = self.0.rows(sql, [with_shown], |row| Ok(row.get::<_, i64>(0)?))?;
        if open.is_empty() {
            return Ok(Vec::new());
        }
        let events = events::list(self.0, None)?.into_iter().map(|(event, _)| event);
        Ok(events.filter(|event| open.contains(&int(event.id.0))).collect())
    }

    /// Takes an event out of the inbox, unless it has changed since it was `shown`.
    pub(crate) fn mark_shown(self, shown: &TrustEvent) -> Result<()> {
        if events::list(self.0, Some(shown.change.user()))?.iter().any(|(event, _)| event == shown)
        {
            self.run("UPDATE trust_event SET shown = 1 WHERE id = ?1", [int(shown.id.0)])?;
        }
        Ok(())
    }
}
