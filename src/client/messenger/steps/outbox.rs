//! Turns the first entries of the outbox into envelopes.
//!
//! Only the page that the application asks for is encrypted. So memory and disk do not grow with the number of devices, and a
//! message can be cancelled until then.

use std::collections::BTreeMap;

use oncekey_types::{AccessKey, DeviceId, Seq, UserId};
use oncekey_x3dh::envelope;

use super::{
    sessions::SessionChoice,
    step::{PAGE_MAX, PAGE_MAX_BYTES, Result, Step},
};
use crate::{
    flows::os_random,
    keystore::{
        KeyStoreError,
        queues::{Delivery, Queued},
    },
    messenger::items::Envelope,
    protocol::{
        PairingProof, PeerDevice, PinnedDeviceList, Reason,
        packet::{Body, Packet, Payload, Transmission, VERSION, encode},
    },
    trust::Traffic,
};

/// The header fields that describe this device's user in the packets to one recipient.
pub(super) struct OwnHeader {
    list: Seq,
    access_key: Option<AccessKey>,
    pairing_proofs: BTreeMap<DeviceId, PairingProof>,
}

impl OwnHeader {
    pub(super) fn without_access_key(self) -> Self {
        Self { access_key: None, ..self }
    }
}

impl Step<'_> {
    /// Returns the first page of the outbox. The page ends before the first entry for a user who is not in `refreshed`.
    /// Entries that must not be sent now are dequeued. Returns `None` if the page is empty although the outbox was not;
    /// the caller then refreshes the device lists and calls again.
    pub(in crate::messenger) fn outbox_page(
        &self,
        refreshed: &[UserId],
    ) -> Result<Option<Vec<Envelope>>> {
        let mut page = Vec::new();
        let mut bytes = 0;
        let mut last = None;
        while page.len() < PAGE_MAX
            && bytes < PAGE_MAX_BYTES
            && let Some(queued) = self.tx.next_queued(last)?
        {
            last = Some(queued.number);
            if !refreshed.contains(&queued.to.user) {
                break;
            }
            let Some(envelope) = self.envelope_or_dequeue(queued)? else {
                continue;
            };
            bytes += envelope.bytes.len();
            page.push(envelope);
        }
        let is_outbox_empty = last.is_none();
        if page.is_empty() && !is_outbox_empty {
            return Ok(None);
        }
        Ok(Some(page))
    }

    /// The last envelopes of a device that is about to erase its keys. They are kept only in memory, so the
    /// application's messages are omitted once the envelopes have reached the size of one page.
    pub(super) fn last_envelopes(&self) -> Result<Vec<Envelope>> {
        let mut envelopes = Vec::new();
        let mut bytes = 0;
        let mut last = None;
        while let Some(queued) = self.tx.next_queued(last)? {
            last = Some(queued.number);
            let is_message =
                queued.delivery.as_ref().is_some_and(|delivery| delivery.app_id.is_some());
            if is_message && bytes >= PAGE_MAX_BYTES {
                continue;
            }
            let gate = self.gate(&queued.to.user)?;
            if !gate.is_stale() {
                if let Some(envelope) = self.envelope_or_dequeue(queued)? {
                    bytes += envelope.bytes.len();
                    envelopes.push(envelope);
                }
                continue;
            }
            // No message may be sent on the basis of a stale list. But idle contacts must learn of the logout, which is
            // no secret.
            let verdict = gate.check_device(&queued.to, Traffic::Control);
            if let Queued { number, to, delivery: None, envelope: Some(bytes) } = queued
                && matches!(verdict, Ok(()) | Err(Reason::Unavailable))
            {
                envelopes.push(Envelope { to: to.address(), bytes, message_id: None, number });
            }
        }
        Ok(envelopes)
    }

    fn envelope_or_dequeue(&self, queued: Queued) -> Result<Option<Envelope>> {
        let number = queued.number;
        let envelope = self.envelope_of(queued)?;
        if envelope.is_none() {
            self.tx.dequeue(number)?;
        }
        Ok(envelope)
    }

    /// None if the entry must not go now. In that case, its delivery was rescheduled or given up.
    fn envelope_of(
        &self,
        Queued { number, to, delivery, mut envelope }: Queued,
    ) -> Result<Option<Envelope>> {
        let gate = self.gate(&to.user)?;
        if let Some(delivery) = &delivery {
            if let Some(reason) = self.obstacle(&gate, delivery)? {
                self.defer(delivery, reason)?;
                return Ok(None);
            }
            if envelope.is_none() {
                envelope = self.transmit(delivery, &to)?;
            }
        } else if gate.check_device(&to, Traffic::Control).is_err() {
            return Ok(None);
        }
        let message_id = delivery.and_then(|delivery| delivery.app_id);
        Ok(envelope.map(|bytes| Envelope { to: to.address(), bytes, message_id, number }))
    }

    /// Encrypts and stores the next transmission of a delivery, or defers it.
    fn transmit(&self, delivery: &Delivery, peer: &PeerDevice) -> Result<Option<Vec<u8>>> {
        let transmission = Transmission {
            id: delivery.id,
            number: delivery.transmissions + 1,
            sent_at: delivery.sent_at,
        };
        let mut session_id = None;
        let body = match self.choose_session(delivery, peer)? {
            SessionChoice::NotNeeded => Body::Notice { transmission },
            SessionChoice::Existing(session) => {
                let Some(mut payload) = self.payload_for(delivery)? else {
                    self.defer(delivery, Reason::Damaged)?;
                    return Ok(None);
                };
                payload.expires_at = delivery.expires;
                payload.acks = self.acks_for(&session, encode(&payload).len())?;
                session_id = Some(session.id);
                Body::Message {
                    transmission,
                    ciphertext: self.encrypt(*session, &encode(&payload))?,
                }
            }
            // Its session has ended while it was in the outbox, so it is dispatched again.
            SessionChoice::New | SessionChoice::Forbidden(_) => {
                self.tx.postpone(delivery, Reason::NoKeys, self.now)?;
                return Ok(None);
            }
        };
        let envelope = self.seal(peer, &self.header_for(&peer.user)?, body)?;
        self.tx.add_transmission(delivery, session_id, &envelope, self.now)?;
        Ok(Some(envelope))
    }

    /// The payload for the delivery's user, or none if the stored message is damaged.
    ///
    /// An attacker with write access to the file can change the user of a delivery, because that row is not authenticated.
    /// So this checks the user against the recipients in the sealed payload.
    pub(super) fn payload_for(&self, delivery: &Delivery) -> Result<Option<Payload>> {
        let mut last = self.last_payload.borrow_mut();
        let payload = match last.take().filter(|payload| payload.id == delivery.id) {
            Some(payload) => last.insert(payload),
            None => match self.tx.payload(delivery) {
                // An error would stop all other messages, too.
                Err(KeyStoreError::Damaged { .. }) => return Ok(None),
                payload => last.insert(payload?),
            },
        };
        let user = delivery.target.user();
        if user == self.me() {
            return Ok(Some(payload.clone()));
        }
        let is_recipient = payload.sync.as_ref().is_some_and(|sync| sync.recipients.contains(user));
        if !is_recipient {
            return Ok(None);
        }
        Ok(Some(payload.without_sync()))
    }

    pub(super) fn header_for(&self, user: &UserId) -> Result<OwnHeader> {
        let list = self.tx.trust(self.me())?.list().map_or(Seq(0), PinnedDeviceList::seq);
        let mut header = OwnHeader { list, access_key: None, pairing_proofs: BTreeMap::new() };
        if user == self.me() {
            header.pairing_proofs = self.tx.own_state()?.pairing_proofs;
        } else if self.tx.trust(user)?.has_access() {
            header.access_key = self.access_key_to_share()?;
        }
        Ok(header)
    }

    pub(super) fn seal(&self, to: &PeerDevice, header: &OwnHeader, body: Body) -> Result<Vec<u8>> {
        let OwnHeader { list, access_key, .. } = *header;
        let pairing_proof = header.pairing_proofs.get(&to.device).cloned();
        let packet = encode(&Packet { version: VERSION, list, access_key, pairing_proof, body });
        // Sealing should not fail: the recipient's key was validated with its device list, and the size of the message
        // was checked before it was stored.
        envelope::seal(self.device.local(), &to.address(), &to.identity, &packet, &mut os_random())
            .map_err(|_| KeyStoreError::Damaged { record: "message" })
    }
}
