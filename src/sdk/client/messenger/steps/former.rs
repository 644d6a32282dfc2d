//! Reads the messages of *former* devices, which have departed from their users' lists.
//!
//! Bob may write "good night" and then unlink his laptop, so such a message must stay readable. But
//! the laptop may also have been stolen, and no recipient can tell when a message was written. So
//! it reaches the application as a [`FormerDeviceMessage`](crate::FormerDeviceMessage). Its sync
//! message is ignored, and it gets no receipt.

use oncekey_trust::{
    Gate, Traffic,
    protocol::{PeerDevice, Reason},
};

use super::{
    sessions::NewHandshake,
    step::{DAY, Result, Step, WAIT_MAX},
};
use crate::{
    keystore::queues::{Arrival, ArrivalState, Entry, Held},
    messenger::items::Received,
    protocol::packet::{Body, Packet, Payload, Transmission},
};

impl Step<'_> {
    /// Whether the sender of a `held` envelope, whom the gate refuses for `reason`, is a former
    /// device whose messages are still read. It must have left at most 30 days ago.
    pub(super) fn is_former(
        &self,
        gate: &Gate,
        from: &PeerDevice,
        held: &Held,
        reason: Reason,
    ) -> bool {
        let departure = gate.departure_of(from.device, from.fingerprint());
        match (reason, departure) {
            (Reason::NotListed | Reason::AccountGone, Some(left)) => {
                !self.confirmed_time.has_reached(left.plus(WAIT_MAX))
            }
            // An erased account has no list that could name its devices.
            (Reason::AccountGone, None) => gate.devices().contains(from),
            // If a restore of the cluster may have lost the account, it gets a day to come back.
            (Reason::NoKeys, _) if self.confirmed_time.has_reached(held.arrived.plus(DAY)) => {
                self.is_former(gate, from, held, Reason::AccountGone)
            }
            _ => false,
        }
    }

    /// Decrypts and shows a message of a former device. That device resends nothing, so a message
    /// that cannot be decrypted is lost.
    pub(super) fn read_from_former(
        &self,
        gate: &Gate,
        from: &PeerDevice,
        Packet { list, body, .. }: Packet,
        handshake: Option<NewHandshake>,
    ) -> Result<Received> {
        if let Body::Reply { receipts, .. } = &body {
            self.apply_former_receipts(gate, from, receipts, list)?;
        }
        let Body::Message { transmission, ciphertext } = body else {
            return self.refuse(Traffic::Control, Reason::NotListed);
        };

        let earlier = self.tx.arrival(from, transmission.id)?;
        if earlier.is_none() && self.may_be_forgotten(from, transmission)? {
            return self.refuse(Traffic::Payload, Reason::Expired);
        }

        let plaintext = self.decrypt_from_former(from, &ciphertext, handshake)?;
        match plaintext.and_then(|plaintext| self.parse_payload(from, &plaintext, transmission)) {
            Some(payload) => {
                self.apply_former_receipts(gate, from, &payload.acks.receipts, list)?;
                self.show_from_former(gate, from, transmission, payload, earlier)
            }
            None if earlier.is_some() => Ok(Received::Duplicate),
            None => {
                self.report_unreadable(gate, from, Reason::NotListed)?;
                Ok(Received::Refused(Reason::NotListed))
            }
        }
    }

    fn show_from_former(
        &self,
        gate: &Gate,
        from: &PeerDevice,
        transmission: Transmission,
        payload: Payload,
        earlier: Option<Arrival>,
    ) -> Result<Received> {
        if earlier.as_ref().is_some_and(|earlier| earlier.state == ArrivalState::Decrypted) {
            return Ok(Received::Duplicate);
        }

        // What is not shown stays readable, in case the device is paired again and retransmits it.
        let is_expired = payload.expires_at.is_some_and(|end| self.confirmed_time.has_reached(end));
        let content = payload.content.filter(|_| !is_expired);
        self.tx.put_arrival(&Arrival {
            from: from.clone(),
            transmission,
            state: if content.is_some() { ArrivalState::Decrypted } else { ArrivalState::Reported },
            owed: None,
            session: None,
            arrived: self.now,
        })?;
        let Some(content) = content else {
            return Ok(Received::Refused(if is_expired {
                Reason::Expired
            } else {
                Reason::NotListed
            }));
        };

        if let Some(earlier) = earlier {
            self.tx.retract_report(&earlier.report())?;
        }
        self.mark_known(gate)?;
        self.tx.add_to_inbox(&Entry::FormerDeviceMessage {
            from: from.user.clone(),
            device: from.device,
            to: payload.sync.map_or_else(|| vec![self.me().clone()], |sync| sync.recipients),
            transmission,
            content,
        })?;
        Ok(Received::Decrypted)
    }
}
