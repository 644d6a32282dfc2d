//! What this device trusts about users, its own included. A client and a messenger share all of it.
//!
//! `directory` asks the servers about a user, and has [`oncekey_trust`] check the answer. `events`
//! lists what the checks have found, and `safety_number` computes what two users compare.

mod directory;
mod error;
mod events;
mod safety_number;

pub(crate) use directory::Directory;
pub use error::ListError;
pub(crate) use events::trust_events;
pub(crate) use safety_number::Comparison;
pub use safety_number::{SafetyNumberError, SafetyNumbers};
