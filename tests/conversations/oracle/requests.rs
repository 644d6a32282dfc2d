//! What the servers learn from a device, and what they can do to it.

use oncekey_client::{Error, NetworkError, Preset};

use crate::{
    ledger::{Cause, Id, User},
    servers::{Conditions, LieKind, Log, Traffic},
    world::{UNKNOWN_SENDER, USERS, World},
};

impl World {
    /// The application is about to name `peer` in a call. Without a code, that is an identified
    /// first contact.
    pub(crate) fn note_naming(&mut self, id: Id, peer: User) {
        if !self.installs[id].memory.anonymous.contains(peer) {
            self.ledger.relation_mut(self.user(id), peer).may_look_up_identified = true;
        }
    }

    pub(crate) fn allow_name(&mut self, user: User, peer: User) {
        self.ledger.relation_mut(user, peer).may_look_up_identified = true;
        for id in self.devices_of(user) {
            self.installs[id].memory.anonymous.remove(peer);
        }
    }

    /// No request names both users, unless the application has chosen that or allows the fallback.
    pub(crate) fn check_traffic(&mut self, id: Id, conditions: Conditions, traffic: &Traffic) {
        if !conditions.are_tolerated() {
            self.installs[id].last_failure = self.now();
        }
        self.installs[id].has_met_bad_servers |= conditions.may_spoil_replies();
        if !self.installs[id].is_honest() {
            return;
        }
        self.note_lie(id, traffic);
        self.installs[id].memory.refused_keys.extend(traffic.refused_keys.iter().cloned());
        let user = self.user(id);
        let may_fall_back = self.installs[id].preset.config().token_fallback;
        for peer in USERS.into_iter().chain([UNKNOWN_SENDER]).filter(|peer| *peer != user) {
            if may_fall_back && traffic.refused_keys.contains(peer) {
                self.allow_name(user, peer);
            }
            let forms = [format!("/{peer}"), format!("={peer}"), format!("\"{peer}\"")];
            let names_peer = |request: &String| forms.iter().any(|form| request.contains(form));
            if !traffic.identified.iter().any(names_peer) {
                continue;
            }
            if self.installs[id].memory.anonymous.contains(peer) {
                self.violation(id, &format!("makes an identified lookup despite a code: {peer}"));
            } else if !may_fall_back && !self.ledger.relation(user, peer).may_look_up_identified {
                self.violation(
                    id,
                    &format!("makes an identified lookup of its own accord: {peer}"),
                );
            }
        }
    }

    fn note_lie(&mut self, id: Id, traffic: &Traffic) {
        let Some(lie) = traffic.lie else { return };

        self.ledger.causes.insert((lie.about, Cause::Attack));
        let requires_proof =
            self.log == Log::Witnessed && self.installs[id].preset == Preset::SecurityFirst;
        match lie.kind {
            LieKind::FalseKeys if !requires_proof => {
                self.ledger.relation_mut(self.user(id), lie.about).may_be_deceived = true;
            }
            LieKind::OldDeviceList => {
                self.ledger.rolled_back.insert(lie.about);
            }
            _ => {}
        }
    }

    /// A call fails only for a reason that is true.
    pub(crate) fn check_error(&self, id: Id, conditions: Conditions, error: &Error) {
        let install = &self.installs[id];
        let is_failing = !conditions.are_tolerated();
        let has_reason = match error {
            Error::ClockSkew => install.has_wrong_clock(),
            Error::RestoredCopy => install.restores > 0,
            // The ending checks that these do not last.
            Error::KeysUnavailable(_) | Error::AccountMismatch => true,
            Error::Servers { .. } if self.ledger.lost_resets.contains(install.user) => true,
            Error::Servers { is_retryable, .. } => {
                is_failing || *is_retryable && self.log == Log::Witnessed
            }
            Error::DeviceIdTaken => self.ledger.rolled_back.contains(install.user),
            Error::NotPaired => is_failing || self.ledger.rolled_back.contains(install.user),
            _ => false,
        };
        if error.network_error().is_some_and(|cause| *cause != NetworkError::ConnectionRefused) {
            self.violation(id, &format!("names a false cause: {error}"));
        }
        if install.is_honest() && !has_reason {
            self.violation(id, &format!("fails without a reason: {error}"));
        }
    }
}
