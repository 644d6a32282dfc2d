//! Starts and accepts sessions.

mod fan_out;
mod fetch;
mod initiate;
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
