//! Waits until the next sync is due.

use std::{pin::pin, time::Duration};

use futures_util::future::select;
use oncekey_http::runtime::timeout;

use super::Messenger;

impl Messenger {
    /// Waits for the time that [`sync`](Self::sync) has returned. Call `sync` next.
    ///
    /// It returns earlier when an unsent message or a held envelope is due for another attempt, even if it came after that
    /// `sync`. It also returns earlier if the servers report that prekeys run low, that the signed prekey is due, or
    /// that the user's devices have changed.
    ///
    /// If events keep coming, the time between two early returns doubles from a second up to five minutes. While the
    /// servers cannot be reached, no event comes. Dropping the future loses no event, but each call opens an event
    /// stream, so keep the future across the iterations of a `select!` loop.
    pub async fn wait_for_sync(&self, after: Duration) {
        // The child of a fork has no working timer, and `sync` reports that.
        if self.core.store.check_process().is_err() {
            return;
        }
        let due = pin!(self.wait_until_due());
        let event = Box::pin(self.publisher.wait_until_woken());
        // A sync is due whatever ends the wait.
        let _ = timeout(after, select(due, event)).await;
    }

    async fn wait_until_due(&self) {
        loop {
            let rescheduled = self.rescheduled.notified();
            let failed_sync = *self.failed_sync.lock();
            match self.transaction(move |step| step.next_sync(failed_sync)).await {
                Ok(due_in) => {
                    if timeout(due_in, rescheduled).await.is_err() {
                        return;
                    }
                }
                // An early sync would only meet the same error, and the application's loop would spin.
                Err(_) => rescheduled.await,
            }
        }
    }
}
