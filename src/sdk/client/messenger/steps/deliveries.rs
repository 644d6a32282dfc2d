//! Decides when a delivery is retransmitted, postponed or given up, and tells the application how
//! it has ended. A *delivery* tracks one message on its way to one device, or to a user whose
//! devices are not known yet.
//!
//! When a receipt is overdue, the recipient is usually just switched off, and the envelopes are
//! still in its mailbox. So, as in TCP's RACK-TLP (RFC 8985), an envelope counts as lost only when
//! the device has answered a later envelope. Until then the device is *silent*: from time to time
//! one overdue message is retransmitted as a *probe*, and the other overdue messages are suspended.
//! The answer to a probe shows which of them are lost.
//!
//! Retries are scheduled by `now`, which follows the device's clock and may be wrong. A message is
//! given up only by `confirmed_time`, which lags behind but has certainly been reached.

use std::time::Duration;

use oncekey_trust::{
    Traffic,
    protocol::{Expiry, PeerDevice, Reason, retry_at},
};
use oncekey_types::{Seq, TimestampMs, UserId};

use super::step::{DAY, RECEIPT_WAITS, REPAIRS_MAX, Result, Step, WAIT_MAX};
use crate::{
    keystore::queues::{Delivery, Entry, OutboxId, Silence},
    messenger::items::{Cancellation, UnconfirmedDelivery, UnsentRecipient},
    protocol::packet::SyncMessage,
};

/// The age after which a message is no longer sent, even by a sender that was offline. Its
/// recipients will soon forget its id, and could then no longer recognize a duplicate.
const AGE_MAX: Duration = DAY.saturating_mul(60);
/// The time between two probes doubles from a day up to this.
const PROBE_INTERVAL_MAX: Duration = DAY.saturating_mul(7);
/// How long a device must be silent before the application is told.
const REPORT_AFTER: Duration = DAY.saturating_mul(7);
/// When a silent device answers again, retransmissions wait for at most this long, so that it can
/// first read the rest of its mailbox.
const CATCH_UP_MAX: Duration = Duration::from_secs(10 * 60);
/// The shortest pause between two checks of whether the confirmed time has reached a deadline.
const RECHECK_AFTER_MIN: Duration = Duration::from_secs(1);

impl Step<'_> {
    /// Takes an envelope out of the outbox, and begins to wait for its receipt.
    pub(in crate::messenger) fn mark_sent(&self, number: OutboxId) -> Result<()> {
        let Some(delivery) = self.tx.dequeue(number)? else { return Ok(()) };
        let wait = RECEIPT_WAITS.get(unanswered(&delivery).saturating_sub(1)).unwrap_or(&DAY);
        let due = self.cap_at_deadline(&delivery, self.now.plus(*wait));
        self.tx.await_receipt(&delivery, number, due)
    }

    /// Returns the reason if a delivery must not be sent because the recipient has failed to
    /// decrypt it too often, or because it has expired.
    pub(super) fn exceeded_limit(&self, delivery: &Delivery) -> Option<Reason> {
        if delivery.decryption_failures > REPAIRS_MAX {
            return Some(Reason::Undecryptable);
        }
        if self.has_lifetime_ended(delivery) {
            return Some(Reason::Expired);
        }

        // If only this device's clock says that the deadline has passed, the message is neither
        // sent nor given up until that time is confirmed.
        let too_old = delivery.created.plus(AGE_MAX);
        let deadline = delivery.expires.map_or(too_old, |expires| expires.min(too_old));
        (self.expiry(deadline) == Expiry::Unconfirmed).then_some(Reason::Unavailable)
    }

    /// Whether the lifetime that the application has given the message is over.
    fn has_lifetime_ended(&self, delivery: &Delivery) -> bool {
        delivery.expires.is_some_and(|expires| self.confirmed_time.has_reached(expires))
    }

    /// Whether the messenger has waited long enough for the receipt of a delivery.
    pub(super) fn has_timed_out(&self, delivery: &Delivery) -> Result<bool> {
        if self.confirmed_time.has_reached(delivery.created.plus(AGE_MAX)) {
            return Ok(true);
        }
        if !receipt_deadline(delivery)
            .is_some_and(|deadline| self.confirmed_time.has_reached(deadline))
        {
            return Ok(false);
        }

        // The deadline may have passed only because this device was switched off. So do not give up
        // before the recipient has had a second chance: a retransmission of this message, or a
        // probe that it has ignored for a day.
        let has_ignored_probe =
            |silence: Silence| self.confirmed_time.has_reached(silence.since.plus(DAY));
        Ok(unanswered(delivery) > 1 || self.silence_of(delivery)?.is_some_and(has_ignored_probe))
    }

    /// Returns `time`, or an earlier time if the delivery's last attempt or one of its deadlines
    /// comes first.
    fn cap_at_deadline(&self, delivery: &Delivery, time: TimestampMs) -> TimestampMs {
        let checks = [
            last_attempt(delivery).filter(|attempt| *attempt > self.now),
            delivery.expires.and_then(|deadline| self.next_check(deadline)),
            receipt_deadline(delivery).and_then(|deadline| self.next_check(deadline)),
        ];
        checks.into_iter().flatten().fold(time, TimestampMs::min)
    }

    /// Returns when to check next whether the confirmed time has reached `deadline`, or `None` if
    /// it already has. A check at the deadline itself can come too early, since schedules use
    /// `now`, which runs ahead of the confirmed time.
    fn next_check(&self, deadline: TimestampMs) -> Option<TimestampMs> {
        match self.expiry(deadline) {
            Expiry::Pending => Some(deadline),
            Expiry::Unconfirmed => {
                let left = deadline.since(self.confirmed_time.timestamp());
                Some(self.now.plus(left.max(RECHECK_AFTER_MIN)))
            }
            Expiry::Passed => None,
        }
    }

    /// Suspends a delivery if its device is silent and no probe is due. Returns whether it was
    /// suspended.
    pub(super) fn suspend_if_silent(&self, delivery: &Delivery) -> Result<bool> {
        let silence = self.silence_of(delivery)?.filter(|silence| self.now < silence.next_probe);
        let Some(silence) = silence else { return Ok(false) };
        self.tx.suspend(delivery, self.cap_at_deadline(delivery, silence.next_probe))?;
        Ok(true)
    }

    /// Records that a message is retransmitted as a probe, and schedules the next probe.
    ///
    /// A transmission is a probe only if the previous envelope may still be in the mailbox. A
    /// control message is never a probe: a device answers it only if we are among its contacts, so
    /// a missing answer would prove nothing.
    pub(super) fn record_probe(&self, delivery: &Delivery, peer: &PeerDevice) -> Result<()> {
        if !delivery.is_in_flight() || delivery.traffic == Traffic::Control {
            return Ok(());
        }

        // The stored silence may be left over from earlier messages that have all expired or were
        // cancelled. The device then had nothing to answer for a while. That time must not count
        // against it, so restart the silence.
        let mut silence = self.silence_or_new(peer)?;
        if Some(silence.next_probe.plus(DAY)) < delivery.first_sent
            && self.tx.oldest_unconfirmed(peer)? == Some(delivery.sent_at)
        {
            silence.since = self.now;
        }

        // Waiting as long as the silence has lasted so far doubles the interval with each probe.
        let interval = self.now.since(silence.since).clamp(DAY, PROBE_INTERVAL_MAX);
        let next_probe =
            self.cap_at_deadline(delivery, self.now.plus(interval)).max(self.now.plus(DAY));
        self.tx.put_silence(peer, Silence { next_probe, ..silence })?;

        // One unanswered probe is not enough for a report. This device may have been switched off
        // since then, with the answer waiting in its mailbox.
        let has_probed_twice = silence.next_probe > silence.since.plus(DAY);
        if has_probed_twice && self.confirmed_time.has_reached(silence.since.plus(REPORT_AFTER)) {
            self.report_silence(peer)?;
        }
        Ok(())
    }

    /// Tells the application that `peer` is silent, unless that was reported before.
    fn report_silence(&self, peer: &PeerDevice) -> Result<()> {
        let silence = self.silence_or_new(peer)?;
        if silence.is_reported {
            return Ok(());
        }

        self.tx
            .add_to_inbox(&Entry::SilentDevice { user: peer.user.clone(), device: peer.device })?;
        self.tx.put_silence(peer, Silence { is_reported: true, ..silence })
    }

    /// Records that `peer` has answered a delivery, with a receipt or a resend request. The
    /// unanswered envelopes that were sent before that delivery now count as lost.
    pub(super) fn note_reply(&self, peer: &PeerDevice, delivery: &Delivery) -> Result<()> {
        self.tx.mark_overtaken(peer, delivery)?;
        self.end_silence(peer)
    }

    /// Resumes the suspended deliveries to `peer`. Call this only for a message that proves that
    /// the peer is back, and not for one that the mailbox could have replayed.
    pub(super) fn end_silence(&self, peer: &PeerDevice) -> Result<()> {
        let Some(silence) = self.tx.silence(peer)? else { return Ok(()) };
        let catch_up = self.now.since(silence.since).min(CATCH_UP_MAX);
        self.tx.end_silence(peer, self.now.plus(catch_up))
    }

    /// The silence of the target device, if an envelope of this delivery may still be in its
    /// mailbox.
    fn silence_of(&self, delivery: &Delivery) -> Result<Option<Silence>> {
        let peer = delivery.target.peer().filter(|_| delivery.is_in_flight());
        peer.map_or(Ok(None), |peer| self.tx.silence(peer))
    }

    fn silence_or_new(&self, peer: &PeerDevice) -> Result<Silence> {
        let new = Silence { since: self.now, next_probe: self.now, is_reported: false };
        Ok(self.tx.silence(peer)?.unwrap_or(new))
    }

    /// Returns the recipients for whom the message is postponed or has failed, with the reasons.
    pub(in crate::messenger) fn unsent(&self, app_id: &str) -> Result<Vec<UnsentRecipient>> {
        let mut unsent = Vec::new();
        for (target, reason) in self.tx.postponed_or_failed(app_id)? {
            let user = target.user().clone();
            let device = target.device();
            let record = self.tx.trust(&user)?;

            // An absent device is being paired or has logged out. Its user reads the message on
            // another device, so it is not reported.
            let is_absent = device.is_some_and(|device| record.is_absent(device));
            if !is_absent || !matches!(reason, Reason::NoKeys | Reason::NotListed) {
                unsent.push(UnsentRecipient { user, device, reason });
            }
        }
        Ok(unsent)
    }

    /// Returns the deliveries of a message that have no receipt, or `None` if there is no such
    /// message. Also returns `None` if the only recipients without a receipt were erased by
    /// `Messenger::forget`, because an empty list would claim that everybody has the message.
    pub(in crate::messenger) fn unconfirmed(
        &self,
        app_id: &str,
    ) -> Result<Option<Vec<UnconfirmedDelivery>>> {
        let deliveries =
            self.tx.deliveries_of(app_id)?.into_iter().map(|delivery| UnconfirmedDelivery {
                user: delivery.target.user().clone(),
                device: delivery.target.device(),
                is_sent: delivery.transmissions > 0,
                reason: delivery.reason,
            });
        if deliveries.len() == 0 && self.tx.has_forgotten_recipient(app_id)? {
            return Ok(None);
        }
        Ok(self.tx.is_sent(app_id)?.map(|_| deliveries.collect()))
    }

    /// Cancels the open deliveries of a message. Returns `None` if there is no such message.
    pub(in crate::messenger) fn cancel(&self, app_id: &str) -> Result<Option<Cancellation>> {
        let Some(is_sent) = self.tx.is_sent(app_id)? else { return Ok(None) };
        let mut open = self.tx.deliveries_of(app_id)?;
        open.retain(|delivery| !delivery.has_failed);

        // The copy of the message for our own other devices also syncs what we know about its
        // recipients. That part must still arrive, so send it separately.
        if let Some(copy) = open.iter().find(|delivery| delivery.target.user() == self.me())
            && let Some(sync) = self.payload_for(copy)?.and_then(|payload| payload.sync)
        {
            self.store_sync_message(SyncMessage { recipients: Vec::new(), ..sync })?;
        }

        for delivery in &open {
            self.tx.fail(delivery, Reason::Cancelled)?;
        }
        Ok(Some(if is_sent { Cancellation::MayArrive } else { Cancellation::NeverSent }))
    }

    /// Cancels the unsent messages whose only recipient is `user`, so that our own other devices
    /// get no copy of them either.
    pub(in crate::messenger) fn cancel_waiting_for(&self, user: &UserId) -> Result<()> {
        for copy in self.tx.never_sent(self.me())? {
            let Some(app_id) = &copy.app_id else { continue };
            let sync = self.payload_for(&copy)?.and_then(|payload| payload.sync);
            if sync.is_some_and(|sync| sync.recipients == std::slice::from_ref(user)) {
                self.cancel(app_id)?;
            }
        }
        Ok(())
    }

    /// Ends a delivery whose receipt has arrived, and names this `list`. Each recipient's first
    /// receipt adds a `Delivered` report to the inbox, and fixes which devices get the message.
    pub(super) fn confirm(&self, delivery: &Delivery, list: Seq) -> Result<()> {
        let user = delivery.target.user();
        if !delivery.is_confirmed_by_user {
            self.tx.mark_confirmed_by_user(delivery, list)?;
            if let Some(id) = delivery.app_id.clone().filter(|_| user != self.me()) {
                self.tx.add_to_inbox(&Entry::Delivered { id, user: user.clone() })?;
            }
        }

        // If the recipient has a newer device list that we could not read yet, that list may add a
        // device that needs the message. So keep the delivery, and with it the message. It will be
        // retransmitted, and a later receipt completes it.
        if delivery.app_id.is_some() && self.tx.trust(user)?.is_behind() {
            return Ok(());
        }
        self.tx.complete(delivery)
    }

    /// Handles a delivery that cannot be sent now. It is postponed with a backoff, unless the
    /// reason is final or it has waited for `WAIT_MAX`; then it is given up.
    pub(super) fn postpone_or_give_up(&self, delivery: &Delivery, reason: Reason) -> Result<()> {
        // A delivery is never given up at its first temporary failure, however old it is, because
        // this device may have been switched off for most of that time.
        let has_waited_enough = delivery.reason.is_some()
            && self.confirmed_time.has_reached(delivery.created.plus(WAIT_MAX));
        if !reason.is_final() && !has_waited_enough {
            let since = self.backoff_start(delivery, reason)?;
            let retry = retry_at(since, self.now, reason.longest_pause(self.now.since(since)));
            return self.tx.postpone(delivery, reason, self.cap_at_deadline(delivery, retry));
        }

        self.give_up(delivery, reason)
    }

    /// Marks a delivery as failed, and tells the application what it needs to know about that.
    fn give_up(&self, delivery: &Delivery, reason: Reason) -> Result<()> {
        self.tx.fail(delivery, reason)?;

        // Report the device as silent if we have waited the full time for its receipt or its keys.
        // Also report it if another temporary failure has lasted that long and would go unnoticed:
        // `report_failure` says nothing when another device of the user has the message.
        let has_lifetime_ended = self.has_lifetime_ended(delivery);
        let is_silent = matches!(reason, Reason::Expired | Reason::NoKeys) && !has_lifetime_ended;
        let is_unreported = !reason.is_final() && self.is_failure_harmless(delivery, reason);
        if let Some(peer) = delivery.target.peer()
            && delivery.traffic == Traffic::Payload
            && (is_silent || is_unreported)
        {
            self.report_silence(peer)?;
        }
        self.report_failure(delivery, reason)?;

        // If our own other devices have missed the message, they have also missed what it said
        // about contacts. So they get a snapshot of all contacts when we next hear from them. Skip
        // a device that has failed to decrypt the message too often: it could not decrypt the
        // snapshot either, and each failed snapshot would cause another.
        let needs_snapshot = !has_lifetime_ended && delivery.decryption_failures <= REPAIRS_MAX;
        if delivery.target.user() == self.me() && needs_snapshot {
            let mut missed_by = self.other_devices(&self.tx.trust(self.me())?);
            missed_by
                .retain(|peer| delivery.target.device().is_none_or(|device| device == peer.device));
            for peer in &missed_by {
                self.mark_lagging(peer)?;
            }
        }
        Ok(())
    }

    /// Returns the time from which the backoff of a delivery is measured. All messages that wait
    /// for the keys of the same device share the backoff of the oldest, because each attempt costs
    /// a lookup.
    fn backoff_start(&self, delivery: &Delivery, reason: Reason) -> Result<TimestampMs> {
        if reason != Reason::NoKeys {
            return Ok(delivery.created);
        }
        Ok(self.tx.oldest_waiting(&delivery.target, reason)?.unwrap_or(delivery.created))
    }

    /// Whether the failure needs no `Undelivered` report: the target device was only unused or
    /// unreachable, and its user has the message on another device.
    fn is_failure_harmless(&self, delivery: &Delivery, reason: Reason) -> bool {
        let is_own = delivery.target.user() == self.me();
        match reason {
            Reason::Undecryptable | Reason::Damaged | Reason::Undecided => false,
            // The delivery is still addressed to the user as a whole, so none of the user's devices
            // got it. That is harmless only for the copy to our own devices, if none is in use.
            _ if delivery.target.peer().is_none() => is_own && is_absence(reason),
            _ => delivery.is_confirmed_by_user || is_own,
        }
    }

    /// Adds an `Undelivered` report to the inbox. A device that is switched off or no longer used
    /// misses every message, and reporting each one would flood the inbox. So such a failure is
    /// reported only once the message can reach none of that user's devices.
    fn report_failure(&self, delivery: &Delivery, reason: Reason) -> Result<()> {
        let Some(id) = delivery.app_id.clone() else { return Ok(()) };
        if self.is_failure_harmless(delivery, reason) {
            return Ok(());
        }

        let user = delivery.target.user().clone();
        let mut device = delivery.target.device();
        if is_absence(reason) {
            if self.tx.is_open_for_user(delivery)? {
                return Ok(());
            }
            device = None;
        }
        self.tx.add_to_inbox(&Entry::Undelivered { id, user, device, reason })
    }
}

/// The time of the last retransmission: two days before the message is given up, so that the device
/// has time to answer.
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

/// Whether the reason is that the device is switched off or no longer in use.
fn is_absence(reason: Reason) -> bool {
    matches!(
        reason,
        Reason::Expired
            | Reason::NoKeys
            | Reason::NotListed
            | Reason::AccountGone
            | Reason::AccountChanged
    )
}
