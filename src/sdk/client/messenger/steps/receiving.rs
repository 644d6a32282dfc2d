//! Decrypts the packets of trusted devices, and puts their messages into the inbox.
//!
//! A single transaction erases the one-time prekeys, saves the ratchet, and adds the message to the
//! inbox. So after a crash, either the message is in the inbox, or its envelope can be read again.
//! The same transaction stores an [`Arrival`], which serves to recognize duplicates, and says
//! whether we owe the sender a receipt or a resend request.
//!
//! The *gate* is the trust record of the sender's user. `admission` has already checked the sender
//! against it, and has applied the packet's header to it.

use std::time::Duration;

use oncekey_trust::{
    Evidence, Gate, Traffic,
    protocol::{PeerDevice, Reason, SessionId, encoding::decode},
};
use oncekey_types::Seq;

use super::{
    sessions::NewHandshake,
    step::{RECEIPT_WAITS, REPAIRS_MAX, Result, Step},
};
use crate::{
    keystore::queues::{Arrival, ArrivalState, Entry, Owed},
    messenger::items::Received,
    protocol::packet::{
        BODY_MAX_BYTES, Body, Ciphertext, Content, ID_MAX_BYTES, Packet, Payload, Transmission,
    },
};

/// An honest sender waits longer than this before it retransmits a message.
const REPEAT_AFTER_MIN: Duration = Duration::from_secs(30 * 60);
/// The most transmissions of one message that an honest sender makes.
const TRANSMISSIONS_MAX: usize = RECEIPT_WAITS.len() + REPAIRS_MAX as usize;

impl Step<'_> {
    /// Refuses an envelope whose sender is not trusted. This is reported in the inbox only if the
    /// envelope has a payload, because a lost control message means nothing to the user.
    pub(super) fn refuse(&self, traffic: Traffic, reason: Reason) -> Result<Received> {
        if traffic == Traffic::Payload {
            self.tx.add_capped_to_inbox(&Entry::Unreadable { from: None, reason })?;
        }
        Ok(Received::Refused(reason))
    }

    /// Reads a packet whose sender has passed `gate`.
    pub(super) fn read(
        &self,
        gate: &Gate,
        from: &PeerDevice,
        Packet { list, body, .. }: Packet,
        handshake: Option<NewHandshake>,
    ) -> Result<Received> {
        match body {
            Body::Message { transmission, ciphertext } => {
                self.read_message(gate, from, transmission, &ciphertext, handshake, list)
            }

            // The logout was stored in the trust record when the header was applied.
            Body::Logout { .. } => Ok(Received::Decrypted),

            // A notice announces a new device list or access key in its header, which is already
            // applied. Only contacts get a receipt for it, since a receipt reveals that we are
            // online.
            Body::Notice { .. } if !self.is_contact(gate) => Ok(Received::Decrypted),
            Body::Notice { transmission } => match self.tx.arrival(from, transmission.id)? {
                Some(earlier) if earlier.state == ArrivalState::Decrypted => {
                    self.repeat_receipt(gate, earlier, transmission)
                }
                _ => self.owe_receipt(from, transmission, None),
            },

            Body::Reply { receipts, unreadable, answer } => {
                if let Some(answer) = &answer {
                    self.apply_answer(from, answer, list)?;
                }
                self.apply_receipts(from, &receipts, list)?;
                self.apply_resend_requests(from, &unreadable)?;
                if !receipts.is_empty() {
                    self.resync_if_needed(from)?;
                }
                Ok(Received::Decrypted)
            }
        }
    }

    /// Decrypts a message from a trusted device, and puts it into the inbox unless it is a
    /// duplicate or has expired. If it cannot be decrypted, the sender is asked to resend it.
    fn read_message(
        &self,
        gate: &Gate,
        from: &PeerDevice,
        transmission: Transmission,
        ciphertext: &Ciphertext,
        handshake: Option<NewHandshake>,
        list: Seq,
    ) -> Result<Received> {
        let earlier = self.tx.arrival(from, transmission.id)?;
        if earlier.is_none() && self.may_be_forgotten(from, transmission)? {
            self.report_unreadable(gate, from, Reason::Expired)?;
            return Ok(Received::Refused(Reason::Expired));
        }

        let begins_session = handshake.is_some();
        let Some(plaintext) = self.decrypt(from, ciphertext, handshake)? else {
            return self.request_resend(gate, from, transmission, earlier);
        };
        let Some(payload) = self.parse_payload(from, &plaintext, transmission) else {
            self.report_unreadable(gate, from, Reason::Damaged)?;
            return Ok(Received::Refused(Reason::Damaged));
        };

        self.apply_acks(from, ciphertext.session, &payload.acks, list)?;
        self.resync_if_needed(from)?;

        // A retransmission of a message that we already have gets only another receipt.
        let session = Some(ciphertext.session);
        let report = match earlier {
            Some(earlier) if earlier.state == ArrivalState::Decrypted => {
                return self.repeat_receipt(gate, Arrival { session, ..earlier }, transmission);
            }
            Some(earlier) if earlier.state == ArrivalState::Reported => Some(earlier.report()),
            Some(_) | None => None,
        };

        // A message whose lifetime is over is neither shown nor confirmed.
        if payload.expires_at.is_some_and(|end| self.confirmed_time.has_reached(end)) {
            // The message key is now used up, so without this record a duplicate of the envelope
            // would seem undecryptable.
            self.tx.put_arrival(&Arrival {
                from: from.clone(),
                transmission,
                state: ArrivalState::Reported,
                owed: None,
                session,
                arrived: self.now,
            })?;

            // An expired message from a contact is normally dropped silently. But an attacker could
            // send expired messages on purpose, to begin sessions, use up prekeys or fill the key
            // store unnoticed. So report new sessions, and senders who are not contacts.
            if begins_session || !self.is_contact(gate) {
                self.report_unreadable(gate, from, Reason::Expired)?;
            }
            return Ok(Received::Refused(Reason::Expired));
        }

        // If an earlier transmission was reported as unreadable, the message replaces that report.
        if let Some(report) = report {
            self.tx.retract_report(&report)?;
        }
        self.deliver(gate, from, transmission, payload)?;
        self.owe_receipt(from, transmission, session)
    }

    /// The ids of old messages are deleted after a while. A message from before that cutoff could
    /// be a duplicate that we can no longer recognize, so it must be refused.
    pub(super) fn may_be_forgotten(
        &self,
        from: &PeerDevice,
        transmission: Transmission,
    ) -> Result<bool> {
        let forgotten_until = self.tx.conversation(&from.user)?.forgotten_until;
        Ok(forgotten_until.get(&from.device).is_some_and(|until| transmission.sent_at <= *until))
    }

    /// Decodes and checks a payload. Returns `None` if no honest device would have sent it.
    pub(super) fn parse_payload(
        &self,
        from: &PeerDevice,
        plaintext: &[u8],
        transmission: Transmission,
    ) -> Option<Payload> {
        let payload: Payload = decode(plaintext)?;

        // The id and the time appear both in the payload and in the packet around it. The ratchet
        // protects only the payload, so the thief of an identity key could have changed the outer
        // copies.
        if payload.id != transmission.id || payload.sent_at != transmission.sent_at {
            return None;
        }

        // Our own devices always include a sync message, and nobody else may.
        let is_own = from.user == *self.me();
        if payload.sync.is_some() != is_own {
            return None;
        }

        let is_valid = match &payload.content {
            Some(Content { id, body }) => {
                (1..=ID_MAX_BYTES).contains(&id.len()) && body.len() <= BODY_MAX_BYTES
            }
            None => is_own,
        };
        is_valid.then_some(payload)
    }

    /// Applies the sync message of a payload, and puts its content into the inbox.
    fn deliver(
        &self,
        gate: &Gate,
        from: &PeerDevice,
        transmission: Transmission,
        payload: Payload,
    ) -> Result<()> {
        if let Some(sync) = &payload.sync {
            self.apply_sync_message(from, payload.id, sync)?;
        }

        let Some(content) = payload.content else { return Ok(()) };
        self.mark_known(gate)?;
        self.tx.add_to_inbox(&Entry::Message {
            from: from.user.clone(),
            device: from.device,
            identity: from.fingerprint(),
            to: payload.sync.map_or_else(|| vec![self.me().clone()], |sync| sync.recipients),
            transmission,
            content,
            was_list_expired: false,
        })
    }

    fn owe_receipt(
        &self,
        from: &PeerDevice,
        transmission: Transmission,
        session: Option<SessionId>,
    ) -> Result<Received> {
        self.tx.put_arrival(&Arrival {
            from: from.clone(),
            transmission,
            state: ArrivalState::Decrypted,
            owed: Some(Owed::Receipt),
            session,
            arrived: self.now,
        })?;
        Ok(Received::Decrypted)
    }

    /// Repeats the receipt for a retransmitted message.
    ///
    /// The application does not see duplicates, so a sender could use them to find out unnoticed
    /// when this device is online. A sender who is not a contact therefore gets receipts only as
    /// often as an honest sender would retransmit.
    fn repeat_receipt(
        &self,
        gate: &Gate,
        earlier: Arrival,
        transmission: Transmission,
    ) -> Result<Received> {
        let is_later = transmission.number > earlier.transmission.number;
        let is_plausible = transmission.number as usize <= TRANSMISSIONS_MAX
            && self.now.since(earlier.arrived) >= REPEAT_AFTER_MIN;
        if is_later && (self.is_contact(gate) || is_plausible) {
            self.tx.put_arrival(&Arrival {
                transmission,
                owed: Some(Owed::Receipt),
                arrived: self.now,
                ..earlier
            })?;
        }
        Ok(Received::Duplicate)
    }

    /// Requests a resend of a message that could not be decrypted, unless it was decrypted or
    /// requested before.
    fn request_resend(
        &self,
        gate: &Gate,
        from: &PeerDevice,
        transmission: Transmission,
        earlier: Option<Arrival>,
    ) -> Result<Received> {
        let owed = Some(Owed::ResendRequest);
        let mut arrival = match earlier {
            Some(earlier) if earlier.state == ArrivalState::Decrypted => {
                return self.repeat_receipt(gate, earlier, transmission);
            }
            Some(earlier) if transmission.number <= earlier.transmission.number => {
                return Ok(Received::Duplicate);
            }
            Some(earlier) => Arrival { transmission, owed, ..earlier },
            None => {
                let state = ArrivalState::ResendRequested;
                Arrival {
                    from: from.clone(),
                    transmission,
                    state,
                    owed,
                    session: None,
                    arrived: self.now,
                }
            }
        };

        // A resend request reveals that this device is online, which a sender who is not a contact
        // must not find out unnoticed. So send the request only if the inbox has room to report the
        // unreadable message.
        if !self.is_contact(gate) {
            let is_reported = self.report(gate, &arrival.report())?;
            if !is_reported {
                return Ok(Received::Refused(Reason::Undecryptable));
            }
            arrival.state = ArrivalState::Reported;
        }

        self.tx.put_arrival(&arrival)?;
        Ok(Received::ResendRequested)
    }

    pub(super) fn report_unreadable(
        &self,
        gate: &Gate,
        from: &PeerDevice,
        reason: Reason,
    ) -> Result<()> {
        let from = Some((from.user.clone(), from.device));
        self.report(gate, &Entry::Unreadable { from, reason }).map(drop)
    }

    /// Adds a report about the gate's user to the inbox. Returns false if the inbox has no room for
    /// it.
    fn report(&self, gate: &Gate, report: &Entry) -> Result<bool> {
        let is_reported = self.tx.add_capped_to_inbox(report)?;
        if is_reported {
            self.mark_known(gate)?;
        }
        Ok(is_reported)
    }

    /// Records that the application now knows of the sender, because an item in the inbox names
    /// that user. From then on, a change of the sender's keys raises a trust event.
    pub(super) fn mark_known(&self, gate: &Gate) -> Result<()> {
        if !gate.is_known() {
            self.apply(gate.user(), Evidence::MessageShown)?;
        }
        Ok(())
    }
}
