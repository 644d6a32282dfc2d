//! No warning blames a contact who did nothing, and only the user ends the wait for a new key.

use oncekey_client::{Envelope, TrustEvent, TrustEventKind};
use oncekey_types::DeviceId;

use crate::{
    ledger::{Acceptance, Cause, Id, User},
    servers::Log,
    world::{World, user_named},
};

impl World {
    pub(crate) fn check_event(&mut self, id: Id, event: &TrustEvent) {
        let peer = user_named(event.user.as_str());
        if self.installs[id].is_honest() && !self.has_cause(id, peer, &event.kind) {
            self.violation(id, &format!("warns without a cause: {event}"));
        }

        let now = self.now();
        let install = &mut self.installs[id];
        if event.needs_decision() {
            install.memory.key_changes.insert(peer, now);
        }
        install.screen.events.push(event.clone());
    }

    fn has_cause(&self, id: Id, peer: User, event: &TrustEventKind) -> bool {
        let has = |cause| self.ledger.causes.contains(&(peer, cause));
        let installs = |device: &DeviceId| {
            self.select(|install| install.user == peer && install.address.device() == *device)
        };
        let was_gone =
            |id: &Id| !self.installs[*id].is_current() || self.installs[*id].has_returned;
        let has_left = |device| installs(device).iter().any(was_gone);
        let is_rolled_back = self.ledger.rolled_back.contains(peer);

        // Being offline excuses no warning. But a device with a wrong date must refuse the dated
        // signatures of the witnesses.
        let install = &self.installs[id];
        let may_lack_proof =
            self.log == Log::Witnessed && (install.has_met_bad_servers || install.had_wrong_clock);

        // One device of the user may have met the peer before a reset, and another one after it.
        let may_have_two_keys = has(Cause::NewAccountKey)
            && self.select(|install| install.user == self.user(id)).len() > 1
            && peer != self.user(id);
        let is_old_copy = self.ledger.causes.contains(&(self.user(id), Cause::OldFolder(id)));
        let has_removed_device =
            self.installs.iter().any(|own| own.user == install.user && own.removed.is_some());

        match event {
            _ if has(Cause::Attack) => true,
            TrustEventKind::DevicesChanged { added, removed } => {
                added.iter().all(|device| !installs(device).is_empty())
                    && removed.iter().all(has_left)
            }
            TrustEventKind::AccountChanged { .. } | TrustEventKind::AccountKeyReset { .. } => {
                has(Cause::NewAccountKey)
            }
            TrustEventKind::SessionReplaced { .. } if is_old_copy => true,
            TrustEventKind::SessionReplaced { device } => {
                // False keys end the sessions with the true devices.
                let was_deceived = self.ledger.relation(peer, install.user).has_accepted_false_keys;
                installs(device).into_iter().any(|other| {
                    was_deceived
                        || has(Cause::LostSessions(other))
                        || has(Cause::ForgedSession { from: id, to: other })
                })
            }
            TrustEventKind::TrustRevised => has(Cause::NewAccountKey) || has_removed_device,
            TrustEventKind::Contradiction => is_rolled_back || may_lack_proof || may_have_two_keys,
            _ => false,
        }
    }

    /// No message leaves the outbox while a changed account key is undecided or rejected.
    pub(crate) fn check_release(&self, id: Id, envelope: &Envelope) {
        let peer = user_named(envelope.to.user_id().unwrap().as_str());
        let Some(message) = &envelope.message_id else { return };
        let memory = &self.installs[id].memory;
        let Some(asked) = memory.key_changes.get(peer) else { return };

        // An earlier decision may have arrived from another device since. That includes a decision
        // of this device which its backup lacks, because the others send it back after a restore.
        let has_other_device = self.select(|install| install.user == self.user(id)).len() > 1;
        let is_lost = |at| memory.accepted.get(peer).is_none_or(|kept| *kept < at);
        let may_have_arrived =
            |accepted: &Acceptance| accepted.on != id || (has_other_device && is_lost(accepted.at));

        let acceptances = self.ledger.relation(self.user(id), peer).acceptances;
        let is_accepted =
            acceptances.iter().any(|accepted| accepted.at >= *asked || may_have_arrived(accepted));
        if !is_accepted {
            self.violation(id, &format!("sends a message before a key is accepted: {message}"));
        }
    }
}
