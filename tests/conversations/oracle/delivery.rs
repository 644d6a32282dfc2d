//! A message arrives exactly once and as it was written, or its sender is told.

use std::collections::BTreeSet;

use oncekey_client::{FormerDeviceMessage, Item, Message, UserId};

use super::{Exception, Owed};
use crate::{
    ledger::{Cause, Delivery, Id, Posted, ShownTrust, User, Written},
    packet::Body,
    world::{Owner, UNKNOWN_SENDER, World},
};

impl World {
    /// Notes who must get a message that `send` has taken.
    pub(crate) fn expect_delivery(&mut self, message: &str) {
        let from = self.ledger.messages[message].from;
        if !self.installs[from].is_honest() {
            return;
        }

        self.installs[from].memory.written.insert(message.to_owned());
        for id in self.honest().into_iter().filter(|id| *id != from) {
            let user = self.user(id);
            let Written { to, for_impostors, .. } = &self.ledger.messages[message];
            if user == self.user(from) || (to.contains(user) && !for_impostors.contains(user)) {
                let is_blocked_by_sender = self.known_block(from, user).is_blocked;
                let delivery = Delivery { is_blocked_by_sender, ..Delivery::default() };
                self.ledger.message_mut(message).deliveries.insert(id, delivery);
            }
        }
    }

    pub(crate) fn note_lost_sessions(&mut self, id: Id, peer: User) {
        self.installs[id].memory.sessions.clear();
        self.ledger.causes.insert((self.user(id), Cause::LostSessions(id)));

        for Posted { from, to, packet, .. } in &self.ledger.envelopes {
            let is_between = |one, other: Id| one == id && self.installs[other].user == peer;
            if let Body::Message { ciphertext, .. } = &packet.body
                && (is_between(*from, *to) || is_between(*to, *from))
            {
                self.ledger.lost_sessions.insert(ciphertext.session);
            }
        }

        for written in self.ledger.messages.values_mut() {
            for (to, delivery) in &mut written.deliveries {
                let is_outgoing = written.from == id && self.installs[*to].user == peer;
                let is_incoming = *to == id && self.installs[written.from].user == peer;
                delivery.has_lost_session |=
                    delivery.first_sent.is_some() && (is_outgoing || is_incoming);
            }
        }
    }

    pub(crate) fn check_item(&mut self, id: Id, item: &Item) {
        if !self.installs[id].is_honest() {
            return;
        }
        let screen = &mut self.installs[id].screen;
        match item {
            Item::Message(message) => {
                screen.messages.insert(message.id.clone());
                screen.from_unknown_sender += usize::from(message.from.as_str() == UNKNOWN_SENDER);
                self.check_message(id, message);
            }
            Item::FormerDeviceMessage(message) => {
                screen.messages.insert(message.id.clone());
                screen.from_unknown_sender += usize::from(message.from.as_str() == UNKNOWN_SENDER);
                self.check_former_device_message(id, message);
            }
            Item::Unreadable(report) => {
                let is_unknown = report
                    .from
                    .as_ref()
                    .is_some_and(|from| from.user() == UNKNOWN_SENDER.as_bytes());
                screen.from_unknown_sender += usize::from(is_unknown);
            }
            Item::Delivered(report) => {
                screen.delivered.push(report.clone());
                if !self.ledger.messages[&report.id].sent_to.contains(report.user.as_str()) {
                    self.violation(
                        id,
                        &format!("reports a delivery that cannot have happened: {}", report.id),
                    );
                }
            }
            Item::SilentDevice(report) => screen.silent_devices.push(report.device.clone()),
            Item::Undelivered(report) => screen.undelivered.push(report.clone()),
            Item::TrustEvent(event) => self.check_event(id, event),
        }
    }

    fn check_message(&mut self, id: Id, message: &Message) {
        let written = &self.ledger.messages[&message.id];
        let sender = &self.installs[written.from];
        assert_eq!(message.from.as_str(), sender.user);
        assert_eq!(message.device, sender.address.device());
        assert_eq!(message.body, written.body);
        let to = BTreeSet::from_iter(message.to.iter().map(UserId::as_str));
        if sender.user == self.user(id) {
            assert_eq!(to, written.to);
        } else {
            assert_eq!(to, [self.user(id)].into());
            assert!(written.to.contains(self.user(id)), "{} reaches another user", message.id);
        }
        if self.installs[id].memory.acknowledged.contains(&message.id) {
            self.violation(id, &format!("shows a message twice: {}", message.id));
        }
        let shown =
            ShownTrust { level: message.verification, is_unconfirmed: message.is_unconfirmed };
        let from = written.from;
        self.check_peer(id, from, written.at, Some(shown));
        self.installs[id].memory.met.insert(from);
    }

    /// Only the message of a device that has left is marked, unless somebody has lied about its
    /// user or the servers have lost the device.
    fn check_former_device_message(&self, id: Id, message: &FormerDeviceMessage) {
        let written = &self.ledger.messages[&message.id];
        let sender = &self.installs[written.from];
        assert_eq!(message.from.as_str(), sender.user);
        assert_eq!(message.body, written.body);
        if self.installs[id].memory.acknowledged.contains(&message.id) {
            self.violation(id, &format!("shows a message twice: {}", message.id));
        }

        let is_attacked = self.ledger.causes.contains(&(sender.user, Cause::Attack));
        let may_be_lost = self.ledger.rolled_back.contains(sender.user);
        if sender.is_current() && sender.owner != Owner::Impostor && !is_attacked && !may_be_lost {
            self.violation(id, &format!("marks the message of a current device: {}", message.id));
        }
    }

    /// The messages that a device has not shown.
    pub(crate) fn missing(&self) -> Vec<Owed> {
        let owed = self.ledger.messages.iter().flat_map(|(message, written)| {
            written.deliveries.keys().map(|&to| Owed { message: message.clone(), to })
        });
        owed.filter(|owed| !self.installs[owed.to].screen.messages.contains(&owed.message))
            .collect()
    }

    /// A sender that still has the message learns that this device lacks it, unless the user has it
    /// on another one. A message that forward secrecy has stopped is reported even then.
    pub(crate) fn is_sender_told(&self, owed: &Owed) -> bool {
        let written = &self.ledger.messages[&owed.message];
        let sender = &self.installs[written.from];
        let recipient = &self.installs[owed.to];
        let is_reported = sender.screen.undelivered.iter().any(|report| {
            report.id == owed.message
                && report.to.user.as_str() == recipient.user
                && report.to.device.is_none_or(|device| device == recipient.address.device())
        });
        let readers = self.select(|install| {
            install.user == recipient.user && install.screen.messages.contains(&owed.message)
        });

        match self.exception(owed) {
            Some(Exception::ForwardSecrecy) => is_reported,
            Some(Exception::Expired | Exception::AccountChanged) => {
                is_reported
                    || !readers.is_empty()
                    || sender.user == recipient.user
                    || !sender.is_current()
                    || !sender.memory.written.contains(&owed.message)
            }
            _ => true,
        }
    }

    /// The messages of this device that lack a `Delivered` or an `Undelivered` for a recipient.
    pub(crate) fn without_outcome(&self, id: Id) -> Vec<&String> {
        let install = &self.installs[id];
        let lacks_outcome = |message: &&String| {
            let written = &self.ledger.messages[*message];
            let delivered = install.screen.delivered.iter().filter(|report| report.id == **message);
            let undelivered =
                install.screen.undelivered.iter().filter(|report| report.id == **message);
            let mut known = BTreeSet::from([install.user]);
            known.extend(written.cancelled_for.iter().copied());
            known.extend(delivered.map(|report| report.user.as_str()));
            known.extend(undelivered.map(|report| report.to.user.as_str()));
            !written.to.is_subset(&known)
        };
        install.memory.written.iter().filter(lacks_outcome).collect()
    }
}
