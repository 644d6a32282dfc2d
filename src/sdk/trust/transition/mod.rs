//! [`apply`], the only function that changes a trust record.
//!
//! `servers`, `application` and `devices` each handle the evidence from one origin, and share the
//! steps in `state`. Every transition ends with `finish`, which compares the new record with the
//! old one, raises the resulting events, and marks the record for syncing to the local user's other
//! devices. So no handler can forget these steps.

mod application;
mod devices;
mod servers;
mod state;

use self::state::Transition;
use crate::{
    events::Cause,
    evidence::{Context, Evidence, Outcome, Refusal},
    record::TrustRecord,
};

/// Applies `evidence` to `record`, and returns the new record. This is a pure function: it reads
/// neither a clock nor random numbers.
pub fn apply(record: TrustRecord, evidence: Evidence<'_>, context: &Context<'_>) -> Outcome {
    let mut transition = Transition::new(record, context);
    let verdict = transition.dispatch(evidence);
    transition.finish(evidence, verdict)
}

impl Transition<'_> {
    fn dispatch(&mut self, evidence: Evidence<'_>) -> Result<(), Refusal> {
        match evidence {
            Evidence::Response(claim, policy) => self.on_response(claim, policy)?,
            Evidence::LookupFailed(failure, began, policy) => {
                self.on_failure(failure, began, policy)
            }
            Evidence::KeyRefused(lookup) => self.on_key_refused(lookup),
            Evidence::KeyRateLimited(lookup) => {
                self.record.access.has_fallen_back |= lookup.has_fallback
            }
            Evidence::PendingReset(Some(reset)) => self.raise(Cause::Reset(reset)),
            Evidence::PendingReset(None) => {
                self.record.events.delete(|cause| matches!(cause, Cause::Reset(_)))
            }
            Evidence::Decision(decision) => self.on_decision(decision)?,
            Evidence::Header(header) => self.on_header(header),
            Evidence::Logout(peer) => self.on_logout(peer),
            Evidence::MessageShown => self.record.is_known = true,
            Evidence::SessionReplaced(peer) => self.raise_again(Cause::Session(peer.device)),
            Evidence::Statements { sender, statements, listed } => {
                self.on_statements(sender, statements, listed)
            }
            Evidence::StatementsSent => self.record.is_unsynced = false,
            Evidence::OwnDevices { before, after } => self.on_own_devices(before, after),
            Evidence::OwnListPublished(list, epoch) => self.on_own_list(list, epoch)?,
            Evidence::PairingStarted(secret) => {
                // A device shows the same code until a pairing has used it.
                self.record.pairing_secret.get_or_insert(secret);
            }
            Evidence::PairingProof(proof) => self.on_pairing_proof(proof),
            Evidence::Restored => self.on_restore(),
        }
        Ok(())
    }
}
