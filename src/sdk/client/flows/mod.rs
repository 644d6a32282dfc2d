//! The *flows* are the operations that use both the key store and the servers. They order their
//! steps so that a crash between any two loses nothing. Each of these objects calls only those
//! before it:
//!
//! 1. [`Core`] has the device, its key store, its transport and its configuration.
//! 2. The [`Directory`] in `contacts/` looks up users, and has the answers checked.
//! 3. The [`Fetcher`] in `sessions/` fetches bundles for handshakes. The [`Publisher`] in
//!    `publish/` keeps this device's keys and its user's device list on the servers.
//! 4. [`Client`] is the public API for applications that want only the handshake.
//!    [`Messenger`](crate::Messenger) is not built on `Client`, but directly on the objects above.

mod calls;
mod client;
mod config;
mod contacts;
mod core;
mod failure_counts;
mod preset;
mod publish;
mod sessions;

pub(crate) use calls::{READS_MAX, concurrently};
pub use client::{Client, NewDevice};
pub(crate) use config::system_time;
pub use config::{Config, Reports};
pub(crate) use contacts::{Comparison, Directory, trust_events};
pub use contacts::{ListError, SafetyNumberError, SafetyNumbers};
pub use preset::Preset;
pub use publish::{MaintenanceResult, Pools, WriteError};
pub(crate) use publish::{PollOutcome, Publisher, Refiller, Rotation, own_list};
pub use sessions::{
    BundleRefused, CheckedBundle, DeviceBundle, FetchError, FetchManyOptions, FetchOptions,
    Fetched, InitiateError, Outgoing, ReceiveError, ReceivedHandshake, UserFetched,
};
pub(crate) use sessions::{Fetcher, UncheckedFetch, new_idempotency_key, open_handshake};

pub(crate) use self::core::{Core, Flow, blocking, os_random};

#[cfg(test)]
mod tests;
