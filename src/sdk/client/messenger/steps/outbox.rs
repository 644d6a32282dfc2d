//! Turns the first entries of the outbox into envelopes.
//!
//! An entry is either a *delivery* of a stored message to one device, or an envelope that is
//! already sealed, such as a batch of receipts. A delivery is encrypted only when the application
//! asks for its page of the outbox. So a message to many devices is stored only once, and can be
//! cancelled until then.

use oncekey_trust::{
    Traffic,
    protocol::{PeerDevice, PinnedDeviceList, Reason, encoding::encode},
};
use oncekey_types::{Seq, UserId};
use oncekey_x3dh::envelope;

use super::{
    receipts::RECEIPTS_MAX,
    sessions::SessionChoice,
    step::{PAGE_MAX, PAGE_MAX_BYTES, Result, Step},
};
use crate::{
    flows::os_random,
    keystore::{
        KeyStoreError,
        queues::{Delivery, OwnAccessKey, Queued},
    },
    messenger::items::Envelope,
    protocol::packet::{Body, Packet, Transmission, VERSION},
};

impl Step<'_> {
    /// Returns the first page of the outbox, and dequeues the entries that must not be sent now.
    ///
    /// `refreshed` has the users whose device lists the caller has just checked. The page ends
    /// before the first entry for any other user. Returns `None` if the page is empty although the
    /// outbox was not; the caller then refreshes the device lists and calls again.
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

    /// Queues the pending replies to the devices of `user`. Replies are built only when the outbox
    /// is read, so that one envelope answers everything that a device has sent.
    pub(in crate::messenger) fn reply(&self, user: &UserId) -> Result<()> {
        let owed = self.tx.owed_replies(user)?;
        for from_device in owed.chunk_by(|one, two| one.from == two.from) {
            let peer = &from_device[0].from;
            for arrivals in from_device.chunks(RECEIPTS_MAX) {
                for reply in self.replies_to(peer, arrivals)? {
                    self.tx.queue_reply(peer, &self.seal(peer, reply)?)?;
                }
            }
        }
        self.tx.clear_owed_replies(user)
    }

    /// Queues a logout for this user's other devices and for everybody who may write to this
    /// device. Returns the last envelopes that the device will send.
    pub(in crate::messenger) fn announce_logout(&self) -> Result<Vec<Envelope>> {
        for record in self.users_to_notify()? {
            for peer in self.other_devices(&record) {
                // A logout is sent even if the recipient's list is stale. That list may still have
                // a stolen device, which must not get the access key.
                let access_key = None;
                let logout = Body::Logout { unused: Vec::new() };
                self.tx.queue_reply(&peer, &self.seal_with(&peer, logout, access_key, 0)?)?;
            }
        }
        self.last_envelopes()
    }

    /// The last envelopes of a device that is about to erase its keys. They are kept only in
    /// memory, so the application's messages are omitted once the envelopes have reached the size
    /// of one page.
    fn last_envelopes(&self) -> Result<Vec<Envelope>> {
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

            // The recipient's device list is stale, so no message may be sent. But the list of
            // every idle contact is stale, and those contacts must learn of the logout, too. So
            // still send the envelopes that carry no message, which are the logout and replies.
            let verdict = gate.check_device(&queued.to, Traffic::Control);
            if let Queued { number, to, delivery: None, envelope: Some(bytes), .. } = queued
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

    /// Checks that the recipient of an outbox entry is still trusted, and returns the entry's
    /// envelope, encrypting it on first use. Returns `None` if the entry must not be sent now. Its
    /// delivery, if it has one, has then been postponed or given up.
    fn envelope_of(
        &self,
        Queued { number, to, delivery, mut envelope, is_removal_notice }: Queued,
    ) -> Result<Option<Envelope>> {
        let gate = self.gate(&to.user)?;
        if let Some(delivery) = &delivery {
            if let Some(reason) = self.why_unsendable(&gate, delivery)? {
                self.postpone_or_give_up(delivery, reason)?;
                return Ok(None);
            }
            if envelope.is_none() {
                envelope = self.transmit(delivery, &to)?;
            }
        } else if !is_removal_notice && gate.check_device(&to, Traffic::Control).is_err() {
            return Ok(None);
        }

        let message_id = delivery.and_then(|delivery| delivery.app_id);
        Ok(envelope.map(|bytes| Envelope { to: to.address(), bytes, message_id, number }))
    }

    /// Encrypts and stores the next transmission of a delivery. If that is impossible, postpones or
    /// gives up the delivery, and returns `None`.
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
                    self.postpone_or_give_up(delivery, Reason::Damaged)?;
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
            // The session has ended while the delivery was in the outbox. Make the delivery due, so
            // that it is dispatched again.
            SessionChoice::New | SessionChoice::Forbidden(_) => {
                self.tx.postpone(delivery, Reason::NoKeys, self.now)?;
                return Ok(None);
            }
        };

        let access_key = self.access_key_for(&peer.user)?;
        let envelope =
            self.seal_with(peer, body, access_key, self.room_for_copy(delivery, peer)?)?;
        self.tx.add_transmission(delivery, session_id, &envelope, self.now)?;
        Ok(Some(envelope))
    }

    /// By how many bytes the copy of a message for our devices can exceed its packet for `peer`.
    /// If only the copies needed a larger envelope, the mailbox would see who has written.
    fn room_for_copy(&self, delivery: &Delivery, peer: &PeerDevice) -> Result<usize> {
        if delivery.app_id.is_none() || peer.user == *self.me() || self.is_only_device()? {
            return Ok(0);
        }

        let proof = self.tx.own_state()?.pairing_proofs.into_values().next();
        let sync_bytes = self.with_payload(delivery, |payload| encode(&payload.sync).len())?;

        // Each packet repeats the receipts that its own recipient may lack.
        let receipts = |peer| self.tx.unsettled(peer, RECEIPTS_MAX).map(|ids| encode(&ids).len());
        let own_devices = self.other_devices(&self.tx.trust(self.me())?);
        let mut most = 0;
        for own in &own_devices {
            most = most.max(receipts(own)?);
        }
        let extra = encode(&proof).len() + sync_bytes.unwrap_or(0) + most;
        Ok(extra.saturating_sub(receipts(peer)?))
    }

    /// Puts `body` into an envelope, under a header that describes this device's user.
    fn seal(&self, to: &PeerDevice, body: Body) -> Result<Vec<u8>> {
        self.seal_with(to, body, self.access_key_for(&to.user)?, 0)
    }

    /// Like [`seal`](Self::seal), but with the given access key, and in an envelope that would have
    /// `room` for so many more bytes.
    pub(super) fn seal_with(
        &self,
        to: &PeerDevice,
        body: Body,
        access_key: Option<OwnAccessKey>,
        room: usize,
    ) -> Result<Vec<u8>> {
        let list = self.tx.trust(self.me())?.list().map_or(Seq(0), PinnedDeviceList::seq);
        let mut pairing_proof = None;
        if to.user == *self.me() {
            // Every packet to a device that we have paired repeats the proof of the account key.
            pairing_proof = self.tx.own_state()?.pairing_proofs.get(&to.device).cloned();
        }

        let mut packet = encode(&Packet {
            version: VERSION,
            list,
            access_key: access_key.map(|own| own.key),
            pairing_proof,
            body,
            access_key_version: access_key.map_or(0, |own| own.version),
        });
        let padded = envelope::shortest_body_like(self.device.address(), packet.len() + room);
        let length = packet.len().max(padded);
        packet.resize(length, 0);

        // Sealing should not fail: the recipient's key was validated with its device list, and the
        // size of the message was checked before it was stored.
        envelope::seal(self.device.local(), &to.address(), &to.identity, &packet, &mut os_random())
            .map_err(|_| KeyStoreError::Damaged { record: "message" })
    }
}
