//! The servers that nodes can be compared with.

use clap::ValueEnum;

/// A server to compare nodes with.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub(crate) enum Rival {
    /// An HTTP server that does nothing.
    #[value(hide = true)]
    NoOp,
    /// Three nodes.
    #[cfg(feature = "rivals")]
    Etcd,
    /// A primary with a synchronous standby.
    #[cfg(feature = "rivals")]
    Postgres,
    /// A primary and two replicas, one of which must have received the change.
    #[cfg(feature = "rivals")]
    Redis,
    /// The same with a script that also keeps the answer for retries, as Oncekey does.
    #[cfg(feature = "rivals")]
    RedisRetry,
}

impl Rival {
    pub(crate) fn name(self) -> String {
        self.to_possible_value().map(|value| value.get_name().to_owned()).unwrap_or_default()
    }
}
