//! The HTTP server of a node: everything between a client's connection and a command for Raft.
//!
//! Devices upload public keys, and senders fetch them in bundles, each with a one-time prekey that
//! nobody else may get. The state machine of the user's shard keeps that promise, together with the
//! Raft group that replicates it. This crate decides which requests reach the shard: it
//! authenticates the caller, applies rate limits, and checks sizes, keys and signatures. Then it
//! turns the outcome into a response. Start with [`Config`] and [`Server::start`];
//! `routes/operations.rs` lists the whole interface.
//!
//! Three terms appear throughout. The *head* of a request is its request line and headers. A
//! *problem* is the body of an error response (RFC 9457). A *budget* is one client's token bucket
//! in a rate limit.
//!
//! # A fetch
//!
//! Alice sends `POST /v1/users/bob/bundles` to any node.
//!
//! 1. `http/listener.rs` accepts her connection, if `limits/connections.rs` has room for it, and
//!    reads the head.
//! 2. `routes/router.rs` finds the operation. It will also count, trace and log the response.
//! 3. `routes/admission.rs` has `auth/verifier.rs` check her token, and charges the request to her
//!    budget and to that of her address (`limits/rate_limit.rs`). After that it reads the body, and
//!    takes a permit for the request.
//! 4. `handlers/bundles.rs` turns the request into a command and calls `Node::fetch` of
//!    `oncekey-raft`, which finds the leader of Bob's shard and returns when the command is
//!    committed and applied. Without a quorum, the handler reads a replica instead if the request
//!    allows that, and the bundles have no one-time prekeys.
//! 5. `http/reply.rs` writes the response, and admission charges its bytes.
//!
//! # A publish
//!
//! Bob's phone, or a backend on its behalf, sends `POST /v1/users/bob/devices/1/keys` to any node.
//!
//! 1. The request is admitted like a fetch. If the device has signed it, `auth/screening.rs`
//!    decides who pays for checking that signature, and `auth/verifier.rs` checks it. Then it waits
//!    for its turn in `limits/uploads.rs`, so that a burst of publishes cannot overload the node.
//! 2. `handlers/keys.rs` checks the write's time, charges the signatures of the keys, and has
//!    `keys/publish.rs` check every key, on a thread of `app/workers.rs` unless the request is
//!    small.
//! 3. It hands them to `Node::write` as one command. The state machine decides which keys are new,
//!    and whether the publish would undo a later write.
//!
//! # Design
//!
//! - **A request is checked once, by the node that receives it.** Nodes trust each other (ADR 27),
//!   so a leader proposes a forwarded command as it is. The command names the keys against which
//!   it was checked. If the device has different ones by the time the command is applied, the state
//!   machine refuses the command.
//! - **Checks run before the handlers, not in them.** The table of operations says who may call
//!   each one, and admission enforces it, so a new handler cannot forget authentication or rate
//!   limits.
//! - **Whoever causes work pays for it.** Unauthenticated requests have small budgets of their
//!   own, so that they cannot use up those of honest callers at the same address.
//! - **Large jobs stay off the async threads,** because those threads also answer the pings of
//!   other nodes. Otherwise a burst of uploads would make the cluster consider this node dead.
//! - **A timeout is not a failure.** A write without a result may have been applied. The error
//!   response says so, and a retry of the same request returns the outcome.
//!
//! # What it leaves out
//!
//! - It stores no keys of users, and decides nothing that must be the same on all replicas. The
//!   state machine handles pools, retries, the limits on handing out one-time prekeys, and the
//!   rights that depend on a user's other devices.
//! - Its rate limits are counted by each node alone, in memory. A client that asks three nodes has
//!   three budgets.
//! - It has no accounts and issues no tokens; the operator's account system does. It delivers no
//!   messages.
//! - It speaks only HTTP/1. Of its configuration, only certificates, backend keys and the keys of
//!   tokens change without a restart.
//!
//! # Modules
//!
//! Each module imports only from those listed before it.
//!
//! | module | what |
//! |---|---|
//! | [`tls`] | certificates of the listeners and of nodes, reloaded when they change |
//! | [`config`] | every setting with its default and help, checked once into a [`Config`] |
//! | `limits` | what one client may use: connections, rates, memory |
//! | `telemetry` | counters, traces, and process statistics |
//! | `http` | the listener, the parsing of requests and the writing of responses, for any operation |
//! | `keys` | the checks of uploaded keys |
//! | [`auth`] | tokens and signatures of requests, and the permissions that they give |
//! | `app` | the state that all handlers share |
//! | `alarms` | the one list of what is wrong with the cluster, and which failures it can survive |
//! | `background` | tasks without a request: publishing the transparency log, reloading files, and logging failures |
//! | `handlers` | one function for each operation |
//! | `routes` | the table of operations, and the checks on the way to a handler |
//! | `server` | starts and stops all of that |
//! | `dry_run` | checks a configuration without starting a node |
//! | [`standalone`] | the checks of a request without a cluster, which the benchmark puts in front of other stores |
//! | [`witness`] | a server of its own, which others run to cosign the transparency log |
//! | `fuzzing` | exposes parsers to the fuzz targets; only with the feature `test-util` |

// The futures of handlers nest those of Raft, and computing their size goes deeper than the default
// limit.
#![recursion_limit = "256"]

mod alarms;
mod app;
pub mod auth;
mod background;
pub mod config;
mod dry_run;
#[cfg(feature = "test-util")]
pub mod fuzzing;
mod handlers;
mod http;
mod keys;
mod limits;
mod network;
mod routes;
mod server;
#[cfg(feature = "standalone")]
pub mod standalone;
mod telemetry;
pub mod tls;
mod version;
pub mod witness;

pub use config::{Config, Draft, Overrides};
pub use dry_run::Finding;
pub use server::{RunError, Server, StartError};
pub use telemetry::process;
