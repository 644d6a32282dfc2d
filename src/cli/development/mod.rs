//! The commands that run a whole cluster on this machine, to try Oncekey out.
//!
//! Only this folder may import `oncekey_local`, so that no command for production depends on it.

pub(crate) mod demo;
pub(crate) mod dev;
