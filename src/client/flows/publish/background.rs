//! Runs the regular maintenance of a device in the background.

use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt as _;
use oncekey_api::{event::Event, path};
use oncekey_types::Seq;

use super::{MaintenanceResult, WriteError};
use crate::{
    flows::{Client, ListError},
    platform::{Instant, sleep, sleep_until, timeout_at},
    protocol::{Method, PinnedDeviceList},
    transport::{EventStream, http::Backoff},
};

/// Pauses before a lost event stream is opened again.
const RECONNECT: Backoff =
    Backoff { first: Duration::from_secs(1), cap: Duration::from_secs(5 * 60) };
/// A stream that lasted this long resets the pauses.
const STABLE_AFTER: Duration = Duration::from_secs(60);
/// Pauses before a maintenance that has failed is tried again.
pub(super) const AFTER_FAILURE: Backoff =
    Backoff { first: Duration::from_secs(5), cap: Duration::from_secs(10 * 60) };
/// Shortest time from one run to the next.
const RUN_EVERY: Duration = Duration::from_secs(1);

impl Client {
    /// [Maintains](Self::maintain) the device now, whenever a server sends an event, and whenever
    /// something is due. Calls `done` after each run. Run it in a task of its own, and drop it to stop.
    ///
    /// Returns when it finds that the device is not registered. Fails with an error that a retry cannot fix.
    pub async fn run_maintenance(
        &self,
        mut done: impl FnMut(MaintenanceResult),
    ) -> Result<(), WriteError> {
        let mut events = Events { open: None, lost: 0, reopen_at: Instant::now() };
        let mut failed = 0;
        loop {
            let started = Instant::now();
            let next_run_after = match self.maintain().await {
                Ok(Some(result)) => {
                    failed = 0;
                    let next_run_after = result.next_run_after;
                    done(result);
                    next_run_after
                }
                Ok(None) => return Ok(()),
                Err(error) if error.is_retryable() => {
                    tracing::debug!(%error, "maintenance of the device failed");
                    failed += 1;
                    AFTER_FAILURE.jittered(failed - 1)
                }
                Err(error) => return Err(error),
            };
            let due = started + next_run_after.max(RUN_EVERY);
            self.wait_for_event(&mut events, due).await?;
            sleep_until(started + RUN_EVERY).await;
        }
    }

    /// Opens an event stream, and returns when it says that something is due. A new stream repeats all events that still
    /// apply, so none is lost between two calls or when the future is dropped.
    pub(crate) async fn wait_until_woken(&self) {
        let pause = self.wakeups.lock().pause_left();
        sleep(pause).await;
        let mut events = Events { open: None, lost: 0, reopen_at: Instant::now() };
        while let Event::DeviceListChanged { seq } = events.next(self).await {
            // If the key store fails, the maintenance that follows reports it.
            let is_known = self.own_list_seq().await.is_ok_and(|pinned| pinned == Some(seq));
            if !is_known {
                break;
            }
        }
        self.wakeups.lock().count();
    }

    /// Waits for an event that asks for maintenance, until `due`.
    async fn wait_for_event(&self, events: &mut Events, due: Instant) -> Result<(), WriteError> {
        loop {
            let Ok(event) = timeout_at(due, events.next(self)).await else { return Ok(()) };
            match event {
                Event::PoolLow { .. } | Event::SignedPreKeyDue { .. } => return Ok(()),
                // The servers have lost a list, which maintenance puts back.
                Event::DeviceListChanged { seq } if Some(seq) < self.own_list_seq().await? => {
                    return Ok(());
                }
                Event::DeviceListChanged { seq } => match self.follow_own_list(seq).await {
                    // A refused list has already raised a trust event.
                    Ok(()) | Err(ListError::Refused(_)) => {}
                    // Every new stream begins with the list's sequence number, so reopening it retries the read.
                    Err(error) if error.is_retryable() => events.lose(),
                    Err(error) => return Err(error.into()),
                },
            }
        }
    }

    async fn own_list_seq(&self) -> Result<Option<Seq>, ListError> {
        Ok(self.pinned_list(self.user()).await?.as_ref().map(PinnedDeviceList::seq))
    }

    async fn follow_own_list(&self, seq: Seq) -> Result<(), ListError> {
        if self.own_list_seq().await? != Some(seq) {
            self.refresh_device_list(self.user()).await?;
        }
        Ok(())
    }
}

/// A stream of events that is opened again when it ends.
struct Events {
    open: Option<(EventStream, Instant)>,
    /// How many streams in a row were lost or could not be opened.
    lost: usize,
    reopen_at: Instant,
}

impl Events {
    /// Waits for the next event, and reopens the stream as often as necessary. The future may be dropped at any time.
    async fn next(&mut self, client: &Client) -> Event {
        loop {
            match &mut self.open {
                Some((stream, _)) => match stream.next().await {
                    Some(event) => return event,
                    None => self.lose(),
                },
                None => {
                    sleep_until(self.reopen_at).await;
                    let path = path::events(client.user(), client.address().device());
                    let call = client.signed_call(Method::Get, path, Bytes::new());
                    match client.transport.subscribe(&call).await {
                        Ok(stream) => self.open = Some((stream, Instant::now())),
                        Err(error) => {
                            tracing::debug!(%error, "no event stream; the device polls");
                            self.lose();
                        }
                    }
                }
            }
        }
    }

    /// Closes the stream, and opens another after a pause.
    fn lose(&mut self) {
        let closed = self.open.take();
        if closed.is_some_and(|(_, since)| since.elapsed() >= STABLE_AFTER) {
            self.lost = 0;
        }
        self.reopen_at = Instant::now() + RECONNECT.jittered(self.lost);
        self.lost = self.lost.saturating_add(1);
    }
}
