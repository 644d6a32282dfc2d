//! Carries calls to the servers. Nothing here knows what a call means or whether its answer is true.
//!
//! The rest of the client sees a [`Transport`], a [`Call`], and errors that say whether it may have
//! been carried out. [`http`] is the transport of applications, and `token` gives it their tokens.
//! Tests implement the trait with a server in the same process.

mod call;
pub mod http;
mod network_error;
mod token;

use call::BRIEF_WAIT;
pub use call::{
    Attempt, AttemptFailure, AttemptVerdict, Attempts, Call, CallError, Credentials, Decoder,
    EventStream, Patience, Response, ResponseRoute, Sending, SignedEpoch, Subscribing,
    decode_reply,
};
pub use http::client::{Backend, Transport};
pub use network_error::NetworkError;
