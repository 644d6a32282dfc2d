//! The HTTP transport of Oncekey's clients, with retries and failover between the nodes of a
//! cluster.
//!
//! A *call* is one API request with all its retries, and an *attempt* sends it to one node. If an
//! attempt fails, the call tries another node, unless the request was refused. A node that cannot
//! reach a quorum may answer from its own replica, with data that may be stale and without one-time
//! prekeys. The call then briefly tries other nodes before it accepts that answer.
//!
//! All attempts of a call carry the same bytes and the same idempotency key, so a fetch uses at
//! most one one-time prekey of a device. Retries obey `Retry-After`, back off with jitter, and
//! share one budget with all other calls.
//!
//! The request goes to the node that accepts a connection first, which is usually the nearest. In
//! WebAssembly, it goes to the first node in the list. Timeouts measure how long the link is
//! silent, not how long a transfer takes, so links down to 6 kbit/s work. Replies have a size
//! limit.
//!
//! Calls with an access key are anonymous. They share connections with each other, but never with
//! identified calls. A browser chooses its connections itself, so this does not hold there.
//!
//! `HTTPS_PROXY`, `HTTP_PROXY`, `ALL_PROXY` and `NO_PROXY` are read when a transport is made. They
//! may name a SOCKS5 proxy, or an HTTP proxy that allows `CONNECT`; an invalid value never leads to
//! a direct connection. `localhost`, `127.0.0.1` and `::1` are always reached directly.
//!
//! Endpoints with `https` need the cargo feature `tls`, which `oncekey-client` enables by default.
//! For client certificates, use a [`Dial`] of your own.
//!
//! # The modules
//!
//! This crate does not interpret calls, and does not verify the keys in their replies. Applications
//! use this crate through `oncekey_client::http`; the rest of its API may change in any version.
//!
//! | module | what it does |
//! |---|---|
//! | `call`, `network_error` | define a [`Call`], and errors that say whether it may have been applied |
//! | `client`, `config`, `endpoint`, `shared` | have the [`Transport`], its settings and its state |
//! | `exchange` | carries a call: it asks `retry` what to do, and runs each `attempt`; begin here |
//! | `nodes`, `backoff`, `outage` | rank the nodes, pace the retries and detect an outage |
//! | `message`, `events`, `epochs` | build requests, read replies and check their epoch |
//! | `signer`, `token` | authenticate requests |
//! | `pool`, `race`, `connect`, `tcp`, `proxies`, `tls` | make connections; WebAssembly uses `fetch` |
//! | `file`, `pem` | read tokens and certificates, also for nodes and operators' tools |
//! | `link`, `metered` | measure the link, so that timeouts count only silence |
//! | `one_attempt` | is a client without retries, for operators' tools and for nodes |
//! | `runtime/` | has the clocks and tasks of tokio, or of JavaScript |

// The pooled client and the proxy support are those of hyper-util, as in reqwest. reqwest itself
// cannot take a connection from its user, which a `Dial`, the race between nodes and the timeouts
// of `link` need. In WebAssembly it always follows redirects, and cannot keep two pools apart.

#![deny(missing_docs)]

mod attempt;
mod backoff;
mod call;
mod client;
mod config;
#[cfg(not(target_family = "wasm"))]
mod connect;
mod endpoint;
mod epochs;
mod events;
mod exchange;
#[cfg(target_family = "wasm")]
mod fetch;
pub mod file;
mod link;
mod message;
#[cfg(not(target_family = "wasm"))]
mod metered;
mod network_error;
mod nodes;
#[cfg(not(target_family = "wasm"))]
mod one_attempt;
mod outage;
#[cfg(feature = "tls")]
mod pem;
mod pool;
#[cfg(not(target_family = "wasm"))]
mod proxies;
mod race;
mod retry;
pub mod runtime;
mod shared;
mod signer;
#[cfg(not(target_family = "wasm"))]
mod tcp;
#[cfg(feature = "tls")]
mod tls;
mod token;

pub use backoff::Backoff;
use call::BRIEF_WAIT;
pub use call::{
    Attempt, AttemptFailure, AttemptVerdict, Attempts, Call, CallError, Credentials, Decoder,
    EventStream, Patience, Response, ResponseRoute, Sending, SignedEpoch, Subscribing,
    decode_reply,
};
pub use client::{Backend, HttpTransport, Transport};
pub use config::{HttpConfig, HttpConfigError};
#[cfg(not(target_family = "wasm"))]
use connect::{Connections, ReplyBody};
#[cfg(not(target_family = "wasm"))]
pub use connect::{Connector, Dial, Dialing, NodeConnection};
pub use endpoint::{Endpoint, EndpointError, is_loopback};
#[cfg(target_family = "wasm")]
use fetch::{Connections, Connector, ReplyBody};
pub use network_error::NetworkError;
pub use oncekey_types::CallerId;
pub use oncekey_x3dh::keys::OperatorPublic;
#[cfg(not(target_family = "wasm"))]
pub use one_attempt::{IdleConnections, OneAttemptClient, Resolve, SendError};
#[cfg(feature = "tls")]
pub use pem::{Pem, PemError};
pub use signer::{Method, SignatureFields, Signer};
#[cfg(not(target_family = "wasm"))]
pub use tcp::TcpConnector;
#[cfg(feature = "tls")]
pub use tls::{Tls, TlsError, crypto_provider};
pub use token::{Token, TokenError, TokenFile, TokenFuture, TokenSource};
