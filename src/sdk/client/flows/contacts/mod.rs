//! Keeps track of which keys this device trusts, both for other users and for its own user.
//! `Client` and `Messenger` share this code.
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
