//! Checks the keys that devices upload, which the state machine stores as opaque bytes.
//!
//! [`check`] is the entry point. The kind of a device's identity key decides the format of its other keys, and each
//! format has a module: [`native`], [`libsignal`] and [`mls`]. All functions here are pure, so they can run on any
//! thread. A check that depends on what is stored does not belong here, but in the state machine.

pub(crate) mod check;
pub(crate) mod import;
pub(crate) mod key_package;
mod libsignal;
mod mls;
mod native;
mod parse;
pub(crate) mod signature_key;
#[cfg(test)]
mod wycheproof;
