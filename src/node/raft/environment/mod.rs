//! A node's access to the outside world: network, disks, threads and clock.
//!
//! The simulator replaces the whole [`Environment`], so a node must reach its disks, its wall clock
//! and the network only through it. Configuration, certificates, token keys, the export of traces
//! and process metrics bypass it. Timers are tokio's, and randomness is the operating system's.

pub(crate) mod blocking;
mod clock;
pub(crate) mod cluster_clock;
mod disk_gauge;
pub(crate) mod fault;
mod network;
mod peer_security;
pub(crate) mod poll;
pub mod throttle;
pub(crate) mod ticks;
pub mod trace;

use std::{fmt, sync::Arc};

use oncekey_storage::SimDisks;

use crate::environment::trace::SpanSink;

pub use blocking::{Blocking, Pause, Resource};
pub use clock::Clock;
pub(crate) use disk_gauge::DiskGauge;
pub use network::{Accepted, Listener, Network, ReadHalf, Stream, Tcp, WriteHalf};
pub use peer_security::{Layered, PeerSecurity, Plaintext, Proof, SecuredStream};

/// Network, disks, threads and clock of a node. The default is the machine that it runs on.
#[derive(Clone)]
pub struct Environment {
    pub network: Arc<dyn Network>,
    pub peer_security: Arc<dyn PeerSecurity>,
    pub disks: Disks,
    pub blocking: Blocking,
    pub clock: Clock,
    /// Receives the spans of traced requests, if any.
    pub spans: Option<Arc<dyn SpanSink>>,
}

/// Where a node keeps its data.
#[derive(Clone)]
pub enum Disks {
    /// In the folder that its configuration names.
    Folder,
    /// In memory, in a model of disks that loses what was not synced.
    Simulated(SimDisks),
}

impl Default for Environment {
    fn default() -> Self {
        Self {
            network: Arc::new(Tcp),
            peer_security: Arc::new(Plaintext),
            disks: Disks::Folder,
            blocking: Blocking::Threads,
            clock: Clock::system(),
            spans: None,
        }
    }
}

impl fmt::Debug for Environment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Environment")
    }
}
