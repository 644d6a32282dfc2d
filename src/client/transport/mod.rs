//! How a call reaches the servers.

mod call;
pub mod http;
mod token;

pub use call::{
    Answer, Attempt, AttemptFailure, Attempts, Call, CallError, Credentials, EventSource, Route,
    SignedEpoch, Subscribe, Transport, Verdict, decode,
};
