//! Ends deliveries, and tells the application how they have ended.

use oncekey_trust::{
    Traffic,
    protocol::{Reason, retry_at},
};
use oncekey_types::{TimestampMs, UserId};

use super::step::{REPAIRS_MAX, Result, Step, WAIT_MAX};
use crate::{
    keystore::queues::{Delivery, Entry},
    messenger::items::{Cancellation, UnconfirmedDelivery, UnsentRecipient},
    protocol::packet::SyncMessage,
};

impl Step<'_> {
    pub(in crate::messenger) fn unsent(&self, app_id: &str) -> Result<Vec<UnsentRecipient>> {
        let mut unsent = Vec::new();
        for (target, reason) in self.tx.postponed_or_failed(app_id)? {
            let user = target.user().clone();
            let device = target.device();
            let record = self.tx.trust(&user)?;
            // Such a device is being paired or has logged out, and its user reads on another.
            let is_absent = device.is_some_and(|device| record.is_absent(device));
            if !is_absent || !matches!(reason, Reason::NoKeys | Reason::NotListed) {
                unsent.push(UnsentRecipient { user, device, reason });
            }
        }
        Ok(unsent)
    }

    /// None if there is no such message, or if an empty list would hide that a forgotten user has not confirmed it.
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

    /// None if there is no such message.
    pub(in crate::messenger) fn cancel(&self, app_id: &str) -> Result<Option<Cancellation>> {
        let Some(is_sent) = self.tx.is_sent(app_id)? else { return Ok(None) };
        let mut open = self.tx.deliveries_of(app_id)?;
        open.retain(|delivery| !delivery.has_failed);
        // The copy for this user's other devices also carries decisions about its recipients, which must still arrive.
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

    /// Cancels the unsent messages whose only recipient is `user`, so that this user's other devices get no copy of
    /// them either.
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

    /// Ends a delivery whose receipt has come.
    pub(super) fn confirm(&self, delivery: &Delivery) -> Result<()> {
        let user = delivery.target.user();
        if let Some(id) = delivery.app_id.clone()
            && !delivery.is_confirmed_by_user
            && user != self.me()
        {
            self.tx.add_to_inbox(&Entry::Delivered { id, user: user.clone() })?;
        }
        self.tx.mark_confirmed_by_user(delivery)?;

        // A list that could not be read yet may have a device that needs the message, so the
        // delivery stays open until its retransmission is confirmed.
        if delivery.app_id.is_some() && self.tx.trust(user)?.is_behind() {
            return Ok(());
        }
        self.tx.complete(delivery)
    }

    /// Postpones a delivery, or gives it up and reports that.
    pub(super) fn defer(&self, delivery: &Delivery, reason: Reason) -> Result<()> {
        // This device may have been switched off itself, so a delivery is never given up at its first temporary
        // failure.
        let has_waited_enough = delivery.reason.is_some()
            && self.confirmed.has_reached(delivery.created.plus(WAIT_MAX));
        if !reason.is_final() && !has_waited_enough {
            let since = self.backoff_start(delivery, reason)?;
            let retry = retry_at(since, self.now, reason.longest_pause(self.now.since(since)));
            return self.tx.postpone(delivery, reason, self.cap_at_deadline(delivery, retry));
        }
        self.give_up(delivery, reason)
    }

    fn give_up(&self, delivery: &Delivery, reason: Reason) -> Result<()> {
        self.tx.fail(delivery, reason)?;

        let has_lifetime_ended = self.has_lifetime_ended(delivery);
        let is_silent = matches!(reason, Reason::Expired | Reason::NoKeys) && !has_lifetime_ended;
        // A harmless failure causes no `Undelivered` report, so `SilentDevice` is the only sign that the device has
        // been unreachable for a month.
        let is_unreported = !reason.is_final() && self.is_failure_harmless(delivery, reason);
        if let Some(peer) = delivery.target.peer()
            && delivery.traffic == Traffic::Payload
            && (is_silent || is_unreported)
        {
            self.report_silence(peer)?;
        }
        self.report_failure(delivery, reason)?;

        // A device that can decrypt nothing would be sent one snapshot after the other.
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

    /// The messages that wait for the keys of one device back off together, because each attempt costs a lookup.
    fn backoff_start(&self, delivery: &Delivery, reason: Reason) -> Result<TimestampMs> {
        if reason != Reason::NoKeys {
            return Ok(delivery.created);
        }
        Ok(self.tx.oldest_waiting(&delivery.target, reason)?.unwrap_or(delivery.created))
    }

    /// Whether the failure needs no report: the target device was only unused or unreachable, and its user has the
    /// message on another device.
    fn is_failure_harmless(&self, delivery: &Delivery, reason: Reason) -> bool {
        let is_own = delivery.target.user() == self.me();
        match reason {
            Reason::Undecryptable | Reason::Damaged | Reason::Undecided => false,
            // No device of the user has been tried.
            _ if delivery.target.peer().is_none() => is_own && is_absence(reason),
            _ => delivery.is_confirmed_by_user || is_own,
        }
    }

    /// Adds an `Undelivered` report to the inbox. An unused or unreachable device misses every message, so that is
    /// reported only if the user's other devices miss the message, too.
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

/// Whether the reason is that the device is switched off or no longer in use.
fn is_absence(reason: Reason) -> bool {
    matches!(reason, Reason::Expired | Reason::NoKeys | Reason::NotListed)
}
