//! Waits until the next sync is due.

use std::time::Duration;

use super::Messenger;
use crate::{platform::timeout, transport::Subscribe};

impl<T: Subscribe> Messenger<T> {
    /// Waits for the time that [`sync`](Self::sync) has returned. Returns earlier if the servers report that prekeys run
    /// low, that the signed prekey is due, or that the user's devices have changed. Call `sync` next.
    ///
    /// If events keep coming, the time between two early returns doubles from a second up to five minutes. While the
    /// servers cannot be reached, it only waits. Dropping the future loses no event, but each call opens an event
    /// stream, so keep the future across the turns of a `select!` loop.
    pub async fn wait_for_sync(&self, after: Duration) {
        // A sync is due whether an event or the timeout ends the wait.
        let _ = timeout(after, Box::pin(self.client.wait_until_woken())).await;
    }
}
