//! Streams of events that a test fills.

use futures_util::stream::poll_fn;
use oncekey_api::event::Event;
use oncekey_http::{AttemptFailure, Attempts, CallError, EventStream};
use tokio::sync::{
    mpsc::{UnboundedSender, unbounded_channel},
    watch,
};

use super::FakeServer;

/// The streams of a server; the newest gets the events.
#[derive(Default)]
pub(super) struct Streams {
    newest: Option<UnboundedSender<Event>>,
    opened: watch::Sender<usize>,
    are_refused: bool,
}

impl FakeServer {
    pub(super) fn open_events(&self) -> Result<EventStream, CallError> {
        let streams = &mut self.0.lock().streams;
        if streams.are_refused {
            let failure = AttemptFailure::Status(404);
            let attempts = Attempts::default();
            return Err(CallError::Refused { failure, attempts });
        }

        let (sender, mut receiver) = unbounded_channel();
        streams.newest = Some(sender);
        streams.opened.send_modify(|opened| *opened += 1);
        Ok(Box::pin(poll_fn(move |context| receiver.poll_recv(context))))
    }

    /// Refuses to open streams from now on.
    pub(crate) fn refuse_streams(&self) {
        self.0.lock().streams.are_refused = true;
    }

    pub(crate) fn allow_streams(&self) {
        self.0.lock().streams.are_refused = false;
    }

    /// Waits until `opened` streams have been opened.
    pub(crate) async fn streams(&self, opened: usize) {
        let mut seen = self.0.lock().streams.opened.subscribe();
        seen.wait_for(|seen| *seen >= opened).await.unwrap();
    }

    /// Sends an event on the newest stream.
    pub(crate) fn push(&self, event: Event) {
        self.0.lock().streams.newest.as_ref().unwrap().send(event).unwrap();
    }

    /// Ends the newest stream.
    pub(crate) fn hang_up(&self) {
        self.0.lock().streams.newest = None;
    }
}
