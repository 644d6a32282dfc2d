//! What this device believes about users.

mod questions;
mod users;

pub use questions::SafetyNumberError;
pub use users::ListError;
