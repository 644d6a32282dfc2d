//! The faults stop, and each message gets its verdict.
//!
//! Nothing is repaired before the verdict: devices come online, users accept true account keys, and
//! time passes.

use oncekey_client::{Error, Lookups, Preset, Reason, Received, Verification};

use crate::{
    clock::{DAY, HOUR, MINUTE},
    ledger::Id,
    oracle::{Exception, Owed},
    world::{Faults, Scenario, USERS, World},
};

impl World {
    pub(crate) async fn end(&mut self) {
        println!("The faults stop.");
        self.faults = Faults::default();
        Box::pin(self.wait_for_deliveries()).await;

        println!("The verdict is due.");
        let waiting = self.check_promise().await;
        if self.scenario == Scenario::Attackers {
            Box::pin(self.check_that_lies_come_to_light()).await;
            Box::pin(self.check_way_out(&waiting)).await;
        } else if !waiting.is_empty() {
            Box::pin(self.check_that_waiting_ends(&waiting)).await;
        }
        Box::pin(self.check_that_senders_are_told()).await;
        if self.chance(0.2) {
            Box::pin(self.check_that_all_comes_to_rest()).await;
        }
        self.print_exceptions(&waiting);
    }

    async fn wait_for_deliveries(&mut self) {
        for pause in [11 * MINUTE, 2 * HOUR, DAY, DAY, 2 * DAY, 2 * DAY, 8 * DAY, 14 * DAY] {
            self.pass(pause).await;
            self.wake_up().await;

            let mut is_done = self.honest().iter().all(|id| self.outdated_blocks(*id).is_empty());
            for owed in self.unexcused() {
                is_done &= pause >= DAY && self.is_waiting(&owed).await;
            }
            if is_done {
                return;
            }
        }
    }

    fn unexcused(&self) -> Vec<Owed> {
        self.missing().into_iter().filter(|owed| self.exception(owed).is_none()).collect()
    }

    /// Returns the messages that wait because of `SecurityFirst`.
    async fn check_promise(&self) -> Vec<Owed> {
        for id in self.honest() {
            for peer in self.outdated_blocks(id) {
                self.violation(id, &format!("lacks the last decision about a block: {peer}"));
            }
        }

        let mut waiting = Vec::new();
        for owed in self.unexcused() {
            if self.is_waiting(&owed).await {
                waiting.push(owed);
            } else {
                self.report(&owed, "lacks a message").await;
            }
        }
        waiting
    }

    async fn is_waiting(&self, owed: &Owed) -> bool {
        let written = &self.ledger.messages[&owed.message];
        let is_strict = |id: Id| self.installs[id].preset == Preset::SecurityFirst;
        let is_unsent = self.senders_reason(owed).await == Some(Reason::AccessKeyRefused);
        let is_held = match written.deliveries[&owed.to].received {
            Some(Received::Held(Reason::AccessKeyRefused)) => true,
            // The reason may have changed since `receive` has returned it.
            Some(Received::Held(_)) => self.is_refused(owed.to, self.user(written.from)).await,
            _ => false,
        };
        is_strict(written.from) && is_unsent || is_strict(owed.to) && is_held
    }

    async fn senders_reason(&self, owed: &Owed) -> Option<Reason> {
        let sender = self.messenger(self.ledger.messages[&owed.message].from);
        let recipient = &self.installs[owed.to];
        let mut deliveries = sender.unconfirmed_deliveries(&owed.message).await.ok()?;
        deliveries.retain(|delivery| delivery.user.as_str() == recipient.user);
        deliveries.retain(|delivery| {
            delivery.device.is_none_or(|device| device == recipient.address.device())
        });
        deliveries.first()?.reason
    }

    async fn report(&self, owed: &Owed, what: &str) {
        let Owed { message, to } = owed;
        let written = &self.ledger.messages[message];
        let sender = self.name(written.from);
        let reason = self.senders_reason(owed).await;
        let history = &written.deliveries[to];
        self.violation(*to, &format!("{what}: {message} of {sender}, {reason:?}, {history:?}"));
    }

    /// Whether a device says that it cannot look `peer` up. The threat model names this limit of
    /// devices without the fallback to their token.
    async fn is_refused(&self, id: Id, peer: &str) -> bool {
        // For a user without a known access key, `devices` would send the token.
        let messenger = self.messenger(id);
        let contact = messenger.contact(peer).await.unwrap();
        if contact.verification.is_none() && contact.lookups == Lookups::Identified {
            return self.installs[id].memory.refused_keys.contains(peer);
        }

        let refused = Reason::AccessKeyRefused;
        match messenger.devices(peer).await {
            Ok(devices) => devices.iter().any(|device| device.unusable == Some(refused)),
            Err(error) => matches!(error, Error::KeysUnavailable(reason) if reason == refused),
        }
    }

    async fn check_that_lies_come_to_light(&mut self) {
        self.pass(DAY + HOUR).await;
        self.wake_up().await;
        for id in self.honest() {
            for peer in &self.installs[id].memory.deceived_about {
                // The user may have answered on another device, and a block hides all events.
                let is_handled = self.ledger.relation(self.user(id), peer).has_resolved
                    || self.known_block(id, peer).is_blocked;
                if !is_handled && !self.was_warned(id, peer) && !self.is_refused(id, peer).await {
                    self.violation(id, &format!("is not told that it has used false keys: {peer}"));
                }
            }
        }
    }

    /// Does what [`Reason::AccessKeyRefused`] says.
    async fn check_that_waiting_ends(&mut self, waiting: &[Owed]) {
        for owed in waiting {
            let from = self.ledger.messages[&owed.message].from;
            for (id, peer) in [(from, self.user(owed.to)), (owed.to, self.user(from))] {
                self.allow_name(self.user(id), peer);
                self.call(id, "allows an identified lookup", async |messenger| {
                    messenger.allow_identified_lookup(peer).await
                })
                .await;
            }
        }
        self.wait_for_deliveries().await;
        for owed in self.unexcused().iter().filter(|owed| waiting.contains(owed)) {
            self.report(owed, "lacks a message that has waited").await;
        }
    }

    /// From any state, users who scan each other's codes can talk, and no waiting message is lost.
    async fn check_way_out(&mut self, waiting: &[Owed]) {
        println!("One device of each user scans the codes of the others.");
        let mut lost = self.unexcused();
        lost.retain(|owed| !waiting.contains(owed));

        for id in self.honest() {
            if self.is_pairing_undone(id) {
                let code = self.pairing_code(id).await;
                self.add_device(self.installs[id].primary, &code).await;
                self.installs[id].memory.has_pairing_proof = true;
                self.wait_for_deliveries().await;
            }
        }

        let devices = USERS.map(|user| self.pick(&self.devices_of(user)));
        for guest in devices {
            for host in devices.into_iter().filter(|host| *host != guest) {
                if self.known_block(guest, self.user(host)).is_blocked {
                    self.toggle_block(guest, self.user(host)).await;
                }
                if self.scan(guest, host).await.is_none() {
                    self.violation(guest, &format!("cannot scan a code: {}", self.name(host)));
                }
            }
            self.send(guest, &USERS).await;
        }
        self.wake_up().await;
        self.wait_for_deliveries().await;

        for owed in self.unexcused().iter().filter(|owed| !lost.contains(owed)) {
            self.report(owed, "has no way out").await;
        }
        for id in self.honest() {
            for peer in USERS.into_iter().filter(|peer| *peer != self.user(id)) {
                let shown = self.installs[id].screen.trust[peer];
                if shown.is_none_or(|shown| shown.level != Verification::Verified) {
                    self.violation(id, &format!("has not learned of a scan: {peer}"));
                }
            }
        }
    }

    /// A message may wait 30 days for keys, and then 30 days for its receipt.
    async fn check_that_senders_are_told(&mut self) {
        for pause in [DAY, 31 * DAY, 31 * DAY] {
            let have_outcomes = self.honest().iter().all(|id| self.without_outcome(*id).is_empty());
            if have_outcomes && self.missing().iter().all(|owed| self.is_sender_told(owed)) {
                return;
            }
            self.pass(pause).await;
            self.wake_up().await;
        }

        for id in self.honest() {
            for message in self.without_outcome(id) {
                self.violation(id, &format!("never learns the outcome of a message: {message}"));
            }
        }
        for owed in self.missing().iter().filter(|owed| !self.is_sender_told(owed)) {
            self.report(owed, "lacks a message whose sender is not told").await;
        }
    }

    async fn check_that_all_comes_to_rest(&mut self) {
        self.pass(61 * DAY).await;
        self.wake_up().await;
        self.pass(20 * DAY).await;
        for id in self.honest() {
            if self.sync(id).await.is_none() {
                self.violation(id, "cannot sync in the end");
            }
            if self.post(id).await != Some(0) {
                self.violation(id, "does not stop sending envelopes");
            }
        }
    }

    fn print_exceptions(&self, waiting: &[Owed]) {
        let deliveries = Vec::from_iter(
            self.ledger.messages.values().flat_map(|written| written.deliveries.values()),
        );
        let repeated = deliveries.iter().filter(|delivery| delivery.times_read > 1);
        let mut exceptions =
            Vec::from_iter(self.missing().iter().filter_map(|owed| self.exception(owed)));
        exceptions.extend(waiting.iter().map(|_| Exception::Waiting));
        exceptions.extend(repeated.map(|_| Exception::RepeatedAfterRestore));
        println!(
            "RESULT: {:?}, {} deliveries, {} exceptions: {exceptions:?}",
            self.scenario,
            deliveries.len(),
            exceptions.len()
        );
    }

    /// Every device comes online, until no envelope and no decision is left.
    async fn wake_up(&mut self) {
        let mut busy = self.honest();
        for &id in &busy {
            self.come_online(id).await;
            self.resolve_carefully(id).await;
            for peer in USERS {
                if self.ledger.relation(self.user(id), peer).has_rejected {
                    self.accept_true_key(id, peer).await;
                }
            }
        }
        for _ in 0..20 {
            for id in busy {
                Box::pin(self.turn(id)).await;
                if Box::pin(self.resolve_carefully(id)).await > 0 {
                    Box::pin(self.turn(id)).await;
                }
                self.show_contacts(id).await;
            }
            busy = self.select(|install| install.is_honest() && !install.mailbox.is_empty());
        }
        assert!(busy.is_empty(), "the envelopes do not stop");
    }
}
