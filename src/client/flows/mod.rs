//! The client of one device: combines its keys, its key store and its transport.
//!
//! [`publish`](Client::publish), [`rotate`](Client::rotate), [`replenish`](Client::replenish) and
//! [`maintain`](Client::maintain) take turns within a client, and the key store keeps several clients of one
//! device apart.

mod ask;
mod client;
mod config;
mod contacts;
mod preset;
mod publish;
mod sessions;
mod tally;
mod undelivered;

pub use client::{Client, NewDevice};
pub use config::{Config, Reports};
pub use contacts::{ListError, SafetyNumberError};
pub use preset::{ParsePresetError, Preset};
pub use publish::{MaintenanceResult, StatusReport, WriteError};
pub use sessions::{
    BundleRefused, CheckedBundle, DeviceBundle, DeviceOutcome, FanOut, FetchError, FetchOptions,
    Fetched, InitiateError, Outgoing, ReceiveError, Received, SendError, UserFetched,
};

#[cfg(test)]
mod tests;
