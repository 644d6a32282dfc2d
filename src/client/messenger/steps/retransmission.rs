//! Decides what is sent again when a receipt is overdue.
//!
//! Mostly the device is only switched off, and the envelopes are still in its mailbox. So, as in TCP's RACK-TLP (RFC 8985), an
//! envelope counts as lost only when the device has answered a later one. Until then the device is *silent*: now and then one
//! overdue message is retransmitted as a *probe*, and the others are suspended. The answer to a probe shows which of them are lost.

use std::time::Duration;

use oncekey_trust::{
    Traffic,
    protocol::{Expiry, PeerDevice, Reason},
};
use oncekey_types::TimestampMs;

use super::step::{DAY, RECEIPT_WAITS, REPAIRS_MAX, Result, Step, WAIT_MAX};
use crate::keystore::queues::{Delivery, Entry, OutboxId, Silence};

/// The age after which a message is no longer sent, even by a sender that was offline. Its recipients will soon forget
/// its id, and could then no longer recognize a duplicate.
const AGE_MAX: Duration = DAY.saturating_mul(60);
/// The time between two probes doubles from a day up to this.
const PROBE_INTERVAL_MAX: Duration = DAY.saturating_mul(7);
/// How long a device is silent until the application is told.
const REPORT_AFTER: Duration = DAY.saturating_mul(7);
/// The maximum time that a silent device gets to read the rest of its mailbox after it comes back.
const CATCH_UP_MAX: Duration = Duration::from_secs(10 * 60);
/// The shortest time until a deadline that is not confirmed yet is checked again.
const RECHECK_AFTER_MIN: Duration = Duration::from_secs(1);

impl Step<'_> {
    /// Takes an envelope out of the outbox, and begins to wait for its receipt.
    pub(in crate::messenger) fn mark_sent(&self, number: OutboxId) -> Result<()> {
        let Some(delivery) = self.tx.dequeue(number)? else { return Ok(()) };
        let wait = RECEIPT_WAITS.get(unanswered(&delivery).saturating_sub(1)).unwrap_or(&DAY);
        self.tx.await_receipt(
            &delivery,
            number,
            self.cap_at_deadline(&delivery, self.now.plus(*wait)),
        )
    }

    /// Returns the reason if a delivery has run out of repairs or of its lifetime.
    pub(super) fn exhaustion(&self, delivery: &Delivery) -> Option<Reason> {
        if delivery.decryption_failures > REPAIRS_MAX {
            return Some(Reason::Undecryptable);
        }
        if self.has_lifetime_ended(delivery) {
            return Some(Reason::Expired);
        }

        // While only this device's clock says that it is too late, the message waits for the
        // servers' date.
        let too_old = delivery.created.plus(AGE_MAX);
        let deadline = delivery.expires.map_or(too_old, |expires| expires.min(too_old));
        (self.expiry(deadline) == Expiry::Unconfirmed).then_some(Reason::Unavailable)
    }

    /// Whether the lifetime that the application has given the message is over.
    pub(super) fn has_lifetime_ended(&self, delivery: &Delivery) -> bool {
        delivery.expires.is_some_and(|expires| self.confirmed.has_reached(expires))
    }

    /// Whether the messenger has waited long enough for the receipt of a delivery.
    pub(super) fn has_timed_out(&self, delivery: &Delivery) -> Result<bool> {
        if self.confirmed.has_reached(delivery.created.plus(AGE_MAX)) {
            return Ok(true);
        }
        if !receipt_deadline(delivery).is_some_and(|deadline| self.confirmed.has_reached(deadline))
        {
            return Ok(false);
        }

        // This device may have been switched off itself, so it retransmits at least once before it gives up.
        let has_ignored_probe =
            |silence: Silence| self.confirmed.has_reached(silence.since.plus(DAY));
        Ok(unanswered(delivery) > 1 || self.silence_of(delivery)?.is_some_and(has_ignored_probe))
    }

    /// Returns `time`, or an earlier time if the delivery's last attempt or one of its deadlines comes first.
    pub(super) fn cap_at_deadline(&self, delivery: &Delivery, time: TimestampMs) -> TimestampMs {
        let checks = [
            last_attempt(delivery).filter(|attempt| *attempt > self.now),
            delivery.expires.and_then(|deadline| self.next_check(deadline)),
            receipt_deadline(delivery).and_then(|deadline| self.next_check(deadline)),
        ];
        checks.into_iter().flatten().fold(time, TimestampMs::min)
    }

    /// When to check next whether the confirmed time has reached `deadline`; `None` if it already has. Schedules use
    /// the estimated time, which reaches a deadline before the confirmed time does.
    fn next_check(&self, deadline: TimestampMs) -> Option<TimestampMs> {
        match self.expiry(deadline) {
            Expiry::Pending => Some(deadline),
            Expiry::Unconfirmed => {
                let left = deadline.since(self.confirmed.timestamp());
                Some(self.now.plus(left.max(RECHECK_AFTER_MIN)))
            }
            Expiry::Passed => None,
        }
    }

    /// Suspends a delivery if its device is silent and no probe is due. Returns whether it was suspended.
    pub(super) fn suspend_if_silent(&self, delivery: &Delivery) -> Result<bool> {
        let silence = self.silence_of(delivery)?.filter(|silence| self.now < silence.next_probe);
        let Some(silence) = silence else { return Ok(false) };
        self.tx.suspend(delivery, self.cap_at_deadline(delivery, silence.next_probe))?;
        Ok(true)
    }

    /// Counts the retransmission of a message that may still be in the mailbox as a probe. A notice does not count,
    /// because only contacts answer it.
    pub(super) fn count_probe(&self, delivery: &Delivery, peer: &PeerDevice) -> Result<()> {
        if !delivery.is_in_flight() || delivery.traffic == Traffic::Control {
            return Ok(());
        }
        let mut silence = self.silence_or_new(peer)?;
        // The device had nothing to answer for a while, because the earlier messages have expired or were cancelled.
        if Some(silence.next_probe.plus(DAY)) < delivery.first_sent
            && self.tx.oldest_unconfirmed(peer)? == Some(delivery.sent_at)
        {
            silence.since = self.now;
        }
        let interval = self.now.since(silence.since).clamp(DAY, PROBE_INTERVAL_MAX);
        let next_probe =
            self.cap_at_deadline(delivery, self.now.plus(interval)).max(self.now.plus(DAY));
        self.tx.put_silence(peer, Silence { next_probe, ..silence })?;
        // If this device was off itself, the answer to its only probe may be in its mailbox.
        let has_probed_twice = silence.next_probe > silence.since.plus(DAY);
        if has_probed_twice && self.confirmed.has_reached(silence.since.plus(REPORT_AFTER)) {
            self.report_silence(peer)?;
        }
        Ok(())
    }

    /// Tells the application that `peer` is silent, unless that was reported before.
    pub(super) fn report_silence(&self, peer: &PeerDevice) -> Result<()> {
        let silence = self.silence_or_new(peer)?;
        if silence.is_reported {
            return Ok(());
        }
        self.tx
            .add_to_inbox(&Entry::SilentDevice { user: peer.user.clone(), device: peer.device })?;
        self.tx.put_silence(peer, Silence { is_reported: true, ..silence })
    }

    /// Notes that `peer` has answered a delivery, with a receipt or a resend request.
    pub(super) fn note_reply(&self, peer: &PeerDevice, delivery: &Delivery) -> Result<()> {
        self.tx.mark_overtaken(peer, delivery)?;
        self.end_silence(peer)
    }

    /// Resumes the deliveries to `peer`. Call this only for a sign of life that the mailbox cannot replay.
    pub(super) fn end_silence(&self, peer: &PeerDevice) -> Result<()> {
        let Some(silence) = self.tx.silence(peer)? else { return Ok(()) };
        let catch_up = self.now.since(silence.since).min(CATCH_UP_MAX);
        self.tx.end_silence(peer, self.now.plus(catch_up))
    }

    /// The silence of the target device, if an envelope of this delivery may still be in its mailbox.
    fn silence_of(&self, delivery: &Delivery) -> Result<Option<Silence>> {
        let peer = delivery.target.peer().filter(|_| delivery.is_in_flight());
        peer.map_or(Ok(None), |peer| self.tx.silence(peer))
    }

    fn silence_or_new(&self, peer: &PeerDevice) -> Result<Silence> {
        let new = Silence { since: self.now, next_probe: self.now, is_reported: false };
        Ok(self.tx.silence(peer)?.unwrap_or(new))
    }
}

/// The time of the last retransmission: two days before the message is given up, so that the device has time to answer.
fn last_attempt(delivery: &Delivery) -> Option<TimestampMs> {
    let first_sent = delivery.first_sent.filter(|_| delivery.traffic == Traffic::Payload)?;
    Some(first_sent.plus(WAIT_MAX.saturating_sub(2 * DAY)))
}

fn receipt_deadline(delivery: &Delivery) -> Option<TimestampMs> {
    delivery.first_sent.map(|first| first.plus(WAIT_MAX))
}

/// The number of transmissions that got no reply.
fn unanswered(delivery: &Delivery) -> usize {
    delivery.transmissions.saturating_sub(delivery.decryption_failures) as usize
}
