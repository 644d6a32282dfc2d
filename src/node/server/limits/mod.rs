//! Keeps one client from using up what all clients share.
//!
//! These modules count what each client uses, and define the limits; `routes::admission` applies
//! them to requests, and `http::listener` to connections.
//!
//! | module | limits |
//! |---|---|
//! | [`connections`] | the open connections, in total and for each address |
//! | [`rate_limit`] | the work that a client causes in a second, with a token bucket that is called a budget |
//! | [`unauthenticated`] | the requests without valid credentials |
//! | [`addresses`] | what all clients at one IP address do together, also behind a proxy |
//! | [`fair_limit`] | what is held for a long time: event streams, and the memory of unread replies |
//! | [`uploads`] | the publishes that the node works on at a time |

pub(crate) mod addresses;
pub(crate) mod connections;
pub(crate) mod fair_limit;
pub(crate) mod rate_limit;
pub(crate) mod unauthenticated;
pub(crate) mod uploads;
