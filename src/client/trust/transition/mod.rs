//! The one function that changes a record.
//!
//! `servers`, `decisions` and `devices` each handle the evidence from one origin. After every piece of evidence,
//! `state` restores the invariants of the record, and `events` closes the events whose cause is gone. So no handler can
//! forget a consequence.

mod decisions;
mod devices;
mod events;
mod servers;
mod staleness;
mod state;

pub(crate) use servers::behind;

use self::state::Transition;
use super::{
    evidence::{Context, Evidence, Outcome, Refusal},
    record::TrustRecord,
    user::CheckedUser,
};

/// Returns what `record` becomes with `evidence`. It does no I/O, and reads neither a clock nor random numbers.
pub(crate) fn apply(record: TrustRecord, evidence: Evidence<'_>, context: &Context<'_>) -> Outcome {
    let mut transition = Transition::new(record, context);
    let logged_out = transition.logged_out_devices();
    let verdict = dispatch(&mut transition, evidence);
    transition.reconcile();
    transition.report_logouts(&logged_out);
    transition.reconcile_events();
    Outcome { record: transition.record, ended_sessions: transition.ended_sessions, verdict }
}

fn dispatch(
    transition: &mut Transition<'_>,
    evidence: Evidence<'_>,
) -> Result<Option<CheckedUser>, Refusal> {
    match evidence {
        Evidence::Response(claim, policy) => {
            return transition.on_response(claim, policy).map(Some);
        }
        Evidence::NoResponse(policy) => return transition.on_no_response(policy).map(Some),
        Evidence::LookupFailed(failure, began) => transition.on_failure(failure, began),
        Evidence::PendingReset(reset) => transition.on_pending_reset(reset),
        Evidence::Decision(decision) => transition.on_decision(decision)?,
        Evidence::Header(header) => transition.on_header(header),
        Evidence::Logout(peer) => transition.on_logout(peer),
        Evidence::MessageShown => transition.record.is_known = true,
        Evidence::SessionReplaced(peer, session, policy) => {
            transition.on_session_replaced(peer, session, policy)
        }
        Evidence::IdentityUsed(device, identity) => {
            transition.on_identity_used(device, identity)?
        }
        Evidence::IdentityOffered(device, identity) => {
            transition.compare_identity(device, identity)
        }
        Evidence::Statements { sender, statements, listed } => {
            transition.on_statements(sender, statements, listed)
        }
        Evidence::StatementsSent => transition.record.statements.is_unsynced = false,
        Evidence::OwnDevices(listed) => transition.on_own_devices(listed),
        Evidence::OwnListPublished(list, epoch) => transition.on_own_list(list, epoch)?,
        Evidence::PairingStarted(secret) => transition.on_pairing_started(secret),
        Evidence::PairingProof(proof) => transition.on_pairing_proof(proof),
        Evidence::Restored => transition.on_restore(),
    }
    Ok(None)
}
