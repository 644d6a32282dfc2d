//! Streams of events over HTTP.

use std::{collections::VecDeque, time::Duration};

use futures_util::stream::unfold;
use http_body_util::BodyExt as _;
use oncekey_api::event::{Event, EventReader, RawEvent};

use super::{Endpoint, HttpTransport, ReplyBody, pool};
use crate::{
    platform::{Instant, timeout},
    transport::{AttemptFailure, AttemptVerdict, Attempts, Call, CallError, EventStream},
};

/// A stream is closed after this much silence, which is three missed heartbeats.
const SILENCE_MAX: Duration = Duration::from_secs(60);

/// Server-sent events from one node. The stream ends when the node has been silent for a minute.
struct EventBody {
    body: ReplyBody,
    reader: EventReader,
    ready: VecDeque<Event>,
}

impl EventBody {
    async fn next(mut self) -> Option<(Event, Self)> {
        loop {
            if let Some(event) = self.ready.pop_front() {
                return Some((event, self));
            }
            // A timeout, the end of the body and a read error all end the stream.
            let next = timeout(SILENCE_MAX, self.body.frame()).await.ok()?;
            let frame = next?.ok()?;
            if let Ok(data) = frame.into_data() {
                let events = self.reader.push(&data).ok()?;
                self.ready.extend(events.iter().filter_map(parse_event));
            }
        }
    }
}

impl HttpTransport {
    pub(super) async fn open_events(&self, call: &Call) -> Result<EventStream, CallError> {
        let called = Instant::now();
        let mut attempts = Attempts::default();
        let mut last = AttemptFailure::Connect;
        let mut refusal = None;
        for endpoint in self.ranked(call) {
            let started = Instant::now();
            let result = self.open(endpoint, call, called.elapsed()).await;
            attempts.record(endpoint.to_string(), &result, started.elapsed());
            match result {
                Ok(stream) => return Ok(stream),
                Err(failure) if failure.verdict() == AttemptVerdict::Refused => {
                    refusal = Some(failure)
                }
                Err(failure) => last = failure,
            }
        }
        Err(match refusal {
            Some(failure) => CallError::Refused { failure, attempts },
            None => CallError::Unavailable { failure: last, attempts },
        })
    }

    async fn open(
        &self,
        endpoint: &Endpoint,
        call: &Call,
        elapsed: Duration,
    ) -> Result<EventStream, AttemptFailure> {
        let sender = self.sender(call, Instant::now() + self.config.deadline).await?;
        let request = pool::request(endpoint, call, sender, elapsed)?;
        let body = self.pool(call).open_events(request, self.config.attempt_timeout).await?;
        let events = EventBody { body, reader: EventReader::default(), ready: VecDeque::new() };
        Ok(Box::pin(unfold(events, EventBody::next)))
    }
}

/// The event, if this version knows it.
fn parse_event(raw: &RawEvent) -> Option<Event> {
    let data: serde_json::Value = serde_json::from_str(&raw.data).ok()?;
    serde_json::from_value(serde_json::json!({ "event": raw.name, "data": data })).ok()
}
