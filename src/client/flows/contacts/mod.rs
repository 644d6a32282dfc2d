//! What this device trusts about users, its own included.
//!
//! `users` asks the servers about a user and has the answer [checked](crate::trust). `decisions` shows the application
//! the changes of trust that checks have found, and takes its decisions. `safety_number` computes what two users compare.

mod decisions;
mod safety_number;
mod users;

pub(crate) use safety_number::Comparison;
pub use safety_number::{SafetyNumberError, SafetyNumbers};
pub use users::ListError;
pub(super) use users::UserRead;
