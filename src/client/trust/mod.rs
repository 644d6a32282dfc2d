//! What this device trusts about a user, and why. `docs/security/trust-transitions.md` has the levels and the table of transitions.
//!
//! There is one [`TrustRecord`] for each user, the device's own included, and one pure function that changes it: [`apply`]
//! takes the record and a piece of [`Evidence`], and returns the new record with its events. The record's fields are private
//! to this module, and the key store saves only what `apply` returns, so no other code can change what is trusted.
//!
//! * `record` has the record, and its parts are in `statements`, `events` and `log`.
//! * `evidence` has all that can change it, and `claim` parses the evidence that comes from the servers.
//! * `transition/` has `apply`.
//! * `gate` reads from the record whether a messenger may use a device, and `user` does that for the bare handshake.
//! * `lookup` reads from it whether a request about the user is anonymous or identified.

mod claim;
mod events;
mod evidence;
mod gate;
mod log;
mod lookup;
mod record;
mod statements;
mod transition;
mod user;

pub(crate) use claim::{ServersClaim, ShownUser};
pub(crate) use events::EventFilter;
pub(crate) use evidence::{
    Context, Decision, Evidence, Header, LookupFailure, Outcome, Policy, Refusal,
};
pub(crate) use gate::{BackgroundCheck, Gate, Traffic};
pub use log::Unconfirmed;
pub(crate) use log::is_day_over;
pub(crate) use lookup::{EnvelopeKey, Lookup};
pub use record::Verification;
pub(crate) use record::{DeviceKey, TrustRecord};
pub(crate) use transition::{apply, behind};
pub(crate) use user::{CheckedUser, KeyStatus, Vouched};

#[cfg(test)]
mod tests;
