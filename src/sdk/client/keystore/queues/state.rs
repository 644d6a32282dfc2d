//! What a messenger keeps about users and about itself.
//!
//! The devices of one user share what they know about contacts through *sync messages*. A
//! *snapshot* is a full copy of that knowledge, sent in several parts to a device that is new or
//! has missed something. A *lookup* asks the servers for a user's device list.

use std::{collections::BTreeMap, ops::Range};

use oncekey_trust::{Evidence, Outcome, TrustRecord, protocol::PairingProof};
use oncekey_types::{AccessKey, DeviceId, IdempotencyKey, Seq, TimestampMs, UserId};
use rusqlite::{Row, params};
use serde::{Deserialize, Serialize};

use super::{QUEUE, Result, Tx};
use crate::{
    keystore::{
        db::{blob, int},
        seal::Record,
        trust,
    },
    protocol::{Device, packet::MessageId},
};

/// The state of delivery to and from one user. Nothing in it affects trust.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Conversation {
    /// A fetch whose bundles have not been used yet. It is repeated with the same idempotency key,
    /// so that the servers hand out no further one-time prekeys.
    pub(crate) fetch: Option<PlannedFetch>,
    /// For each device, the send time up to which we have deleted the records of its messages. A
    /// duplicate of such a message cannot be recognized by its id, and is refused by this time
    /// instead. Each device has its own time, because their clocks can differ.
    pub(crate) forgotten_until: BTreeMap<DeviceId, TimestampMs>,
}

#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct PlannedFetch {
    pub(crate) idempotency_key: IdempotencyKey,
    /// None for all devices of the user.
    pub(crate) devices: Option<Vec<DeviceId>>,
}

/// The access key of this device's user, and what the user's other devices have been told.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct OwnState {
    pub(crate) access_key: Option<OwnAccessKey>,
    /// Whether the servers had `access_key` when they were last asked.
    pub(crate) is_current: bool,
    /// An access key that this device has yet to upload.
    pub(crate) next_key: Option<AccessKey>,
    /// The access key that another device of this user has sent last, if it was not the one in use.
    pub(crate) received_key: Option<AccessKey>,
    /// The `seq` of the newest device list that this device has announced to the contacts.
    pub(crate) announced: Option<Seq>,
    /// The proofs of the account key for the devices that this one has paired.
    pub(crate) pairing_proofs: BTreeMap<DeviceId, PairingProof>,
    /// The parts of the first snapshot that have not arrived yet. Only the last part lists the
    /// others, so this is `None` until that part arrives, and empty once the snapshot is complete.
    pub(crate) missing_parts: Option<Vec<MessageId>>,
    /// This device was restored, and has yet to ask the user's other devices for a snapshot.
    pub(crate) is_restored: bool,
    /// The devices that may have missed a sync message, and get a snapshot when they are next heard
    /// from.
    pub(crate) lagging_devices: Vec<DeviceId>,
    /// The times of the lookups of idle contacts in the last day.
    pub(crate) idle_checks: Vec<TimestampMs>,
}

/// The user's access key, with the version under which the servers have it.
#[derive(Clone, Copy, PartialEq, Debug, Serialize, Deserialize)]
pub(crate) struct OwnAccessKey {
    pub(crate) key: AccessKey,
    pub(crate) version: u64,
}

impl OwnState {
    pub(crate) fn has_snapshot(&self) -> bool {
        self.missing_parts.as_ref().is_some_and(Vec::is_empty)
    }

    /// Returns the state with which a device starts when it is restored from a backup that contains
    /// `self`.
    pub(in crate::keystore) fn restored(&self) -> Self {
        Self { is_current: false, next_key: None, is_restored: true, ..self.clone() }
    }
}

impl Tx<'_> {
    pub(crate) fn trust(self, user: &UserId) -> Result<TrustRecord> {
        trust::read(self.0, user)
    }

    pub(crate) fn apply(
        self,
        me: &Device,
        user: &UserId,
        evidence: Evidence<'_>,
        now: TimestampMs,
    ) -> Result<Outcome> {
        trust::apply(self.0, me, user, evidence, now)
    }

    pub(crate) fn known_users(self) -> Result<Vec<TrustRecord>> {
        trust::select(self.0, "is_known", [])
    }

    /// The users, other than `me`, whom every sync looks up.
    pub(crate) fn unchecked_users(self, me: &UserId) -> Result<Vec<UserId>> {
        self.users(
            "SELECT user FROM trust WHERE looked_up_ms = 0 AND user != ?1",
            [self.0.hide_name(me)],
        )
    }

    /// The users, other than `me`, whose last lookup is outside `recent`, the oldest first. A
    /// lookup time after `recent` was written while the clock was wrong.
    pub(crate) fn idle_users(
        self,
        me: &UserId,
        recent: Range<TimestampMs>,
        limit: usize,
    ) -> Result<Vec<UserId>> {
        let sql = "SELECT user, looked_up_ms FROM trust WHERE looked_up_ms BETWEEN 1 AND ?2 AND user != ?1
             UNION ALL SELECT user, looked_up_ms FROM trust WHERE looked_up_ms > ?3 AND user != ?1
             ORDER BY 2 LIMIT ?4";
        self.users(
            sql,
            params![
                self.0.hide_name(me),
                int(recent.start.0),
                int(recent.end.0),
                int(limit as u64)
            ],
        )
    }

    /// The records whose latest statements have not been sent to this user's other devices.
    pub(crate) fn unsynced_users(self) -> Result<Vec<TrustRecord>> {
        trust::select(self.0, "is_unsynced", [])
    }

    /// Deletes the trust records of unknown senders, unless an envelope from the sender is still
    /// held for a decision about trust.
    pub(crate) fn forget_unknown_senders(self) -> Result<()> {
        let unused =
            trust::select(self.0, "NOT is_known AND user NOT IN (SELECT user FROM held)", [])?;
        // Check the record as well, because it is authenticated and the column `is_known` is not.
        for record in unused.iter().filter(|record| !record.is_known()) {
            self.run("DELETE FROM trust WHERE user = ?1", [self.0.hide_name(record.user())])?;
        }
        Ok(())
    }

    pub(crate) fn conversation(self, user: &UserId) -> Result<Conversation> {
        let sql = "SELECT sealed FROM conversation WHERE user = ?1";
        let read =
            |row: &Row<'_>| self.open(Record::Conversation(user.as_bytes()), blob(row, 0, QUEUE)?);
        Ok(self.0.row(sql, [self.0.hide_name(user)], read)?.unwrap_or_default())
    }

    pub(in crate::keystore) fn conversations(self) -> Result<Vec<(UserId, Conversation)>> {
        self.0.rows("SELECT user FROM conversation", [], |row| {
            let user = self.0.reveal_name(row, 0, QUEUE)?;
            let conversation = self.conversation(&user)?;
            Ok((user, conversation))
        })
    }

    pub(crate) fn update_conversation(
        self,
        user: &UserId,
        change: impl FnOnce(&mut Conversation),
    ) -> Result<()> {
        let before = self.conversation(user)?;
        let mut conversation = before.clone();
        change(&mut conversation);

        if conversation != before {
            let sealed = self.seal(Record::Conversation(user.as_bytes()), &conversation)?;
            let sql = "INSERT OR REPLACE INTO conversation (user, sealed) VALUES (?1, ?2)";
            self.run(sql, params![self.0.hide_name(user), sealed])?;
        }
        Ok(())
    }

    pub(crate) fn own_state(self) -> Result<OwnState> {
        let read = |row: &Row<'_>| self.open(Record::OwnState, blob(row, 0, QUEUE)?);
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
}
