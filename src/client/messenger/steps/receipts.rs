//! Receipts and resend requests, in both directions.

use std::{collections::BTreeSet, time::Duration};

use oncekey_types::UserId;

use super::step::{PAYLOAD_MAX_BYTES, Result, Step};
use crate::{
    keystore::{
        Role,
        queues::{Arrival, Owed, RatchetSession, SESSIONS_PER_DEVICE_MAX},
    },
    protocol::{
        PeerDevice, SessionId,
        packet::{Acks, Body, Ciphertext, MessageId, decode, encode},
    },
};

/// The maximum number of messages that one reply confirms, and of receipts that one ratchet message repeats. A reply
/// with that many receipts for each session still fits into an envelope.
const RECEIPTS_MAX: usize = 512;

impl Step<'_> {
    /// The acks for the next message in `session`, whose payload already has `payload_bytes`.
    pub(super) fn acks_for(&self, session: &RatchetSession, payload_bytes: usize) -> Result<Acks> {
        let peer = &session.peer;
        let room = PAYLOAD_MAX_BYTES.saturating_sub(payload_bytes) / size_of::<MessageId>();
        let after_all = self.now.plus(Duration::from_millis(1));
        let other = self.tx.current_session(peer)?.filter(|current| current.id != session.id);
        Ok(Acks {
            receipts: self.tx.unsettled(peer, room.min(RECEIPTS_MAX))?,
            settled_before: self.tx.oldest_unconfirmed(peer)?.unwrap_or(after_all),
            crossed_session: other.filter(|other| other.handshake.is_some()).map(|other| other.id),
        })
    }

    /// Applies the acks that have come in the session `id`.
    pub(super) fn apply_acks(&self, peer: &PeerDevice, id: SessionId, acks: &Acks) -> Result<()> {
        self.end_silence(peer)?;
        self.apply_receipts(peer, &acks.receipts)?;
        self.tx.settle(peer, acks.settled_before)?;
        if acks.crossed_session.is_some()
            && let Some(session) = self.tx.session(id, peer)?
        {
            self.tx.save_session(&RatchetSession { crossed: acks.crossed_session, ..session })?;
        }
        Ok(())
    }

    /// Queues the pending replies to the devices of `user`. Replies are built only when the outbox is read, so that one
    /// envelope answers everything that a device has sent.
    pub(in crate::messenger) fn reply(&self, user: &UserId) -> Result<()> {
        let owed = self.tx.owed_replies(user)?;
        for from_device in owed.chunk_by(|one, two| one.from == two.from) {
            let peer = &from_device[0].from;
            for arrivals in from_device.chunks(RECEIPTS_MAX) {
                let reply = self.reply_to(peer, arrivals)?;
                self.tx.queue_reply(peer, &self.seal(peer, &self.header_for(user)?, reply)?)?;
            }
        }
        self.tx.clear_owed_replies(user)
    }

    fn reply_to(&self, peer: &PeerDevice, arrivals: &[Arrival]) -> Result<Body> {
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
        Ok(Body::Reply { receipts, unreadable, answers })
    }

    /// Decrypts at most one answer for each session, because a forged one can cost thousands of hashes.
    pub(super) fn apply_answers(&self, peer: &PeerDevice, answers: &[Ciphertext]) -> Result<()> {
        let mut answered = BTreeSet::new();
        for answer in answers.iter().take(SESSIONS_PER_DEVICE_MAX) {
            let is_first = answered.insert(answer.session);
            if !is_first {
                continue;
            }
            let plaintext = self.decrypt(peer, answer, None)?;
            if let Some(acks) = plaintext.and_then(|plaintext| decode(&plaintext)) {
                self.apply_acks(peer, answer.session, &acks)?;
            }
        }
        Ok(())
    }

    /// Confirms the messages in the order in which they were written, which is the order that the application expects.
    pub(super) fn apply_receipts(&self, peer: &PeerDevice, receipts: &[MessageId]) -> Result<()> {
        let receipts = receipts.iter().copied().take(RECEIPTS_MAX);
        for delivery in self.tx.deliveries_to(peer, receipts)? {
            self.note_reply(peer, &delivery)?;
            self.confirm(&delivery)?;
        }
        Ok(())
    }

    /// Schedules the retransmission of the messages that `peer` could not decrypt, and retires their session.
    pub(super) fn apply_resend_requests(
        &self,
        peer: &PeerDevice,
        requests: &[(MessageId, u32)],
    ) -> Result<()> {
        for (id, number) in requests.iter().take(RECEIPTS_MAX) {
            let Some(delivery) = self.tx.delivery(*id, peer)? else { continue };
            // Only the latest transmission counts, and only once, so a replayed request does nothing.
            if delivery.transmissions != *number {
                continue;
            }
            let Some(session) = delivery.session else { continue };
            self.note_reply(peer, &delivery)?;
            if self.tx.session(session, peer)?.is_some_and(|session| session.retired.is_none()) {
                self.tx.retire_sessions(peer, self.now)?;
                self.report_replacement(peer, None)?;
            } else if !delivery.has_failed && self.displaces_current_session(peer, session)? {
                self.report_replacement(peer, None)?;
            }
            self.tx.schedule_retransmission(&delivery, self.now)?;
        }
        Ok(())
    }

    /// Whether resending a message of the `former` session will replace the current session. It will if the peer
    /// started the current one, because a resent message never goes into such a session. The replacement does not count
    /// if the peer ended the former session while this device was off its user's list.
    fn displaces_current_session(&self, peer: &PeerDevice, former: SessionId) -> Result<bool> {
        let current = self.tx.current_session(peer)?;
        let is_begun_by_peer = current.is_some_and(|current| current.role == Role::Responder);
        Ok(is_begun_by_peer && !self.tx.predates_pairing(former)?)
    }
}
