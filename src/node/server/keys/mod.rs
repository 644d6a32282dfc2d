//! Checks the keys that devices upload, which the state machine stores as opaque bytes.
//!
//! [`publish`] checks a whole request. Its keys are in the format of [`libsignal`], of [`mls`], or
//! of our own client library, which is [`native`]. Those of any other library are [`opaque`].
//!
//! All functions here are pure, so they can run on any thread. A check that depends on what is
//! stored belongs in the state machine. A problem names the invalid part as a JSON pointer.

pub(crate) mod check;
#[cfg(test)]
mod edge_cases;
pub(crate) mod key_package;
mod libsignal;
mod mls;
mod native;
mod opaque;
mod parse;
pub(crate) mod publish;
pub(crate) mod signature_key;
#[cfg(test)]
mod wycheproof;
