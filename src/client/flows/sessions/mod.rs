//! Starts and accepts sessions.
//!
//! A sender calls `fetch` and then `initiate` for each device, or `fan_out` for both. A receiver calls `receive`, which
//! has `sender` check who wrote. On both sides, `ratchet` continues the session.

mod fan_out;
mod fetch;
mod initiate;
mod kem;
#[cfg(feature = "ratchet")]
mod ratchet;
mod receive;
mod receive_error;
mod sender;

pub use fan_out::{DeviceOutcome, FanOut, SendError};
pub use fetch::{BundleRefused, DeviceBundle, FetchError, FetchOptions, Fetched, UserFetched};
pub use initiate::{CheckedBundle, InitiateError, Outgoing};
pub use receive::Received;
pub use receive_error::ReceiveError;
