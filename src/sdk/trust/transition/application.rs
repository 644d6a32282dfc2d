//! Updates a trust record with what the local user has decided on this device, such as blocking a
//! contact or accepting a new account key. A later decision overrides any earlier one.

use oncekey_x3dh::keys::AccountPublic;

use super::state::Transition;
use crate::{
    events::{Cause, EventFilter, TrustEvent},
    evidence::{Decision, Refusal},
    protocol::{ContactCode, TrustDecision},
    statements::{Basis, Register},
};

impl Transition<'_> {
    pub(super) fn on_decision(&mut self, decision: Decision<'_>) -> Result<(), Refusal> {
        if let Decision::Resolve(event, _) | Decision::Acknowledge(event) = decision {
            self.acknowledge(event)?;
        }

        self.make_known();
        match decision {
            Decision::LookUp | Decision::Acknowledge(_) => {}
            Decision::AllowIdentifiedLookup => self.record.access.allows_token = true,
            Decision::Write => self.record.decisions.is_contact = true,
            Decision::Block => self.record.decisions.blocked.set(true, self.context.now),
            Decision::Unblock => self.record.decisions.blocked.set(false, self.context.now),
            Decision::ScanCode(code) => self.scan(code),
            Decision::Verify(key) => self.verify(*key),
            Decision::Account(key, decision) => self.decide(*key, decision),
            Decision::Resolve(event, decision) => {
                if let Some(key) = event.offered_account() {
                    self.decide(key, decision);
                }
            }
        }
        Ok(())
    }

    /// Marks `event` as seen. Fails if the event is no longer open: the servers may have shown yet
    /// another account key since, and a decision must apply only to the key that the local user
    /// saw.
    fn acknowledge(&mut self, event: &TrustEvent) -> Result<(), Refusal> {
        let events = &mut self.record.events;
        if events.matching(EventFilter::Open).all(|open| open.cause != *event.cause) {
            return Err(Refusal::Stale);
        }
        events.acknowledge(&event.cause);
        Ok(())
    }

    /// Applies a contact code, which verifies the account key and brings an access key.
    fn scan(&mut self, code: &ContactCode) {
        self.verify(code.account);
        self.note_list(code.account, code.access_key.list);
        self.record.decisions.is_contact = true;

        // The code's access key is tried first, even if the servers have refused it before.
        self.record.access.merge(code.access_key);
        self.record.access.refusal = None;
        self.record.access.allows_token = false;
    }

    /// Puts `key` into use as verified.
    fn verify(&mut self, key: AccountPublic) {
        if self.is_unexpected(key) {
            self.raise_again(Cause::Replaced(key));
        }
        self.choose(key, Basis::Verified);

        // A verification does not depend on the servers, so it overrides their transparency log.
        // Stop holding messages back for a conflicting proof, and dismiss the warning about a
        // missing one.
        self.record.log.end_dispute();
        self.record.events.acknowledge(&Cause::NoProof);
    }

    fn decide(&mut self, key: AccountPublic, decision: TrustDecision) {
        match decision {
            TrustDecision::Accept => self.choose(key, Basis::Accepted),
            // Ignore a rejection of the local user's own key. A rejection is undone by comparing
            // safety numbers, and users have no safety number with themselves.
            TrustDecision::Reject if self.record.is_own => {}
            TrustDecision::Reject => {
                let clock = self.record.account_clock().next(self.context.now);
                self.record.decisions.rejected = Register { clock, value: Some(*key.as_bytes()) };
            }
        }
    }
}
