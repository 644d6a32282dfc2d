//! Opens connections to a store, and chooses among them.

use std::sync::Arc;

use anyhow::{Context as _, Result};

use super::store::Store;

/// A store in another process.
pub(super) trait Connect: Store + Sized {
    /// Whether a request can overtake an earlier one on its connection.
    const IS_MULTIPLEXED: bool = false;

    /// Opens so many `connections` at once.
    fn connect(port: u16, connections: usize) -> impl Future<Output = Result<Self>> + Send;
}

/// The connection with the fewest requests, so that a request does not queue behind another while a
/// connection is idle. A request counts for as long as it holds the returned handle.
pub(super) fn least_busy<C>(connections: &[Arc<C>]) -> Result<Arc<C>> {
    let least = connections.iter().min_by_key(|connection| Arc::strong_count(connection));
    least.cloned().context("there is no connection")
}
