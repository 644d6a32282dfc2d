//! [`oncekey_client::Messenger`] in types that every language has: texts, bytes, records, enums and one error. It has no
//! rule of the protocol.
//!
//! UniFFI exports this crate to Python, Kotlin and Swift, and the package for TypeScript wraps it. The doc comments of
//! public items are copied into those languages, so they have no links and say nothing about Rust.

#![deny(missing_docs)]

mod error;
mod items;
mod messenger;
mod options;
mod reason;
mod redacted;
#[cfg(not(target_family = "wasm"))]
mod threads;
mod tickets;
mod tokens;
mod worker;

pub use error::OncekeyError;
pub use items::{
    Content, Decision, DeviceInfo, Envelope, Item, LeftOut, Message, Question, QuestionKind,
    Received, SafetyNumber, SessionInfo,
};
pub use messenger::Messenger;
pub use options::{Options, Preset, Unlock};
pub use reason::Reason;
#[cfg(not(target_family = "wasm"))]
pub use threads::close_all;
pub use tokens::{TokenSource, Tokens};

#[cfg(feature = "uniffi")]
uniffi::setup_scaffolding!("oncekey");
