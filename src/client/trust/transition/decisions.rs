//! Evidence from the application. A later decision revises any earlier one.

use oncekey_x3dh::keys::AccountPublic;

use super::state::Transition;
use crate::{
    protocol::{
        Approval, Basis, ContactCode, Contradiction, Fact, Fingerprint, ListContradiction, Reason,
        SessionReplaced, TrustChange, TrustDecision,
    },
    trust::{
        events::EventState,
        evidence::{Decision, Refusal},
    },
};

impl Transition<'_> {
    pub(super) fn on_decision(&mut self, decision: Decision<'_>) -> Result<(), Refusal> {
        self.make_known();
        match decision {
            Decision::LookUp => self.allow_lookup(),
            Decision::AllowIdentifiedLookup => self.allow_identified_lookup(),
            Decision::Write => {
                self.allow_lookup();
                self.add_statement(Fact::Granted);
            }
            Decision::Exclude => self.add_statement(Fact::Excluded),
            Decision::Block => {
                self.add_statement(Fact::Blocked);
                self.close_resolved_events();
            }
            Decision::Unblock => self.add_statement(Fact::Unblocked),
            Decision::ScanCode(code) => self.scan(code),
            Decision::Verify(key) => self.verify(key),
            Decision::Account(key, decision) => self.decide_account(key, decision),
            Decision::Device(device, decision) => self.decide_device(device, decision),
            Decision::Resolve(change, decision) => self.resolve(change, decision)?,
            Decision::Acknowledge(change) => self.acknowledge(change)?,
        }
        Ok(())
    }

    fn allow_lookup(&mut self) {
        if self.record.statements.access_keys().is_empty() {
            self.add_statement(Fact::Identified);
        }
    }

    /// A refresh still tries the access key first, because the servers may only have lost it for a while.
    fn allow_identified_lookup(&mut self) {
        let former = self.record.statements.access_keys().first().copied();
        self.add_statement(Fact::IdentifiedDespiteKey);
        if let Some(former) = former {
            self.add_spare_access_key(former);
        }
    }

    /// A code proves the account key and the device that shows it, and names the current list.
    fn scan(&mut self, code: &ContactCode) {
        let is_rewind = self.is_rewind(code);
        self.verify(&code.account);
        self.adopt_access_key(code.access_key);
        self.decide_device(code.device, TrustDecision::Accept);
        self.record.failure = None;
        if is_rewind {
            self.add_statement(Fact::ListRewound(code.account, code.list));
            self.record.pin.announced = None;
        } else {
            self.note_list(&code.account, code.list);
        }
    }

    /// Whether `code` agrees with the servers against a newer or forked list that this device knows of. The servers and
    /// the contact's devices may all have lost that list, and only a code from the contact can confirm that. Going back
    /// to the code's list is called a *rewind*.
    fn is_rewind(&self, code: &ContactCode) -> bool {
        let record = &self.record;
        let is_contradicted = record.failure() == Some(Reason::Unconfirmed) || record.is_behind();
        if record.account() != Some(code.account) || !is_contradicted {
            return false;
        }
        let announced = record.announced_list();
        let newest = record
            .statements
            .newest_list(&code.account)
            .max(announced.map(|position| position.seq));
        let is_forked = record.events.history().any(|change| {
            matches!(
                change,
                TrustChange::Contradiction(ListContradiction {
                    kind: Contradiction::Forked { .. },
                    ..
                })
            )
        });
        Some(code.list) < newest || is_forked
    }

    fn verify(&mut self, key: &AccountPublic) {
        let former = self.record.account();
        let is_offered = self.record.offered_list().is_some_and(|list| list.account() == key);
        if !is_offered {
            self.withdraw_offer();
        }
        self.add_statement(Fact::Account(*key, Basis::Verified));
        self.record.log.end_dispute();
        self.close_resolved_events();
        if !is_offered && former.is_some_and(|former| former != *key) {
            self.raise_again(self.contradiction(Contradiction::Replaced));
        }
    }

    fn decide_account(&mut self, key: &AccountPublic, decision: TrustDecision) {
        let basis =
            if self.held_account() == Some(*key) { Basis::Verified } else { Basis::Accepted };
        self.add_statement(match decision {
            TrustDecision::Accept => Fact::Account(*key, basis),
            TrustDecision::Reject => Fact::AccountRejected(*key),
        });
    }

    fn decide_device(&mut self, device: Fingerprint, decision: TrustDecision) {
        self.add_statement(match decision {
            TrustDecision::Accept => Fact::Device(device, Approval::Accepted),
            TrustDecision::Reject => Fact::Device(device, Approval::Rejected),
        });
        self.close_decided_devices();
    }

    fn acknowledge(&mut self, change: &TrustChange) -> Result<(), Refusal> {
        self.check_open(change)?;
        let state =
            if change.can_be_rejected() { EventState::Acknowledged } else { EventState::Closed };
        self.record.events.set_state(change, state);
        // If only a removed device has introduced this user, mark the user as unknown, so that cleanup deletes the
        // record.
        if matches!(change, TrustChange::DecisionsRevoked(_))
            && self.record.statements.facts().next().is_none()
        {
            self.record.is_known = self.is_own();
        }
        Ok(())
    }

    fn resolve(&mut self, change: &TrustChange, decision: TrustDecision) -> Result<(), Refusal> {
        self.check_open(change)?;
        self.record.events.set_state(change, EventState::Closed);
        match (change, decision) {
            (TrustChange::Account(changed), _) => match (&changed.offered, decision) {
                (Some(list), _) => self.decide_account(list.account(), decision),
                (None, TrustDecision::Accept) => self.accept_no_account(),
                // There is no safety number with which to revise this, so the event stays open.
                (None, TrustDecision::Reject) => {
                    self.record.events.set_state(change, EventState::Acknowledged)
                }
            },
            (TrustChange::Devices(changed), _) => {
                for new in changed.new_devices() {
                    let device = Fingerprint::of(&new.identity);
                    // Removing a rejected device and adding it again must not get it accepted along with others.
                    if self.record.statements.approval(device) != Some(Approval::Rejected) {
                        self.decide_device(device, decision);
                    }
                }
            }
            (TrustChange::Session(replaced), TrustDecision::Accept) => {
                self.accept_session(replaced)
            }
            (TrustChange::Session(replaced), TrustDecision::Reject) => {
                self.decide_device(Fingerprint::of(&replaced.identity), decision);
            }
            (TrustChange::Identity(changed), TrustDecision::Accept) => {
                self.revoke(&(changed.peer.device(), changed.pinned));
                self.record.identities.push((changed.peer.device(), changed.offered));
                self.record.events.delete(|event| event == change);
            }
            (TrustChange::Unlisted(unlisted), _) => {
                for key in &unlisted.devices {
                    self.revoke(key);
                }
                self.record.events.delete(|event| event == change);
            }
            (TrustChange::Identity(_), TrustDecision::Reject)
            | (
                TrustChange::AccountKeyReset(_)
                | TrustChange::Contradiction(_)
                | TrustChange::LogContradiction(_)
                | TrustChange::Unconfirmed(_)
                | TrustChange::Unreachable(_)
                | TrustChange::DecisionsRevoked(_),
                _,
            ) => {}
        }
        Ok(())
    }

    /// The pinned list may have been false, so every session ends.
    fn accept_no_account(&mut self) {
        self.forget_account();
        for key in self.context.sessions {
            self.revoke(key);
        }
        self.record.events.delete(|_| true);
        if self.is_own() {
            self.record.log.restart_count();
        }
    }

    fn accept_session(&mut self, replaced: &SessionReplaced) {
        if let Some(session) = replaced.session {
            self.record.accepted_sessions.retain(|(device, _)| *device != replaced.device);
            self.record.accepted_sessions.push((replaced.device, session));
        }
    }

    /// The user must have seen exactly the keys that the decision is about.
    fn check_open(&self, change: &TrustChange) -> Result<(), Refusal> {
        if self.record.has_open(|open| open == change) { Ok(()) } else { Err(Refusal::Stale) }
    }
}
