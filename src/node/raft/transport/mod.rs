//! Connections between nodes.
//!
//! A node serves only members, and sends requests only to members, apart from single requests such
//! as that to join. Each connection begins with a *greeting*, a handshake in which the nodes check
//! the cluster, each other's node id, and each other's *incarnation*, which identifies a node's
//! disk.
//!
//! A node opens three connections to each other node, which all shards share: one for heartbeats
//! and votes, one for the writes that it forwards, and one for everything else ([`wire::Class`]
//! says why). Each connection carries many requests at a time, and they start in the order in which
//! they were sent. Every request has a timeout. A request without a reply may or may not have been
//! carried out.
//!
//! Encryption and authentication are done by the
//! [`PeerSecurity`](crate::environment::PeerSecurity).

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
