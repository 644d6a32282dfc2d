//! What this device believes about users, its own included.
//!
//! `users` asks the servers about a user and has the answer [checked](crate::check). `questions` shows the application
//! the changes of trust that checks have found, takes its answers, and computes safety numbers.

mod questions;
mod users;

pub use questions::SafetyNumberError;
pub use users::ListError;
