//! Starts and accepts sessions.
//!
//! A sender calls `fetch` and then `initiate` for each device, or `fan_out` for both. A receiver calls `receive`, which
//! has `sender` check who wrote.

mod fan_out;
mod fetch;
mod initiate;
mod kem;
mod receive;
mod receive_error;
mod sender;

pub use fan_out::{DeviceOutcome, FanOut, SendError};
pub(crate) use fetch::new_idempotency_key;
pub use fetch::{BundleRefused, DeviceBundle, FetchError, FetchOptions, Fetched, UserFetched};
pub use initiate::{CheckedBundle, InitiateError, Outgoing};
pub use receive::Received;
pub(crate) use receive::open_handshake;
pub use receive_error::ReceiveError;
