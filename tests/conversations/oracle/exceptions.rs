//! The exceptions to the promise of delivery, which `docs/build/messages.md` lists.
//!
//! Each follows from the history of one message and its two devices. A messenger cannot earn one by
//! reporting a loss.

use std::time::Duration;

use oncekey_client::{Reason, Received};
use oncekey_types::TimestampMs;

use crate::{
    clock::{DAY, HOUR},
    ledger::{Cause, Id, User},
    world::World,
};

/// How long after its first transmission a message may be sent in another session.
const RESEND_WINDOW: Duration = DAY.saturating_mul(7);
/// How long a sender may take to retransmit after the mailbox has lost an envelope.
const RETRANSMITS_WITHIN: Duration = DAY.saturating_mul(4);

/// A message, and a device that it must reach.
#[derive(Clone, PartialEq)]
pub(crate) struct Owed {
    pub(crate) message: String,
    pub(crate) to: Id,
}

#[derive(Clone, Copy, PartialEq, Debug)]
pub(crate) enum Exception {
    /// The sender has cancelled the message, or has forgotten its recipient.
    Cancelled,
    /// The receiving device was removed or has logged out before it read the message.
    RecipientLeft,
    /// The sender was erased before the two had exchanged any message. Or the recipient was erased,
    /// and the sender wrote before its user had accepted the next owner of the name.
    Erased,
    /// The first receipt came from a device that did not have its user's newest list, and the
    /// sender had not known of the receiving device either.
    UnknownToReceipt,
    /// The message needed another transmission, but its sender was removed, or a logout or a
    /// restore had erased it.
    SenderLostQueue,
    /// One of the two devices has to be paired again, because a restore has undone half of its
    /// pairing.
    PairingUndone,
    /// The recipient's block was in effect at some time after the message was written.
    BlockedByRecipient,
    /// The same with the sender's block, or the sending device still showed it.
    BlockedBySender,
    /// The two devices were not online in turn within the lifetime of the message.
    Expired,
    /// Its session was lost, and the two devices were not online in turn within a week.
    ForwardSecrecy,
    /// A device with `SecurityFirst` has accepted a new account key of the recipient since.
    AccountChanged,
    /// The message went to an impostor's keys, or was written for them: the true key then looks like
    /// that of a next owner.
    Attacked,
    /// A device with `SecurityFirst` says why the message waits. It arrives after the way out.
    Waiting,
    /// The device has shown the message again, after a restore had erased its record of it.
    RepeatedAfterRestore,
}

impl World {
    /// Why the device may lack the message.
    pub(crate) fn exception(&self, owed: &Owed) -> Option<Exception> {
        let written = &self.ledger.messages[&owed.message];
        let delivery = &written.deliveries[&owed.to];
        let sender = &self.installs[written.from];
        let recipient = &self.installs[owed.to];

        let has_queue = sender.is_current() && sender.memory.written.contains(&owed.message);
        let knows_sender = recipient.memory.met.contains(&written.from);
        let left = sender.logged_out.or(sender.removed);
        let has_left_long_ago =
            left.is_some_and(|left| delivery.received_at.since(left) >= 30 * DAY);
        let erased = self.ledger.erasures.get(sender.user);
        let is_sender_erased = erased.zip(left).is_some_and(|(erased, left)| left <= *erased);
        let is_in_lost_session =
            delivery.session.is_some_and(|session| self.ledger.lost_sessions.contains(&session));
        let needs_sender = match delivery.received {
            None | Some(Received::ResendRequested) => true,
            Some(_) if delivery.has_lost_session => true,
            Some(Received::Refused(Reason::Blocked)) => true,
            // A former device is asked for no resend, so the ledger has not seen the loss.
            Some(Received::Refused(Reason::NotListed) | Received::Held(_))
                if is_in_lost_session =>
            {
                true
            }
            Some(Received::Held(_)) => false,
            Some(Received::Refused(_)) => {
                self.ledger.relation(recipient.user, sender.user).may_be_deceived
            }
            Some(Received::Decrypted | Received::Duplicate) => false,
        };
        let is_too_old_to_resend = delivery.first_sent.is_some_and(|sent| {
            self.have_missed_each_other(written.from, owed.to, sent, RESEND_WINDOW)
        });

        let is_for_other_owner = self.is_reported_as_for_other_owner(owed);
        let was_written_to_erased_user =
            is_for_other_owner && self.ledger.erasures.contains_key(recipient.user);
        let relation = self.ledger.relation(sender.user, recipient.user);
        let had_true_key = written.account_keys.contains_key(recipient.user);
        let was_written_for_false_keys = is_for_other_owner
            && ((relation.may_be_deceived && !had_true_key) || relation.has_accepted_false_keys);

        if written.cancelled_for.contains(recipient.user) {
            Some(Exception::Cancelled)
        } else if !recipient.is_current() || delivery.has_met_logout {
            Some(Exception::RecipientLeft)
        } else if (is_sender_erased && !knows_sender) || was_written_to_erased_user {
            Some(Exception::Erased)
        } else if has_left_long_ago {
            Some(Exception::Expired)
        } else if !has_queue && needs_sender {
            Some(Exception::SenderLostQueue)
        } else if delivery.first_sent.is_some()
            && self.has_blocked(recipient.user, sender.user, written.at)
        {
            Some(Exception::BlockedByRecipient)
        } else if needs_sender
            && (delivery.is_blocked_by_sender
                || self.has_blocked(sender.user, recipient.user, written.at))
        {
            Some(Exception::BlockedBySender)
        } else if self.is_pairing_undone(written.from)
            || self.is_pairing_undone(owed.to) && sender.user == recipient.user
        {
            Some(Exception::PairingUndone)
        } else if needs_sender && self.has_dropped_for_new_key(written.from, recipient.user) {
            Some(Exception::AccountChanged)
        } else if delivery.first_sent.is_none() && self.is_unknown_to_receipt(owed) {
            Some(Exception::UnknownToReceipt)
        } else if delivery.is_attacked || was_written_for_false_keys {
            Some(Exception::Attacked)
        } else if self.have_missed_each_other(written.from, owed.to, written.at, written.lifetime) {
            Some(Exception::Expired)
        } else if delivery.has_lost_session && is_too_old_to_resend {
            Some(Exception::ForwardSecrecy)
        } else {
            None
        }
    }

    fn is_reported_as_for_other_owner(&self, owed: &Owed) -> bool {
        let written = &self.ledger.messages[&owed.message];
        let peer = self.user(owed.to);
        let is_reported = self.installs[written.from].screen.undelivered.iter().any(|report| {
            let is_ended = matches!(report.to.reason, Reason::AccountGone | Reason::AccountChanged);
            is_ended && report.id == owed.message && report.to.user.as_str() == peer
        });

        // The user must have accepted the key afterwards, or on a device whose word came later.
        let acceptances = self.ledger.relation(self.user(written.from), peer).acceptances;
        let was_accepted_later = acceptances.iter().any(|accepted| accepted.at >= written.at);
        let has_other_device =
            self.select(|install| install.user == self.user(written.from)).len() > 1;
        is_reported && (was_accepted_later || has_other_device)
    }

    fn is_unknown_to_receipt(&self, owed: &Owed) -> bool {
        let user = self.user(owed.to);
        let Some(receipt) = self.ledger.first_receipts.get(&(owed.message.clone(), user)) else {
            return false;
        };
        let mut envelopes = self.ledger.envelopes.iter();
        let primary = self.installs[owed.to].primary;
        envelopes.any(|posted| posted.from == primary && posted.packet.list > receipt.list)
    }

    /// Whether `id` carries no message over to a new account key, and the key of `peer` has changed
    /// for its user.
    fn has_dropped_for_new_key(&self, id: Id, peer: User) -> bool {
        let has_cause = |cause| self.ledger.causes.contains(&(peer, cause));
        let relation = self.ledger.relation(self.user(id), peer);
        !self.installs[id].preset.config().carry_over_messages
            && !relation.acceptances.is_empty()
            && (has_cause(Cause::NewAccountKey) || has_cause(Cause::Attack))
    }

    /// No backup has the secret of a pairing that is under way.
    pub(crate) fn is_pairing_undone(&self, id: Id) -> bool {
        let install = &self.installs[id];
        let was_restored = install.restores > 0 || self.installs[install.primary].restores > 0;
        install.primary != id && !install.memory.has_pairing_proof && was_restored
    }

    /// Whether a period has ended in which the recipient, the sender and the recipient again were
    /// not online in this order. The recipient comes first, since it may have to register or to ask
    /// for a resend. The count begins again when the mailbox loses an envelope between the two, or
    /// when one accepts a key of the other.
    fn have_missed_each_other(
        &self,
        from: Id,
        to: Id,
        start: TimestampMs,
        period: Duration,
    ) -> bool {
        let end = start.plus(period);
        let mut ready = start;
        for (one, other) in [(from, to), (to, from)] {
            let losses = self.ledger.losses.get(&(one, other)).into_iter().flatten();
            for lost in losses.filter(|lost| (start..end).contains(lost)) {
                ready = ready.max(lost.plus(RETRANSMITS_WITHIN));
            }
            if let Some(asked) = self.installs[one].memory.key_changes.get(self.user(other)) {
                ready = ready.max(*asked);
            }
        }

        let next_online = |id: Id, after| self.installs[id].online.iter().find(|at| **at >= after);
        let asked = next_online(to, ready);
        let sent = asked.and_then(|asked| next_online(from, asked.plus(HOUR)));
        let received = sent.and_then(|sent| next_online(to, *sent));
        end <= self.now() && received.is_none_or(|received| *received >= end)
    }
}
