//! The attacks and faults stop. Then every lie must come to light, there must be a way out, and all must come to rest.

use oncekey_client::{Reason, Verification};

use crate::{
    clock::{DAY, HOUR, MINUTE, START},
    ledger::Id,
    world::{Faults, USERS, World},
};

impl World {
    pub(crate) async fn end(&mut self) {
        println!("The faults stop.");
        self.faults = Faults::default();
        // A message is sent in a new session for a week, and the next transmission may be three days away.
        self.ledger.may_give_up |= self.now().since(START) >= 3 * DAY;
        Box::pin(self.replace_compromised_devices()).await;
        self.pass(DAY + HOUR).await;
        self.wake_up().await;
        Box::pin(self.check_that_users_were_told()).await;
        Box::pin(self.check_way_out()).await;
        self.check_that_scans_reach_own_devices().await;
        Box::pin(self.check_that_all_comes_to_rest()).await;
    }

    async fn replace_compromised_devices(&mut self) {
        while let Some(&id) =
            self.select(|install| install.is_compromised() && install.removed.is_none()).first()
        {
            if self.installs[id].primary == id {
                let new = self.replacement_device(self.user(id)).await;
                self.reset_account_key(new).await;
            } else {
                self.remove(id).await;
            }
            assert!(self.installs[id].removed.is_some(), "{:#?}", self.violations);
        }
    }

    /// A device that has used false keys gets an event, and a conflict of keys is never a silent wait.
    async fn check_that_users_were_told(&mut self) {
        println!("Everybody must have been told.");
        for id in self.honest() {
            for peer in &self.installs[id].memory.deceived_about {
                if !self.was_warned(id, peer) {
                    self.violation(id, &format!("is not told that it has used false keys: {peer}"));
                }
            }
            let (_, unsent) = self.send(id, &USERS).await;
            self.show_events(id).await;
            for recipient in unsent {
                if recipient.reason == Reason::Unconfirmed
                    && !self.was_warned(id, recipient.user.as_str())
                {
                    self.violation(
                        id,
                        &format!("refuses true keys without an event: {}", recipient.user),
                    );
                }
            }
        }
        self.settle().await;
    }

    /// From any state, two users who scan each other's codes can talk.
    async fn check_way_out(&mut self) {
        println!("One device of each user scans the codes of the others.");
        for id in self.honest() {
            self.end_wait_for_own_device(id).await;
        }
        let devices = USERS.map(|user| self.pick(&self.devices_of(user)));
        for guest in devices {
            for host in devices.into_iter().filter(|host| *host != guest) {
                if self.ledger.relation(self.user(guest), self.user(host)).has_blocked {
                    self.unblock(guest, self.user(host)).await;
                }
                if self.scan(guest, host).await.is_none() {
                    self.violation(guest, &format!("cannot scan a code: {}", self.name(host)));
                }
            }
        }
        let mut messages = Vec::new();
        for id in devices {
            messages.push(self.send(id, &USERS).await.0);
        }
        self.settle().await;
        self.pass(11 * MINUTE).await;
        self.wake_up().await;
        for (from, message) in devices.into_iter().zip(messages) {
            for to in devices {
                if to != from && !self.installs[to].screen.messages.contains(&message) {
                    self.violation(
                        to,
                        &format!("has no way out: it lacks {message} of {}", self.name(from)),
                    );
                }
            }
        }
    }

    async fn check_that_scans_reach_own_devices(&mut self) {
        for id in self.honest() {
            self.show_contacts(id).await;
            for (peer, shown) in &self.installs[id].screen.trust {
                if shown.map(|shown| shown.level) != Some(Verification::Verified) {
                    self.violation(id, &format!("has not learned of a scan: {peer}"));
                }
            }
        }
    }

    /// Does what the docs of [`Reason::AwaitingOwnDevice`] say.
    async fn end_wait_for_own_device(&mut self, id: Id) {
        if self.contact_code(id).await.is_some() {
            return;
        }
        let primary = self.installs[id].primary;
        if primary == id {
            self.rotate_access_key(id, &[]).await;
        } else {
            let code = self.pairing_code(id).await;
            self.add_device(primary, &code).await;
        }
        self.settle().await;
        self.pass(11 * MINUTE).await;
        self.wake_up().await;
    }

    /// A message may wait 30 days for keys, and then 30 days for its receipt.
    async fn check_that_all_comes_to_rest(&mut self) {
        println!("Every message must arrive or be reported.");
        for pause in [HOUR, DAY, 3 * DAY, 8 * DAY] {
            if !self.missing_messages().is_empty() && !self.ledger.may_give_up {
                self.pass(pause).await;
                self.wake_up().await;
            }
        }
        self.pass(61 * DAY).await;
        self.wake_up().await;
        for (message, id) in self.missing_messages() {
            self.violation(id, &format!("lacks a message: {message}"));
        }
        self.honest().into_iter().for_each(|id| self.check_outcomes(id));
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

    async fn wake_up(&mut self) {
        for id in self.honest() {
            self.insist(id, "syncs", async |messenger| messenger.sync().await).await;
        }
        self.settle().await;
    }

    /// Carries envelopes and decides events until there are none.
    async fn settle(&mut self) {
        for _ in 0..20 {
            let mut activity = 0;
            for id in self.honest() {
                activity += Box::pin(self.turn(id)).await.unwrap_or(1);
                activity += Box::pin(self.resolve_carefully(id)).await;
            }
            if activity == 0 {
                return;
            }
        }
        panic!("the envelopes or events do not stop");
    }
}
