//! A message arrives exactly once and as it was written, or its sender is told.

use std::collections::BTreeSet;

use oncekey_client::{Item, Message, UserId};

use crate::{
    ledger::{Id, ShownTrust},
    world::{UNKNOWN_SENDER, USERS, World},
};

impl World {
    /// Notes who must get a message that `send` has taken.
    pub(crate) fn expect_delivery(&mut self, message: &str) {
        let written = &self.ledger.messages[message];
        let from = written.from;
        let mut expected = self.honest();
        expected.retain(|&id| {
            let install = &self.installs[id];
            let is_addressed = written.to.contains(install.user) || install.user == self.user(from);
            let is_on_first_list = id < USERS.len();
            let is_known =
                is_on_first_list || self.must_know(from, install.user, install.added, written.at);
            id != from && is_addressed && is_known
        });
        self.ledger.messages.get_mut(message).unwrap().expected = expected;
        self.installs[from].memory.written.insert(message.to_owned());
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
            Item::Unreadable(report) => {
                let is_unknown = report
                    .from
                    .as_ref()
                    .is_some_and(|from| from.user() == UNKNOWN_SENDER.as_bytes());
                screen.from_unknown_sender += usize::from(is_unknown);
            }
            Item::Delivered(report) => {
                screen.delivered.push(report.clone());
                let sent_to = self.ledger.sent_to.get(&report.id);
                if !sent_to.is_some_and(|users| users.contains(report.user.as_str())) {
                    self.violation(
                        id,
                        &format!("reports a delivery that cannot have happened: {}", report.id),
                    );
                }
            }
            Item::SilentDevice(report) => screen.silent_devices.push(report.device.clone()),
            Item::Undelivered(report) => screen.undelivered.push(report.clone()),
            Item::TrustEvent(event) => screen.events.push(event.clone()),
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
        self.check_peer(id, written.from, written.at, Some(shown));
    }

    /// The messages that have neither arrived nor been reported, each with the device that lacks it.
    pub(crate) fn missing_messages(&self) -> Vec<(&str, Id)> {
        let expected = self.ledger.messages.iter().flat_map(|(message, written)| {
            written.expected.iter().map(move |to| (message.as_str(), *to))
        });
        expected.filter(|(message, to)| self.is_missing(message, *to)).collect()
    }

    /// In the end, a sender has learned the outcome for each recipient.
    pub(crate) fn check_outcomes(&self, id: Id) {
        let install = &self.installs[id];
        for message in &install.memory.written {
            let delivered = install.screen.delivered.iter().filter(|report| report.id == *message);
            let undelivered =
                install.screen.undelivered.iter().filter(|report| report.id == *message);
            let mut known = BTreeSet::from([install.user]);
            known.extend(
                self.ledger.forgotten_recipients.get(message).into_iter().flatten().copied(),
            );
            known.extend(delivered.map(|report| report.user.as_str()));
            known.extend(undelivered.map(|report| report.to.user.as_str()));
            if !self.ledger.messages[message].to.iter().all(|user| known.contains(user)) {
                self.violation(
                    id,
                    &format!("never learns what has become of a message: {message}"),
                );
            }
        }
    }

    fn is_missing(&self, message: &str, to: Id) -> bool {
        let sender = &self.installs[self.ledger.messages[message].from];
        let recipient = &self.installs[to];
        let is_owed =
            sender.is_honest() && recipient.is_honest() && sender.memory.written.contains(message);
        let reports =
            Vec::from_iter(sender.screen.undelivered.iter().filter(|report| {
                report.id == message && report.to.user.as_str() == recipient.user
            }));
        // A sender with a false list names the devices of that list.
        let relation = self.ledger.relation(sender.user, recipient.user);
        let may_have_false_list = relation.may_be_deceived || relation.has_accepted_false_keys;
        let is_reported = reports.iter().any(|report| {
            report.to.device.is_none_or(|device| device == recipient.address.device())
        });
        let is_reported = is_reported
            || sender.screen.silent_devices.contains(&recipient.address)
            || relation.has_refused;
        // The inbox withdraws a message whose sender was rejected after its receipt.
        let reverse = self.ledger.relation(recipient.user, sender.user);
        let may_be_withdrawn = reverse.has_refused || reverse.has_accepted_false_keys;
        // A report needs a cause, or a messenger could report everything.
        let is_excused =
            is_reported && self.ledger.may_give_up || may_have_false_list || may_be_withdrawn;
        is_owed && !recipient.screen.messages.contains(message) && !is_excused
    }
}
