//! Decides when a node campaigns, votes and steps down, and where requests go.
//!
//! Each group has one [`Failover`](machine::Failover), a state machine without I/O, locks, tasks or
//! a clock. Of openraft it knows only plain values: votes, log ids and members. Its inputs are
//! [views](view) of the world, and its outputs are [actions](machine::Action) and verdicts.
//! `group/monitor.rs` drives it with ticks, and `group/rpc.rs` with the requests of other nodes. So
//! `tests/` can play any scenario by setting a view and advancing the time.
//!
//! No decision here can hand out a key twice. Raft is safe with any candidate, and no read or write
//! relies on a lease.
//!
//! # One half failure
//!
//! Pings show only that a process runs. A leader whose disk hangs would keep its groups for ever,
//! so each node watches itself:
//!
//! 1. Each tick adds the time that writes have waited to a *stall* (`stall.rs`).
//! 2. After two seconds and the node timeout, every group of the node raises
//!    [`LogStalled`](alarm::GroupAlarm::LogStalled) (`alarms.rs`). From then on the node no longer
//!    [leads](machine::Failover::leads), and neither campaigns nor votes.
//! 3. Its replies to pings stop listing the groups. To the other voters that looks like a lost
//!    leader (`leadership.rs`), so they campaign in turn (`elections.rs`), and requests follow the
//!    winner (`destination.rs`). If the alarm clears first, the node simply goes on leading.
//! 4. The same replies report the [fitness](crate::liveness::messages::Fitness) `Stalled`
//!    (`fitness.rs`). A node that is not fit is on *standby*: it gets no leadership, and gives away
//!    what it has (`membership/standby.rs`).
//! 5. While it is stalled, the node counts as unavailable. Its *health* worsens like that of a dead
//!    node, until its replicas are rebuilt elsewhere (`membership/health.rs`).
//!
//! # Availability
//!
//! The timeouts are chosen so that keys are served while a majority is healthy. If most voters of a
//! shard have working disks and intact states, need no snapshot and reach each other, then every
//! node that reaches one of them hands out one-time prekeys within five seconds or thirty round
//! trips, whichever is longer. The exceptions are:
//!
//! - Users who are moving in a split need both shards to be healthy, and wait longer if a link
//!   suddenly slows down.
//! - A node whose own disk hangs does not find shards or nodes that are added meanwhile.
//! - A node accepts members that were added in its absence only once it reaches a member that it
//!   already knows, or two members through `cluster.join`.
//! - A *dispute*, in which the replicas' checksums differ and no majority settles which is right,
//!   waits for the operator. That can happen even with two intact replicas against one: if one of
//!   the two was just copied from the other, their agreement proves nothing.

pub(crate) mod alarm;
mod alarms;
pub(crate) mod destination;
mod elections;
pub(crate) mod fitness;
pub(crate) mod freshness;
mod leadership;
pub(crate) mod machine;
pub(crate) mod slow_commits;
mod stall;
#[cfg(test)]
mod tests;
pub(crate) mod view;
