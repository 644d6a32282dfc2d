//! Starts and accepts sessions.
//!
//! A sender calls `fetch` and then `initiate` for each device. A receiver calls `receive`, which
//! has `sender` check who wrote.

mod fetch;
mod fetched;
mod idempotency;
mod initiate;
mod kem;
mod receive;
mod receive_error;
mod sender;

pub(crate) use fetch::UncheckedFetch;
pub use fetched::{
    BundleRefused, DeviceBundle, FetchError, FetchManyOptions, FetchOptions, Fetched, UserFetched,
};
pub(crate) use idempotency::new_idempotency_key;
pub use initiate::{CheckedBundle, InitiateError, Outgoing};
pub use receive::ReceivedHandshake;
pub(crate) use receive::open_handshake;
pub use receive_error::ReceiveError;
