//! Listens to the servers' event stream, which tells a device that its prekeys need maintenance, or
//! that its user's device list has changed.

use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt as _;
use oncekey_api::{event::Event, path};
use oncekey_http::{
    Backoff, EventStream, Method,
    runtime::{Instant, sleep_until, timeout_at},
};
use oncekey_types::Seq;

use super::{WriteError, own_list};
use crate::flows::{Core, Directory, ListError};

/// Pauses before a lost event stream is opened again.
const RECONNECT: Backoff =
    Backoff { first: Duration::from_secs(1), cap: Duration::from_secs(5 * 60) };
/// If a stream has stayed open for this long, the backoff starts again from its first pause.
const STABLE_AFTER: Duration = Duration::from_secs(60);
/// The bounds of the pause between two [`Wakeups`].
const PAUSE_MIN: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(5 * 60);

/// Waits until an event asks for maintenance, or until the time `due`. Meanwhile it reads and pins
/// each new device list of this user.
pub(super) async fn wait(core: &Core, events: &mut Events, due: Instant) -> Result<(), WriteError> {
    loop {
        let Ok(event) = timeout_at(due, events.next(core)).await else { return Ok(()) };
        match event {
            Event::PoolLow { .. } | Event::SignedPreKeyDue { .. } => return Ok(()),
            // The servers have an older list than ours, so they have lost one. A maintenance
            // uploads it again.
            Event::DeviceListChanged { seq } if Some(seq) < own_list::pinned_seq(core).await? => {
                return Ok(());
            }
            Event::DeviceListChanged { seq } => match follow_own_list(core, seq).await {
                // A refused list has already raised a trust event.
                Ok(()) | Err(ListError::Refused(_)) => {}
                // Every new stream begins with the list's sequence number, so reopening it retries
                // the read.
                Err(error) if error.is_retryable() => events.close_and_back_off(),
                Err(error) => return Err(error.into()),
            },
        }
    }
}

async fn follow_own_list(core: &Core, seq: Seq) -> Result<(), ListError> {
    if own_list::pinned_seq(core).await? != Some(seq) {
        Directory::new(core).refresh(core.user()).await?;
    }
    Ok(())
}

/// A stream of events that is opened again when it ends.
pub(super) struct Events {
    /// The open stream, and when it was opened.
    open: Option<(EventStream, Instant)>,
    /// How many streams in a row were lost or could not be opened.
    lost: usize,
    reopen_at: Instant,
}

impl Events {
    pub(super) fn new() -> Self {
        Self { open: None, lost: 0, reopen_at: Instant::now() }
    }

    /// Waits for the next event, and reopens the stream as often as necessary. The future may be
    /// dropped at any time.
    pub(super) async fn next(&mut self, core: &Core) -> Event {
        loop {
            match &mut self.open {
                Some((stream, _)) => match stream.next().await {
                    Some(event) => return event,
                    None => self.close_and_back_off(),
                },
                None => {
                    sleep_until(self.reopen_at).await;

                    let path = path::events(core.user(), core.address().device());
                    let call = core.signed_call(Method::Get, path, Bytes::new());
                    match core.transport.subscribe(&call).await {
                        Ok(stream) => self.open = Some((stream, Instant::now())),
                        Err(error) => {
                            tracing::debug!(%error, "no event stream; the device polls");
                            self.close_and_back_off();
                        }
                    }
                }
            }
        }
    }

    /// Closes the stream, and opens another after a pause.
    fn close_and_back_off(&mut self) {
        let closed = self.open.take();
        if closed.is_some_and(|(_, since)| since.elapsed() >= STABLE_AFTER) {
            self.lost = 0;
        }

        self.reopen_at = Instant::now() + RECONNECT.jittered(self.lost);
        self.lost = self.lost.saturating_add(1);
    }
}

/// Limits how often events wake a device, because an event repeats for as long as its cause lasts.
/// The pause after a wakeup doubles each time, until the events stop for a while.
#[derive(Default)]
pub(super) struct Wakeups {
    last: Option<Instant>,
    pause: Duration,
}

impl Wakeups {
    pub(super) fn pause_left(&self) -> Duration {
        self.last.map_or(Duration::ZERO, |last| self.pause.saturating_sub(last.elapsed()))
    }

    pub(super) fn count(&mut self) {
        let was_quiet = self.last.is_none_or(|last| last.elapsed() >= self.pause + PAUSE_MAX);
        self.pause = if was_quiet { PAUSE_MIN } else { PAUSE_MAX.min(self.pause * 2) };
        self.last = Some(Instant::now());
    }
}
