//! Closes the events whose cause is gone, and raises the events that follow from the state of the record.
//!
//! An event that proves an attack, such as a forked list or a false entry of the log, stays until the application has seen it.

use oncekey_types::DeviceId;
use oncekey_x3dh::keys::IdentityPublic;

use super::state::Transition;
use crate::{
    protocol::{Contradiction, DevicesChanged, TrustChange},
    trust::events::{EventFilter, EventState},
};

impl Transition<'_> {
    pub(super) fn reconcile_events(&mut self) {
        let record = &self.record;
        if record.is_unreachable() && record.has_access() && !self.is_own() {
            self.raise(TrustChange::Unreachable(record.user.clone()));
        }

        let history = self.record.events.history();
        let obsolete = Vec::from_iter(history.filter(|change| self.is_obsolete(change)).cloned());
        self.record.events.delete(|change| obsolete.contains(change));
    }

    /// Closes the events that ask the user to verify or to block, if the user has just done all of that.
    pub(super) fn close_resolved_events(&mut self) {
        let is_verified = self.record.verified_account().is_some();
        let is_blocked = self.record.is_blocked();
        let resolved = self.record.events.history().filter(|change| match change {
            TrustChange::DecisionsRevoked(revoked) => {
                (is_verified || !revoked.was_verified) && (is_blocked || !revoked.was_blocked)
            }
            TrustChange::Unconfirmed(_) => is_verified,
            _ => false,
        });
        for change in Vec::from_iter(resolved.cloned()) {
            self.record.events.set_state(&change, EventState::Closed);
        }
    }

    fn is_obsolete(&self, change: &TrustChange) -> bool {
        let record = &self.record;
        match change {
            _ if !record.is_known => true,
            TrustChange::Devices(changed) => {
                // A device that has come and gone has read messages meanwhile, so the user must see that.
                let has_unseen_removal = !changed.removed.is_empty() && self.is_unseen(change);
                let is_any_in_use =
                    changed.new_devices().any(|new| self.is_in_use(new.device, &new.identity));
                !has_unseen_removal && !is_any_in_use
            }
            TrustChange::Session(replaced) => {
                !self.is_in_use(replaced.device, &replaced.identity) && !self.is_unseen(change)
            }
            TrustChange::Unconfirmed(_) => record.log.unconfirmed_since.is_none(),
            TrustChange::Unreachable(_) => !record.is_unreachable() || record.has_offer(),
            TrustChange::Contradiction(contradiction) => self.is_settled(contradiction.kind),
            // These events are deleted by the transition that removes their cause.
            TrustChange::Account(_)
            | TrustChange::AccountKeyReset(_)
            | TrustChange::DecisionsRevoked(_)
            | TrustChange::Identity(_)
            | TrustChange::Unlisted(_) => false,
            TrustChange::LogContradiction(_) => false,
        }
    }

    fn is_settled(&self, contradiction: Contradiction) -> bool {
        let record = &self.record;
        let is_current =
            record.failure.is_none() && record.pin.checked.is_some() && !record.is_behind();
        match contradiction {
            Contradiction::RolledBack { .. } => is_current,
            Contradiction::BetweenOwnDevices => !self.has_conflicting_first_uses(),
            Contradiction::Forked { .. } | Contradiction::Withdrawn | Contradiction::Replaced => {
                false
            }
        }
    }

    fn is_unseen(&self, change: &TrustChange) -> bool {
        self.record.events.changes(EventFilter::New).any(|unseen| unseen == change)
    }

    fn is_in_use(&self, device: DeviceId, identity: &IdentityPublic) -> bool {
        let is_listed = self.record.list().is_some_and(|list| list.has(device, identity));
        is_listed && !self.record.is_logged_out(device)
    }

    pub(super) fn logged_out_devices(&self) -> Vec<DeviceId> {
        let devices = self.record.pin.logouts.keys().copied();
        devices.filter(|device| self.record.is_logged_out(*device)).collect()
    }

    /// Reports the devices that have logged out as removed, except for the `earlier` ones. The logout of the last
    /// device is not reported here, because it raises `Unreachable`.
    pub(super) fn report_logouts(&mut self, earlier: &[DeviceId]) {
        let mut removed = self.logged_out_devices();
        removed.retain(|device| !earlier.contains(device));
        if let Some(list) = self.record.list()
            && !removed.is_empty()
            && !self.record.has_no_devices()
        {
            self.report_devices(DevicesChanged {
                removed,
                ..DevicesChanged::none(&self.record.user, list)
            });
        }
    }
}
