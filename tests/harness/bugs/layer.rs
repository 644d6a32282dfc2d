//! The layers of tests.

use std::fmt;

use clap::ValueEnum;

/// From the fastest to the slowest.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, ValueEnum)]
pub(super) enum Layer {
    /// The tests of `oncekey-state-machine`
    StateMachine,
    /// The tests of `oncekey-storage`
    Storage,
    /// The tests of `oncekey-raft`
    Raft,
    /// The tests of `oncekey-server`
    Server,
    /// The tests of `oncekey-trust`
    Trust,
    /// The tests of `oncekey-client`
    Client,
    /// Simulated clusters
    Simulation,
    /// Clusters of real processes; needs root
    Processes,
}

impl Layer {
    /// Whether it runs code of the crate whose `folder` has this name. If not, it cannot find a bug
    /// there.
    pub(super) fn runs(self, folder: &str) -> bool {
        match self {
            Self::StateMachine | Self::Storage | Self::Trust => self.folder() == Some(folder),
            Self::Raft => ["state_machine", "storage", "raft"].contains(&folder),
            Self::Server => ["state_machine", "storage", "raft", "server"].contains(&folder),
            Self::Client => ["state_machine", "trust", "http", "client"].contains(&folder),
            Self::Simulation | Self::Processes => true,
        }
    }

    /// The folder of the crate whose tests it runs, if it runs tests.
    pub(super) fn folder(self) -> Option<&'static str> {
        match self {
            Self::StateMachine => Some("state_machine"),
            Self::Storage => Some("storage"),
            Self::Raft => Some("raft"),
            Self::Server => Some("server"),
            Self::Trust => Some("trust"),
            Self::Client => Some("client"),
            Self::Simulation | Self::Processes => None,
        }
    }
}

impl fmt::Display for Layer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.to_possible_value().as_ref().map_or("", |value| value.get_name()))
    }
}
