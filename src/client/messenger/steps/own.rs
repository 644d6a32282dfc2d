//! Keeps the user's devices informed with sync messages, and tells the contacts what has changed.
//!
//! A device sends its statements about a contact when they change. It sends a *snapshot* of all contacts, with the access key,
//! when that key or the device list changes, and when a device may have missed something.

use oncekey_types::Seq;

use super::step::{PAYLOAD_MAX_BYTES, Result, Step};
use crate::{
    keystore::queues::{ArrivalState, NextAccessKey, PartialSnapshot},
    messenger::items::Envelope,
    protocol::{
        PairingCode, PeerDevice,
        packet::{Body, ContactUpdate, MessageId, Snapshot, SyncMessage, encode},
    },
    trust::{Evidence, TrustRecord},
};

/// The size of the contacts in one sync message. It leaves room for receipts and for the ids of the other parts.
const PART_MAX_BYTES: usize = PAYLOAD_MAX_BYTES - 16 * 1024;

impl Step<'_> {
    /// Whether this device is on its user's pinned list.
    pub(in crate::messenger) fn is_listed(&self) -> Result<bool> {
        let own = self.tx.trust(self.me())?;
        Ok(own.list().is_some_and(|list| {
            list.has(self.device.address().device(), self.device.identity().public())
        }))
    }

    /// Whether this device has verified its user's account key independently of the servers.
    pub(in crate::messenger) fn is_paired(&self) -> Result<bool> {
        Ok(self.tx.trust(self.me())?.verified_account().is_some())
    }

    /// Whether nothing about this device's own user waits for a response from the servers.
    pub(in crate::messenger) fn is_account_settled(&self) -> Result<bool> {
        let own = self.tx.own_state()?;
        let record = self.tx.trust(self.me())?;
        let is_list_current = record.failure().is_none() && !record.is_behind();
        Ok(own.is_current && own.next.is_none() && is_list_current && self.is_listed()?)
    }

    pub(super) fn is_only_device(&self) -> Result<bool> {
        let own = self.tx.trust(self.me())?;
        Ok(own.list().is_some() && self.other_devices(&own).is_empty())
    }

    /// The devices of the record's user, without this one and those that have logged out.
    pub(super) fn other_devices(&self, record: &TrustRecord) -> Vec<PeerDevice> {
        let mut devices = record.devices();
        devices.retain(|peer| peer.address() != *self.device.address());
        devices.retain(|peer| !record.is_logged_out(peer.device));
        devices
    }

    /// Whether this device still waits for a complete snapshot. Until then it makes no identified lookup, because
    /// another of the user's devices may have the contact's access key. Nor does it share its user's access key,
    /// because the user may have excluded the contact.
    pub(in crate::messenger) fn awaits_contacts(&self) -> Result<bool> {
        let own = self.tx.own_state()?;
        let record = self.tx.trust(self.me())?;
        let is_new = own.access_key.is_none() && !self.other_devices(&record).is_empty();
        let is_partial = own
            .partial_snapshot
            .is_some_and(|partial| record.fingerprints().contains(&partial.sender));
        Ok(record.verified_account().is_none() || is_new || is_partial)
    }

    /// Prepares the proof for a device that is about to be paired, and has a snapshot sent to it even if it is listed.
    pub(in crate::messenger) fn prepare_pairing(&self, code: &PairingCode) -> Result<()> {
        let Some(account) = self.device.account() else { return Ok(()) };
        self.tx.update_own_state(|own| {
            own.pairing_proofs
                .insert(code.data().owner().device(), code.secret().prove(account.public()));
            own.announced = Some(Seq(0));
        })
    }

    /// If this user's device list has changed, sends its devices a snapshot. The device that signs the list also sends
    /// notices, so that contacts need not wait for their next lookup and a new device gets its proof before it has
    /// prekeys.
    pub(in crate::messenger) fn announce_devices(&self) -> Result<()> {
        let own = self.tx.own_state()?;
        let Some(seq) = self.tx.trust(self.me())?.list().map(|list| list.seq()) else {
            return Ok(());
        };
        if own.announced.is_some_and(|announced| announced != seq) && self.is_listed()? {
            if self.device.account().is_some() {
                self.notify_everybody()?;
            }
            self.send_snapshot()?;
        }
        self.tx.update_own_state(|own| own.announced = Some(seq))
    }

    /// Notifies the user's other devices and everybody who may write to this one, so that they look the user up.
    /// Otherwise they would not send to this device until their next lookup.
    pub(in crate::messenger) fn notify_everybody(&self) -> Result<()> {
        self.notify(std::slice::from_ref(self.me()))?;
        self.notify_contacts(|record| {
            Ok(record.has_access() || self.tx.has_sessions(record.user())?)
        })
    }

    /// Whether this device was in use before, but was not registered at the last lookup, as after a logout.
    pub(in crate::messenger) fn is_returning(&self) -> Result<bool> {
        let is_registered = self.tx.trust(self.me())?.is_registered(self.device.address().device());
        Ok(self.tx.own_state()?.access_key.is_some() && !is_registered)
    }

    /// Tells the user's other devices and all who may write to this one that it has logged out. Returns its last envelopes.
    pub(in crate::messenger) fn announce_logout(&self) -> Result<Vec<Envelope>> {
        for record in self.tx.known_users()? {
            let user = record.user();
            if !self.is_contact(&record) && !self.tx.has_sessions(user)? {
                continue;
            }
            let header = self.header_for(user)?.without_access_key();
            for peer in self.other_devices(&record) {
                self.tx.queue_reply(&peer, &self.seal(&peer, &header, Body::Logout)?)?;
            }
        }
        self.last_envelopes()
    }

    /// Whether `update` would only bring back a user whom this device has forgotten.
    fn is_forgotten(&self, update: &ContactUpdate) -> Result<bool> {
        let Some(tombstone) = self.tx.tombstone(&update.user)? else { return Ok(false) };
        let has_new_decision =
            update.statements.iter().any(|statement| tombstone.is_new_decision(statement));
        Ok(!has_new_decision && !self.tx.trust(&update.user)?.is_known())
    }

    pub(super) fn notify_contacts(
        &self,
        is_wanted: impl Fn(&TrustRecord) -> Result<bool>,
    ) -> Result<()> {
        let mut users = Vec::new();
        for record in self.tx.known_users()? {
            if record.user() != self.me() && !record.is_blocked() && is_wanted(&record)? {
                users.push(record.user().clone());
            }
        }
        self.notify(&users)
    }

    /// Sends the statements that the user's other devices do not have yet.
    pub(in crate::messenger) fn send_statements(&self) -> Result<()> {
        let parts = self.split_into_parts(&self.tx.unsynced_users()?)?;
        // A device that is added later gets a snapshot.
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
        let version = self.tx.own_state()?.version;
        let snapshot = self.access_key_to_share()?.map(|access_key| Snapshot {
            access_key,
            version,
            other_parts,
        });
        self.store_sync_message(SyncMessage { recipients: Vec::new(), contacts, snapshot })?;
        self.tx.update_own_state(|own| own.lagging_devices.clear())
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
    pub(super) fn catch_up(&self, peer: &PeerDevice) -> Result<()> {
        if peer.user == *self.me() && self.tx.own_state()?.lagging_devices.contains(&peer.device) {
            self.send_snapshot()?;
        }
        Ok(())
    }

    pub(super) fn apply_sync_message(
        &self,
        from: &PeerDevice,
        id: MessageId,
        sync: &SyncMessage,
    ) -> Result<()> {
        let sender = from.fingerprint();
        let listed = &self.tx.trust(self.me())?.fingerprints();
        let was_waiting = self.awaits_contacts()?;
        let is_denied = |record: &TrustRecord| record.is_blocked() || record.is_excluded();
        let mut has_denied_access = false;
        for update @ ContactUpdate { user, statements } in &sync.contacts {
            if !sync.recipients.contains(user) && self.is_forgotten(update)? {
                continue;
            }
            let was_denied = is_denied(&self.tx.trust(user)?);
            let outcome = self.apply(user, Evidence::Statements { sender, statements, listed })?;
            has_denied_access |= !was_denied && is_denied(&outcome.record);
        }
        self.tx.update_own_state(|own| {
            if let Some(partial) = &mut own.partial_snapshot {
                partial.missing.retain(|part| *part != id);
            }
            own.partial_snapshot.take_if(|partial| partial.missing.is_empty());
        })?;
        if let Some(snapshot) = &sync.snapshot {
            self.apply_snapshot(from, snapshot)?;
        }
        // The other device has blocked or excluded a user. If both devices rotated the access key at the same time,
        // this device's key may have won, and may have been sent to that user. So rotate it again.
        let own = self.tx.own_state()?;
        if has_denied_access && own.is_made_here && own.is_current && own.next.is_none() {
            self.generate_access_key()?;
        }
        if was_waiting {
            self.tx.wake(None, self.now)?;
        }
        Ok(())
    }

    fn apply_snapshot(&self, from: &PeerDevice, snapshot: &Snapshot) -> Result<()> {
        let Snapshot { access_key: key, version, .. } = *snapshot;
        let mut missing = Vec::new();
        for part in &snapshot.other_parts {
            let arrival = self.tx.arrival(from, *part)?;
            if arrival.is_none_or(|arrival| arrival.state != ArrivalState::Decrypted) {
                missing.push(*part);
            }
        }
        let listed = self.tx.trust(self.me())?.fingerprints();
        self.tx.update_own_state(|own| {
            // Discard a key from a removed device, which may have given it a version that no honest device will reach.
            own.next.take_if(|next| next.sender.is_some_and(|sender| !listed.contains(&sender)));
            let is_overtaken =
                own.next.is_some_and(|next| next.is_made_here() || next.version > version);
            let is_outdated = own.is_current && version < own.version;
            if is_overtaken || is_outdated {
                return;
            }
            let is_new_key = own.access_key != Some(key);
            if is_new_key {
                own.next = Some(NextAccessKey { key, sender: Some(from.fingerprint()), version });
            }
            if missing.is_empty() {
                own.partial_snapshot = None;
            } else if is_new_key || own.partial_snapshot.is_some() {
                own.partial_snapshot =
                    Some(PartialSnapshot { sender: from.fingerprint(), missing });
            }
        })
    }

    /// Groups the statements of `records` so that each group fits a sync message, and marks them as sent.
    fn split_into_parts(&self, records: &[TrustRecord]) -> Result<Vec<Vec<ContactUpdate>>> {
        let mut parts = Vec::new();
        let mut rest = records;
        while !rest.is_empty() {
            let part = self.take_updates(rest, PART_MAX_BYTES)?;
            rest = &rest[part.len().max(1)..];
            parts.push(part);
        }
        Ok(parts)
    }

    /// The statements of the first `records` that fit into `room` bytes. They are marked as sent.
    pub(super) fn take_updates(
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
