//! What this device trusts about a user, and why. `docs/security/trust-transitions.md` has the
//! state diagram and the rules.
//!
//! There is one [`TrustRecord`] for each user, the device's own included. One pure function changes
//! it: [`apply`] takes the record and a piece of [`Evidence`], and returns the new record. One
//! [`Gate`] reads from it whether a device may be used. The record's fields are private to this
//! crate, so no other code can change what is trusted.
//!
//! The crate does no I/O. It is a part of `oncekey-client`, and its API may change in any version.
//!
//! # Terms
//!
//! - The *local user* owns this device; in names, that is `own`. A record is about a contact, or
//!   about the local user.
//! - A user's *account key* signs that user's *device list*. A device is *listed* if it is on the
//!   pinned list, and *registered* if the servers have its keys. It has *departed* if the list
//!   names it so, or if an earlier list had it.
//! - When the servers show another account key than the one in use, that key is *offered*. This
//!   opens a *question*, like the prompt about a changed safety number in Signal: messages wait
//!   until the local user decides. No reply of the servers closes a question about a contact.
//! - Each of the local user's devices *vouches* for the account key that it has chosen for a
//!   contact, by syncing its choice to the others. When a device is removed, its choices are
//!   *withdrawn*, because the device may have been stolen.
//! - The *log* is the key transparency log. A list is *unconfirmed* while no proof from the log
//!   covers it, and *disputed* while a proof contradicts it.
//!
//! # Modules
//!
//! | module | what it does |
//! |---|---|
//! | `protocol/` | has the shared types: device lists, contact codes, reasons and time |
//! | `record` | has the record, whose parts are in `statements`, `lookup`, `log` and `events` |
//! | `evidence` | has all that can change the record; `claim` parses what comes from the servers |
//! | `transition/` | has `apply` |
//! | `gate` | decides which devices may be used, and which credentials a request may carry |

mod claim;
mod events;
mod evidence;
mod former;
mod gate;
mod log;
mod lookup;
pub mod protocol;
mod record;
mod statements;
mod transition;

pub use claim::{ServersClaim, ShownUser, behind};
pub use events::{EventFilter, PendingReset, TrustEvent, TrustEventKind};
pub use evidence::{
    Context, Decision, Evidence, Header, LookupFailure, Outcome, OwnDevice, Policy, Refusal,
};
pub use gate::{Gate, Traffic};
pub use log::{Unconfirmed, is_day_over};
pub use lookup::{EnvelopeKey, Lookup, Lookups};
pub use record::{AccountState, BackgroundCheck, DeviceKey, Forgotten, TrustRecord, Verification};
pub use statements::Statements;
pub use transition::apply;

#[cfg(test)]
mod tests;
