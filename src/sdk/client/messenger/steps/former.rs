//! Reads the messages of *former* devices, which their users no longer have.
//!
//! Bob may write "good night" and then unlink his laptop, so such a message must stay readable. But
//! the laptop may also have been stolen, and no recipient can tell when a message was written. So
//! it reaches the application as a [`FormerDeviceMessage`](crate::FormerDeviceMessage), and has no
//! other effect.
//!
//! The receipts of such a device count in one case: they keep a message from a new account key.

use oncekey_trust::{
    Gate, Traffic,
    protocol::{PeerDevice, Reason},
};

use super::{
    sessions::NewHandshake,
    step::{DAY, Result, Step, WAIT_MAX},
};
use crate::{keystore::queues::Held, messenger::items::Received, protocol::packet::Body};

impl Step<'_> {
    /// Whether the sender of a `held` envelope, whom the gate refuses for `reason`, is a former
    /// device whose messages are still read.
    pub(super) fn is_former(
        &self,
        gate: &Gate,
        from: &PeerDevice,
        held: &Held,
        reason: Reason,
    ) -> bool {
        match reason {
            Reason::NotListed => self.has_left_recently(gate, from),
            // The sender is listed but not registered. It has probably logged out, and the notice
            // that makes this an ordinary message is on its way. After a day, that notice is lost.
            // A device of our own user may still come back, and its sync messages must then count.
            Reason::NoKeys if from.user != *self.me() && held.traffic == Traffic::Payload => {
                let is_listed = gate.check_listed(from.device, from.fingerprint()).is_ok();
                let has_waited = self.confirmed_time.has_reached(held.arrived.plus(DAY));
                is_listed && gate.check_account().is_ok() && has_waited
            }
            _ => false,
        }
    }

    /// Whether `from` has left the list or logged out, at most the lifetime of a message ago.
    pub(super) fn has_left_recently(&self, gate: &Gate, from: &PeerDevice) -> bool {
        let departure = gate.departure_of(from.device, from.fingerprint());
        departure.is_some_and(|noticed| !self.confirmed_time.has_reached(noticed.plus(WAIT_MAX)))
    }

    /// Decrypts and shows a message of a former device. That device resends nothing, so a message
    /// that cannot be decrypted is lost.
    pub(super) fn read_from_former(
        &self,
        gate: &Gate,
        from: &PeerDevice,
        body: Body,
        handshake: Option<NewHandshake>,
    ) -> Result<Received> {
        if let Body::Reply { receipts, .. } = &body {
            self.apply_former_receipts(from, receipts)?;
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
            Some(payload) => self.show_from_former(gate, from, transmission, payload),
            None if earlier.is_some() => Ok(Received::Duplicate),
            None => {
                self.report_unreadable(gate, from, Reason::NotListed)?;
                Ok(Received::Refused(Reason::NotListed))
            }
        }
    }
}
