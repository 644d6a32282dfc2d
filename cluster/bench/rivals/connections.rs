//! Chooses among the connections to a store.

use std::sync::Arc;

use anyhow::{Context as _, Result};

/// The connection with the fewest requests, so that a request does not queue behind another while a connection is idle.
/// A request counts for as long as it holds the returned handle.
pub(super) fn least_busy<C>(connections: &[Arc<C>]) -> Result<Arc<C>> {
    let least = connections.iter().min_by_key(|connection| Arc::strong_count(connection));
    least.cloned().context("there is no connection")
}
