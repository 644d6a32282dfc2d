//! Writes and applies receipts and resend requests.
//!
//! Both travel in a *reply*, a packet that can be read without a session. In addition, every
//! ratchet message carries [`Acks`], which repeat the receipts that the peer may have missed. A
//! receipt is repeated until it is *settled*: the peer's acks show that it no longer waits for it.

use std::{collections::BTreeSet, time::Duration};

use oncekey_trust::{
    Gate,
    protocol::{
        Expiry, PeerDevice, Reason, SessionId,
        encoding::{decode, encode},
    },
};
use oncekey_types::Seq;

use super::{
    sessions::is_unanswered,
    step::{PAYLOAD_MAX_BYTES, Result, Step},
};
use crate::{
    keystore::queues::{Arrival, Owed, RatchetSession},
    protocol::packet::{Acks, Body, Ciphertext, MessageId},
};

/// The maximum number of messages that one reply confirms, and of receipts that one ratchet message
/// repeats.
pub(super) const RECEIPTS_MAX: usize = 512;

impl Step<'_> {
    /// The acks for the next message in `session`, whose payload already has `payload_bytes`.
    pub(super) fn acks_for(&self, session: &RatchetSession, payload_bytes: usize) -> Result<Acks> {
        let peer = &session.peer;
        let room = PAYLOAD_MAX_BYTES.saturating_sub(payload_bytes) / size_of::<MessageId>();
        let just_after_now = self.now.plus(Duration::from_millis(1));
        let other = self.tx.current_session(peer)?.filter(|current| current.id != session.id);

        Ok(Acks {
            receipts: self.tx.unsettled(peer, room.min(RECEIPTS_MAX))?,
            settled_before: self.tx.oldest_unconfirmed(peer)?.unwrap_or(just_after_now),
            crossed_session: other.filter(is_unanswered).map(|other| other.id),
        })
    }

    /// Applies the acks that have come in the session `id`, in a packet that names this `list`.
    pub(super) fn apply_acks(
        &self,
        peer: &PeerDevice,
        id: SessionId,
        acks: &Acks,
        list: Seq,
    ) -> Result<()> {
        self.end_silence(peer)?;
        self.apply_receipts(peer, &acks.receipts, list)?;
        self.tx.settle_receipts(peer, acks.settled_before)?;

        // The peer has begun a session at the same time as we did. Remember its id, so that its
        // handshake is not reported as the replacement of a lost session.
        if acks.crossed_session.is_some()
            && let Some(session) = self.tx.session(id, peer)?
        {
            self.tx.save_session(&RatchetSession { crossed: acks.crossed_session, ..session })?;
        }
        Ok(())
    }

    /// Builds the replies with the receipts and resend requests that `peer` is owed for `arrivals`.
    ///
    /// The peer also gets a ratchet message in each session that it has used. That acknowledges the
    /// handshake, and advances the ratchet even if only the peer ever writes. Two ratchet messages
    /// would need a larger envelope, which would stand out. So each further session gets a reply of
    /// its own, without receipts.
    pub(super) fn replies_to(&self, peer: &PeerDevice, arrivals: &[Arrival]) -> Result<Vec<Body>> {
        let mut receipts = Vec::new();
        let mut unreadable = Vec::new();
        for Arrival { owed, transmission, .. } in arrivals {
            match owed {
                Some(Owed::Receipt) => receipts.push(transmission.id),
                Some(Owed::ResendRequest) => {
                    unreadable.push((transmission.id, transmission.number))
                }
                None => {}
            }
        }

        let mut answers = Vec::new();
        for id in BTreeSet::from_iter(arrivals.iter().filter_map(|arrival| arrival.session)) {
            let Some(session) = self.tx.session(id, peer)? else { continue };
            let mut acks = self.acks_for(&session, 0)?;
            acks.receipts.retain(|id| !receipts.contains(id));
            answers.push(self.encrypt(session, &encode(&acks))?);
        }

        // The resend requests go last, because their effect depends on which sessions are answered.
        let last = Body::Reply { receipts, unreadable, answer: answers.pop() };
        let bare =
            |answer| Body::Reply { receipts: vec![], unreadable: vec![], answer: Some(answer) };
        Ok(answers.into_iter().map(bare).chain([last]).collect())
    }

    /// Decrypts the ratchet message of a reply, and applies its acks.
    pub(super) fn apply_answer(
        &self,
        peer: &PeerDevice,
        answer: &Ciphertext,
        list: Seq,
    ) -> Result<()> {
        let plaintext = self.decrypt(peer, answer, None)?;
        match plaintext.and_then(|plaintext| decode(&plaintext)) {
            Some(acks) => self.apply_acks(peer, answer.session, &acks, list),
            None => Ok(()),
        }
    }

    /// Confirms the messages in the order in which they were written, which is the order that the
    /// application expects.
    pub(super) fn apply_receipts(
        &self,
        peer: &PeerDevice,
        receipts: &[MessageId],
        list: Seq,
    ) -> Result<()> {
        let receipts = receipts.iter().copied().take(RECEIPTS_MAX);
        for delivery in self.tx.deliveries_to(peer, receipts)? {
            self.note_reply(peer, &delivery)?;
            self.confirm(&delivery, list)?;
        }
        Ok(())
    }

    /// Applies the receipts of a former device. Those of a removed one may be a thief's, so they
    /// only keep a message from later devices, and confirm it if it is on its way to one.
    pub(super) fn apply_former_receipts(
        &self,
        gate: &Gate,
        peer: &PeerDevice,
        receipts: &[MessageId],
        list: Seq,
    ) -> Result<()> {
        let is_removed = !gate.devices().contains(peer);
        let receipts = receipts.iter().copied().take(RECEIPTS_MAX);
        for delivery in self.tx.deliveries_to(peer, receipts)? {
            if delivery.predates_account_key {
                self.confirm(&delivery, Seq(0))?;
            } else if !is_removed || self.tx.has_devices_after(&delivery, list)? {
                self.confirm(&delivery, list)?;
            } else {
                self.tx.limit_to_list(&delivery, list)?;
            }
        }
        Ok(())
    }

    /// Schedules the retransmission of the messages that `peer` could not decrypt, and stops
    /// sending in the sessions that they had used.
    pub(super) fn apply_resend_requests(
        &self,
        peer: &PeerDevice,
        requests: &[(MessageId, u32)],
    ) -> Result<()> {
        for (id, number) in requests.iter().take(RECEIPTS_MAX) {
            let Some(delivery) = self.tx.delivery(*id, peer)? else { continue };
            // A replayed request must do nothing. So a request counts only if it is about the
            // latest transmission, and only once: handling it clears `delivery.session`.
            if delivery.transmissions != *number {
                continue;
            }
            let Some(session) = delivery.session else { continue };

            // A message may be resent in another session only for a limited time, the repair
            // window. Check it now and not at the retransmission, so that the window cannot close
            // while the message waits for a new session.
            let window = self.repair_window(&delivery);
            if window == Expiry::Unconfirmed {
                // Only the device's clock, which may be wrong, says that the window has closed.
                // Ignore the request for now. The peer repeats it after the next retransmission.
                continue;
            }

            self.note_reply(peer, &delivery)?;
            self.retire_lost_session(peer, session, &delivery)?;
            self.tx.schedule_retransmission(&delivery, self.now)?;
            if window == Expiry::Passed && !delivery.has_failed {
                self.postpone_or_give_up(&delivery, Reason::Undecryptable)?;
            }
        }
        Ok(())
    }
}
