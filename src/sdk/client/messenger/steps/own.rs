//! Syncs contacts between the devices of our own user, and tells the contacts when those devices
//! change.
//!
//! A device's *statements* about a contact say which keys it has pinned, and what the user has
//! verified, accepted or blocked. It sends them to the user's other devices in a *sync message*
//! whenever they change. A *snapshot* has the statements about all contacts. It is sent when the
//! device list changes, or when a device is *lagging*, which means that it may have missed a sync
//! message. A large snapshot is split into parts, and the last part lists the ids of the others.
//!
//! A *notice* is a packet without a payload, whose header tells the recipient of our new device
//! list or access key. Every device sends its own notices, because it may have contacts that the
//! user's other devices have not heard of yet.

use oncekey_trust::{
    Evidence, Lookups, TrustRecord,
    protocol::{PeerDevice, encoding::encode},
};
use oncekey_types::Seq;

use super::step::{PAYLOAD_MAX_BYTES, Result, Step};
use crate::{
    keystore::queues::ArrivalState,
    protocol::{
        PairingCode,
        packet::{ContactUpdate, MessageId, SyncMessage},
    },
};

/// The maximum size of the statements in one sync message. It leaves room for receipts and for the
/// ids of the other parts.
const PART_MAX_BYTES: usize = PAYLOAD_MAX_BYTES - 16 * 1024;

impl Step<'_> {
    /// Whether this device is on its user's pinned list, and has not departed.
    pub(in crate::messenger) fn is_listed(&self) -> Result<bool> {
        let own = self.tx.trust(self.me())?;
        Ok(own.list().is_some_and(|list| {
            list.has_current(self.device.address().device(), self.device.identity().public())
        }))
    }

    /// Whether this device has verified its user's account key independently of the servers.
    pub(in crate::messenger) fn is_paired(&self) -> Result<bool> {
        Ok(self.tx.trust(self.me())?.verified_account().is_some())
    }

    /// Whether our own user's access key and device list agreed with the servers at the last check,
    /// that list contains this device, and this device has no logout left to sign.
    pub(in crate::messenger) fn is_account_settled(&self) -> Result<bool> {
        let own = self.tx.own_state()?;
        let record = self.tx.trust(self.me())?;
        let must_sign = self.device.account().is_some() && !record.unsigned_logouts().is_empty();
        let is_list_current = record.failure().is_none() && !record.is_behind() && !must_sign;
        Ok(own.is_current && own.next_key.is_none() && is_list_current && self.is_listed()?)
    }

    pub(super) fn is_only_device(&self) -> Result<bool> {
        let own = self.tx.trust(self.me())?;
        // The servers may have forged an unverified list.
        let has_verified_list = own.list().is_some() && own.verified_account().is_some();
        Ok(has_verified_list && self.other_devices(&own).is_empty())
    }

    /// The devices of the record's user, without this one and those that have logged out.
    pub(super) fn other_devices(&self, record: &TrustRecord) -> Vec<PeerDevice> {
        let mut devices = record.devices_in_use();
        devices.retain(|peer| peer.address() != *self.device.address());
        devices
    }

    /// Whether this is a new device that still lacks its pairing proof, which authenticates the
    /// account key, or its first snapshot.
    ///
    /// Such a device sends nothing to contacts, because the user may have verified their keys on
    /// another device. It also does not look them up with its token, because the snapshot may bring
    /// access keys that allow an anonymous lookup.
    pub(in crate::messenger) fn awaits_initial_sync(&self) -> Result<bool> {
        if !self.is_paired()? {
            return Ok(true);
        }
        let has_contacts = self.device.account().is_some() || self.tx.own_state()?.has_snapshot();
        Ok(!has_contacts && !self.is_only_device()?)
    }

    /// Stores the pairing proof for a device that is about to be paired.
    ///
    /// It also sets `announced` to 0, which no list has. So `announce_devices` sees a change and
    /// sends a snapshot, even if the device was already listed and the list stays the same.
    pub(in crate::messenger) fn prepare_pairing(&self, code: &PairingCode) -> Result<()> {
        let Some(account) = self.device.account() else { return Ok(()) };
        self.tx.update_own_state(|own| {
            own.pairing_proofs
                .insert(code.data().owner().device(), code.secret().prove(account.public()));
            own.announced = Some(Seq(0));
        })
    }

    /// Makes everybody who may write to this user read the device list now, and not only at their
    /// next lookup.
    pub(in crate::messenger) fn notify_everybody(&self) -> Result<()> {
        self.notify_users(&self.users_to_notify()?)
    }

    pub(super) fn notify_users(&self, records: &[TrustRecord]) -> Result<()> {
        self.notify(&Vec::from_iter(records.iter().map(|record| record.user().clone())))
    }

    pub(super) fn users_to_notify(&self) -> Result<Vec<TrustRecord>> {
        let mut records = Vec::new();
        for record in self.tx.known_users()? {
            if self.gets_notices(&record)? {
                records.push(record);
            }
        }
        Ok(records)
    }

    /// Whether the record's user is told when our own devices change. A user whom the application
    /// has only looked up is not told, because the notice would reveal our interest in that user.
    pub(in crate::messenger) fn gets_notices(&self, record: &TrustRecord) -> Result<bool> {
        Ok(!record.is_blocked() && self.is_in_touch(record)?)
    }

    /// Whether the record's user may write to this one, and so relies on our device list.
    pub(super) fn is_in_touch(&self, record: &TrustRecord) -> Result<bool> {
        // If we have the user's access key, then the user has been in touch with one of our
        // devices, even if not with this one.
        let has_sent_key = record.lookup_mode() != Lookups::Identified;
        let is_contact = record.user() == self.me() || record.was_contacted();
        Ok(is_contact || has_sent_key || self.tx.has_sessions(record.user())?)
    }

    /// Whether this device was in use before, but was not registered at the last lookup, as after a
    /// logout.
    pub(in crate::messenger) fn is_returning(&self) -> Result<bool> {
        let is_registered = self.tx.trust(self.me())?.is_registered(self.device.address().device());
        Ok(self.tx.own_state()?.access_key.is_some() && !is_registered)
    }

    /// Whether `update` is about a user whom the application has erased on this device, and has no
    /// new decision that would justify storing that user again.
    fn is_forgotten(&self, update: &ContactUpdate) -> Result<bool> {
        let Some(tombstone) = self.tx.tombstone(&update.user)? else { return Ok(false) };
        let has_new_decision = tombstone.trust.has_new_decision(&update.statements);
        Ok(!has_new_decision && !self.tx.trust(&update.user)?.is_known())
    }

    /// Sends the statements that the user's other devices do not have yet.
    pub(in crate::messenger) fn send_statements(&self) -> Result<()> {
        let parts = self.split_into_parts(&self.tx.unsynced_users()?)?;
        // The statements are now marked as sent. If there is no other device, it is safe to drop
        // them, because a device that is added later gets a snapshot.
        if parts.is_empty() || self.is_only_device()? {
            return Ok(());
        }

        for contacts in parts {
            self.store_sync_message(SyncMessage { contacts, ..SyncMessage::default() })?;
        }
        Ok(())
    }

    pub(super) fn send_snapshot(&self) -> Result<()> {
        let mut parts = self.split_into_parts(&self.tx.known_users()?)?;
        let contacts = parts.pop().unwrap_or_default();
        let mut other_parts = Vec::new();
        for contacts in parts {
            let id = self.store_sync_message(SyncMessage { contacts, ..SyncMessage::default() })?;
            other_parts.push(id);
        }

        // A new device waits for a complete snapshot. If this device is still waiting for its own
        // contacts, it must not mark what it sends as complete.
        let snapshot = if self.awaits_initial_sync()? { None } else { Some(other_parts) };
        let requests_snapshot = self.tx.own_state()?.is_restored;
        let recipients = Vec::new();
        self.store_sync_message(SyncMessage { recipients, contacts, snapshot, requests_snapshot })?;

        self.tx.update_own_state(|own| {
            own.lagging_devices.clear();
            own.is_restored = false;
        })
    }

    /// Notes that `peer` may have missed sync messages, if it is a device of this user.
    pub(super) fn mark_lagging(&self, peer: &PeerDevice) -> Result<()> {
        self.tx.update_own_state(|own| {
            if peer.user == *self.me() && !own.lagging_devices.contains(&peer.device) {
                own.lagging_devices.push(peer.device);
            }
        })
    }

    /// Sends a snapshot if `peer`, which has just sent something, is lagging.
    pub(super) fn resync_if_needed(&self, peer: &PeerDevice) -> Result<()> {
        if peer.user == *self.me() && self.tx.own_state()?.lagging_devices.contains(&peer.device) {
            self.send_snapshot()?;
        }
        Ok(())
    }

    /// Merges the statements from another device of this user into the trust records, and answers a
    /// request for a snapshot.
    pub(super) fn apply_sync_message(
        &self,
        from: &PeerDevice,
        id: MessageId,
        sync: &SyncMessage,
    ) -> Result<()> {
        let sender = from.fingerprint();
        let listed = &self.tx.trust(self.me())?.fingerprints();
        for update @ ContactUpdate { user, statements } in &sync.contacts {
            if sync.recipients.contains(user) || !self.is_forgotten(update)? {
                self.apply(user, Evidence::Statements { sender, statements, listed })?;
            }
        }

        if !self.tx.own_state()?.has_snapshot() {
            self.note_snapshot_part(from, id, sync)?;
        }
        if sync.requests_snapshot {
            self.send_snapshot()?;
        }
        Ok(())
    }

    /// Tracks the parts of this device's first snapshot, which can arrive in any order.
    fn note_snapshot_part(
        &self,
        from: &PeerDevice,
        id: MessageId,
        sync: &SyncMessage,
    ) -> Result<()> {
        // Only the last part lists the others, so there is nothing to track until it has arrived.
        let awaited = sync.snapshot.clone().or(self.tx.own_state()?.missing_parts);
        let Some(awaited) = awaited else { return Ok(()) };

        let mut missing = Vec::new();
        for part in awaited.into_iter().filter(|part| *part != id) {
            let arrival = self.tx.arrival(from, part)?;
            if arrival.is_none_or(|arrival| arrival.state != ArrivalState::Decrypted) {
                missing.push(part);
            }
        }

        // Once the snapshot is complete, the messages that have waited for it can be sent.
        if missing.is_empty() {
            self.tx.wake(None, self.now)?;
        }
        self.tx.update_own_state(|own| own.missing_parts = Some(missing))
    }

    /// Groups the statements of `records` so that each group fits a sync message, and marks them as
    /// sent.
    fn split_into_parts(&self, records: &[TrustRecord]) -> Result<Vec<Vec<ContactUpdate>>> {
        let mut parts = Vec::new();
        let mut rest = records;
        while !rest.is_empty() {
            // The statements about a single contact always fit, since they take about 200 bytes for
            // each of our devices.
            let part = self.take_statements(rest, PART_MAX_BYTES)?;
            rest = &rest[part.len().max(1)..];
            parts.push(part);
        }
        Ok(parts)
    }

    /// Returns the statements of as many of the first `records` as fit into `room` bytes, and marks
    /// them as sent.
    pub(super) fn take_statements(
        &self,
        records: &[TrustRecord],
        mut room: usize,
    ) -> Result<Vec<ContactUpdate>> {
        let mut updates = Vec::new();
        for record in records {
            let update =
                ContactUpdate { user: record.user().clone(), statements: record.statements() };
            let Some(left) = room.checked_sub(encode(&update).len()) else { break };
            room = left;

            if record.is_unsynced() {
                self.apply(record.user(), Evidence::StatementsSent)?;
            }
            updates.push(update);
        }
        Ok(updates)
    }
}
