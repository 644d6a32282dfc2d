//! [`oncekey_client::Messenger`] in types that every language has: strings, bytes, records, enums
//! and one error.
//!
//! The bindings contain no protocol logic. They only convert types, and give the client library the
//! threads, files and HTTP of their platform, so that every language runs the same protocol code.
//!
//! UniFFI exports this crate to Python, Kotlin and Swift, and `../typescript/codegen` generates the
//! TypeScript API from its source. The doc comments of public items are copied into all four
//! languages, so they have no links and say nothing about Rust.

#![deny(missing_docs)]

mod error;
#[cfg(not(target_family = "wasm"))]
mod fork;
mod items;
mod messenger;
mod options;
mod reason;
mod redacted;
#[cfg(not(target_family = "wasm"))]
mod threads;
mod tickets;
mod time;
mod tokens;
mod trust;
mod worker;

pub use error::{NetworkError, OncekeyError};
pub use items::{
    Cancellation, Content, DeviceInfo, Envelope, FormerDeviceMessage, Item, Message, Received,
    SessionInfo, UnconfirmedDelivery, UnsentRecipient,
};
pub use messenger::Messenger;
pub use options::{Backoff, Lifetimes, Options, PoolPlan, Preset, StoreSecret};
pub use reason::Reason;
#[cfg(not(target_family = "wasm"))]
pub use threads::close_all;
pub use tokens::{TokenSource, Tokens};
pub use trust::{
    ContactInfo, Decision, Lookups, SafetyNumber, SafetyNumbers, TrustEvent, TrustEventKind,
    Verification,
};

#[cfg(feature = "uniffi")]
uniffi::setup_scaffolding!("oncekey");
