//! Calls over HTTP, to any node that answers.
//!
//! All attempts of a call carry the same bytes and the same idempotency key, so that a fetch uses at most one
//! one-time prekey of a device however often it is tried. After a failed attempt, the next endpoint is tried, after
//! exponential backoff with jitter. A refusal is final when a second endpoint agrees, or when no other can be
//! reached, so one lying node cannot block a request. An answer without a quorum is accepted only when no other
//! endpoint has a better one. Timeouts count silence, not size, so links down to 6 kbit/s work. Replies have a size limit.
//!
//! The nearest node is asked first, and nodes that have just failed are asked last. A read or a fetch that already has
//! an answer does not wait for the failed nodes again. Users are spread over nodes that are equally near.
//!
//! A call with an access key is anonymous, and goes over connections that carry only that key. A browser chooses
//! its connections itself, so this does not hold there.
//!
//! `HTTPS_PROXY`, `HTTP_PROXY`, `ALL_PROXY` and `NO_PROXY` are read when a transport is made. They may name a SOCKS5 proxy, or
//! an HTTP proxy that allows `CONNECT`; an invalid value never leads to a direct connection. `localhost`, `127.0.0.1` and
//! `::1` are always reached directly.
//!
//! Endpoints with `https` need the cargo feature `tls`, which is on by default. For client certificates, use a
//! [`Dial`] of your own.

mod anonymous;
mod budget;
pub(super) mod client;
mod config;
#[cfg(not(target_family = "wasm"))]
pub(crate) mod connect;
mod dates;
mod endpoint;
mod epochs;
mod events;
#[cfg(target_family = "wasm")]
mod fetch;
mod link;
#[cfg(not(target_family = "wasm"))]
mod metered;
mod nodes;
mod outage;
mod pool;
#[cfg(not(target_family = "wasm"))]
mod proxies;
mod retry;
#[cfg(feature = "tls")]
mod tls;
mod watchdog;

pub use client::HttpTransport;
pub use config::{HttpConfig, HttpConfigError};
#[cfg(not(target_family = "wasm"))]
use connect::{Connections, Connector, ReplyBody};
#[cfg(not(target_family = "wasm"))]
pub use connect::{Dial, Dialing, NodeConnection};
pub use endpoint::{Endpoint, EndpointError};
#[cfg(target_family = "wasm")]
use fetch::{Connections, Connector, ReplyBody};
pub use nodes::Measurements;
pub use oncekey_types::CallerId;
pub use oncekey_x3dh::keys::OperatorPublic;
pub use retry::Backoff;
#[cfg(feature = "tls")]
pub use tls::{Tls, TlsError};

pub use super::token::{Token, TokenError, TokenFile, TokenFuture, TokenSource};
