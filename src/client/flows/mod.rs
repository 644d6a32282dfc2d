//! [`Client`] and its methods. They decide the order in which the key store and the servers are used, so that a crash
//! between any two steps loses nothing.
//!
//! * `contacts/` looks up users, and lets the application resolve changes of trust.
//! * `publish/` keeps this device's keys and its user's device list on the servers.
//! * `sessions/` fetches bundles, and starts and accepts handshakes.
//!
//! The last two use the first, and all use the files of this folder: `client` has the state that they share, and `calls`
//! builds requests and interprets refusals.
//!
//! [`publish`](Client::publish), [`rotate`](Client::rotate), [`replenish`](Client::replenish) and
//! [`maintain`](Client::maintain) take turns within a client, and the key store keeps several clients of one device
//! apart.

mod calls;
mod client;
mod config;
mod contacts;
mod failure_counts;
mod idle;
mod preset;
mod publish;
mod sessions;
mod wakeups;

pub(crate) use calls::{READS_MAX, concurrently};
pub use client::{Client, NewDevice};
pub(crate) use client::{Flow, blocking, os_random};
pub(crate) use config::system_time;
pub use config::{Config, Reports};
pub(crate) use contacts::Comparison;
pub use contacts::{ListError, SafetyNumberError, SafetyNumbers};
pub use preset::Preset;
pub use publish::{MaintenanceResult, WriteError};
pub(crate) use publish::{PollOutcome, Refiller, Rotation};
pub use sessions::{
    BundleRefused, CheckedBundle, DeviceBundle, FetchError, FetchManyOptions, FetchOptions,
    Fetched, InitiateError, Outgoing, ReceiveError, ReceivedHandshake, UserFetched,
};
pub(crate) use sessions::{UncheckedFetch, new_idempotency_key, open_handshake};

#[cfg(test)]
mod tests;
