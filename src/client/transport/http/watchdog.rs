//! Distinguishes a hanging node from a slow link during an upload.
//!
//! An upload shows no progress, because socket buffers and proxies accept all of it at once. So its timeout allows for
//! the slowest link, and the requests that may be queued behind it wait just as long. The watchdog ends the wait early
//! if it can show that the link works: another node answers a probe, and then the upload's node does not.
//!
//! If the link has one queue, the first probe waits until the upload has left. If it has a queue for each connection,
//! both probes overtake the upload. In neither case does a slow upload fail. A link with a queue for each node can make
//! it fail, so a call runs without a watchdog after its first timeout.

use std::{future::pending, time::Duration};

use super::{Endpoint, link::LinkMonitor, pool::ConnectionPool};
use crate::platform::{Instant, sleep, spawn, timeout};

pub(super) struct Watchdog<'a> {
    pub(super) pool: &'a ConnectionPool,
    pub(super) link: &'a LinkMonitor,
    /// The longest silence of a request on a fast link.
    pub(super) limit: Duration,
}

impl Watchdog<'_> {
    /// Returns when `node` has ignored a probe that the `other` node has answered.
    pub(super) async fn until_hanging(&self, node: &Endpoint, other: &Endpoint) {
        let mut pause = self.link.stretch(self.limit);
        loop {
            sleep(pause).await;
            let started = Instant::now();
            if !self.answers_probe(other).await {
                // A dead link looks like one that is still busy with the upload.
                return pending().await;
            }
            let wait = self.limit + self.link.tolerance(started.elapsed());
            if !timeout(wait, self.answers_probe(node)).await.unwrap_or(false) {
                return;
            }
            // Back off, because the probes use bandwidth on a link that has little.
            pause = pause.saturating_mul(2);
        }
    }

    /// The probe has a task of its own, because dropping it at the end of the upload would close its connection.
    async fn answers_probe(&self, node: &Endpoint) -> bool {
        let pool = self.pool.clone();
        let node = node.clone();
        let limit = self.limit;
        let probe = spawn(async move { pool.check_health(&node, limit).await.is_ok() });
        probe.await.unwrap_or(false)
    }
}
