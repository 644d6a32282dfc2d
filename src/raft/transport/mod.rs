//! Connections between nodes.
//!
//! Only members are served, and only members are asked. Nothing is exchanged before both sides know
//! each other's cluster, node id and incarnation. A node opens three connections to each other one, which all
//! shards share: one for heartbeats and votes, one for the writes that it forwards, and one for everything else
//! ([`wire::Class`] says why). Each carries many requests at a time, and they start in the order in which they were
//! sent. Every request has a timeout; whether one without a reply was carried out is unknown.
//!
//! Encryption and authentication are done by the [`PeerSecurity`](crate::environment::PeerSecurity).

mod dial;
pub(crate) mod greeter;
pub(crate) mod greetings;
pub(crate) mod inbound;
pub(crate) mod link;
pub(crate) mod pool;
pub(crate) mod refusals;
pub(crate) mod routes;
pub(crate) mod service;
pub(crate) mod wire;
pub(crate) mod write_queue;
