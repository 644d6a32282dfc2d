//! Calls over HTTP, to a load balancer or to any node that answers.
//!
//! A call asks one node, and another only after a failure. A refusal is final. After an answer
//! without a quorum, the call looks briefly for a better one. All its attempts carry the same bytes
//! and the same idempotency key, so a fetch uses at most one one-time prekey of a device. Retries
//! obey `Retry-After`, back off with jitter, and share one budget with all other calls.
//!
//! The node that accepts a connection first is asked, which is usually the nearest. In WebAssembly,
//! it is the first in the list. Timeouts count silence, not size, so links down to 6 kbit/s work.
//! Replies have a size limit.
//!
//! Calls with an access key are anonymous. They share connections with each other, but never with
//! identified calls. A browser chooses its connections itself, so this does not hold there.
//!
//! `HTTPS_PROXY`, `HTTP_PROXY`, `ALL_PROXY` and `NO_PROXY` are read when a transport is made. They may name a SOCKS5 proxy, or
//! an HTTP proxy that allows `CONNECT`; an invalid value never leads to a direct connection. `localhost`, `127.0.0.1` and
//! `::1` are always reached directly.
//!
//! Endpoints with `https` need the cargo feature `tls`, which is on by default. For client certificates, use a
//! [`Dial`] of your own.

// Begin with `exchange`, which carries a call: it asks `retry` what to do, and runs each `attempt`
// over a `pool` of connections.
//
// The pooled client and the proxy support are those of hyper-util, as in reqwest. reqwest itself
// cannot take a connection from its user, which a `Dial`, the race between nodes and the timeouts
// of `link` need. In WebAssembly it always follows redirects, and cannot keep two pools apart.

mod attempt;
mod backoff;
pub(super) mod client;
mod config;
#[cfg(not(target_family = "wasm"))]
pub(crate) mod connect;
mod endpoint;
mod epochs;
mod events;
mod exchange;
#[cfg(target_family = "wasm")]
mod fetch;
mod link;
mod message;
#[cfg(not(target_family = "wasm"))]
mod metered;
mod nodes;
mod outage;
mod pool;
#[cfg(not(target_family = "wasm"))]
mod proxies;
mod race;
mod retry;
mod shared;
#[cfg(feature = "tls")]
mod tls;

pub use backoff::Backoff;
pub use client::HttpTransport;
pub use config::{HttpConfig, HttpConfigError};
#[cfg(not(target_family = "wasm"))]
use connect::{Connections, Connector, ReplyBody};
#[cfg(not(target_family = "wasm"))]
pub use connect::{Dial, Dialing, NodeConnection};
pub use endpoint::{Endpoint, EndpointError};
#[cfg(target_family = "wasm")]
use fetch::{Connections, Connector, ReplyBody};
pub use oncekey_types::CallerId;
pub use oncekey_x3dh::keys::OperatorPublic;
#[cfg(feature = "tls")]
pub use tls::{Tls, TlsError};

pub use super::token::{Token, TokenError, TokenFile, TokenFuture, TokenSource};
