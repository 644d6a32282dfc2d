//! How a call reaches the servers.

mod call;
pub mod http;
mod token;

pub use call::{
    Attempt, AttemptFailure, Attempts, Call, CallError, Credentials, EventSource, Response, Route,
    SignedEpoch, Subscribe, Transport, Verdict, decode_reply,
};
