//! Starts and accepts sessions.
//!
//! A sender calls `fetch` and then `initiate` for each device. A receiver calls `receive`. Both
//! check the peer with [`oncekey_trust::Gate`], as a messenger does.

mod fetch;
mod fetched;
mod idempotency;
mod initiate;
mod receive;
mod receive_error;

pub(crate) use fetch::{Fetcher, UncheckedFetch};
pub use fetched::{
    BundleRefused, DeviceBundle, FetchError, FetchManyOptions, FetchOptions, Fetched, UserFetched,
};
pub(crate) use idempotency::new_idempotency_key;
pub use initiate::{CheckedBundle, InitiateError, Outgoing};
pub use receive::ReceivedHandshake;
pub(super) use receive::Responder;
pub(crate) use receive::open_handshake;
pub use receive_error::ReceiveError;
