//! What this device believes about users, its own included.
//!
//! `users` asks the servers about a user and has the answer [checked](crate::check). `questions` shows the application
//! the changes of trust that checks have found, and takes its answers. `safety_number` computes what two users compare.

mod questions;
pub(crate) mod safety_number;
mod users;

pub use safety_number::SafetyNumberError;
pub use users::ListError;
