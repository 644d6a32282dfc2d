//! What a server pushes to a device: server-sent events.
//!
//! `GET` [`EVENTS`](crate::path::EVENTS) is answered with a stream of `text/event-stream` (WHATWG
//! HTML, 9.2). Each event has its name and one line of JSON; a line that begins with a colon is a
//! keep-alive.
//!
//! ```text
//! event: pool_low
//! data: {"kind":"x25519","count":3,"low_watermark":20}
//! ```
//!
//! A new stream first sends every event that currently applies, so a device that was offline misses
//! nothing. Later it sends each event when it occurs. An event may be repeated, so treat it only as
//! a reason to check the device's status.

use oncekey_types::{PreKeyKind, Seq, SignedPreKeyId};
use serde::{Deserialize, Serialize};

/// Media type of an event stream.
pub const EVENT_STREAM: &str = "text/event-stream";
/// A comment that keeps an idle stream open.
pub const KEEP_ALIVE: &str = ":\n\n";
/// The maximum length of one event in bytes.
const EVENT_MAX_BYTES: usize = 4 * 1024;

/// A notification that a device should check its status.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(tag = "event", content = "data", rename_all = "snake_case")]
pub enum Event {
    /// A pool is at or below its watermark. The event is sent again if the pool runs low after the
    /// next upload.
    #[cfg_attr(feature = "openapi", schema(title = "PoolLow"))]
    PoolLow { kind: PreKeyKind, count: u32, low_watermark: u32 },
    /// The signed prekey is due for rotation.
    #[serde(rename = "signed_prekey_due")]
    #[cfg_attr(feature = "openapi", schema(title = "SignedPreKeyDue"))]
    SignedPreKeyDue { signed_prekey: SignedPreKeyId },
    /// The user has a signed device list at this position. Sent once when a stream opens, and
    /// again whenever the list changes.
    #[cfg_attr(feature = "openapi", schema(title = "DeviceListChanged"))]
    DeviceListChanged {
        /// Position of the list in its chain.
        seq: Seq,
    },
}

impl Event {
    pub const NAMES: [&str; 3] = ["pool_low", "signed_prekey_due", "device_list_changed"];

    pub fn name(&self) -> &'static str {
        let [pool_low, signed_prekey_due, device_list_changed] = Self::NAMES;
        match self {
            Self::PoolLow { .. } => pool_low,
            Self::SignedPreKeyDue { .. } => signed_prekey_due,
            Self::DeviceListChanged { .. } => device_list_changed,
        }
    }

    /// Encodes the event as `text/event-stream`.
    pub fn to_text(&self) -> String {
        let data = match self {
            Self::PoolLow { kind, count, low_watermark } => {
                format!(r#"{{"kind":"{kind}","count":{count},"low_watermark":{low_watermark}}}"#)
            }
            Self::SignedPreKeyDue { signed_prekey } => {
                format!(r#"{{"signed_prekey":{signed_prekey}}}"#)
            }
            Self::DeviceListChanged { seq } => format!(r#"{{"seq":{seq}}}"#),
        };
        format!("event: {}\ndata: {data}\n\n", self.name())
    }
}

/// An event in a stream is longer than 4 KiB.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct EventTooLong;

/// Parses a stream into the name and the data of each event.
///
/// Comments, other fields and events without data are skipped, as the format requires.
#[derive(Default, Debug)]
pub struct EventReader {
    line: Vec<u8>,
    name: String,
    data: String,
}

/// An event whose data is not parsed yet. A newer server may send event names that this version
/// does not know.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RawEvent {
    pub name: String,
    pub data: String,
}

impl EventReader {
    /// Takes the next bytes of a stream, and returns the events that they complete.
    ///
    /// # Errors
    ///
    /// [`EventTooLong`] if an event exceeds the limit. The caller must then close the stream.
    pub fn push(&mut self, bytes: &[u8]) -> Result<Vec<RawEvent>, EventTooLong> {
        let mut events = Vec::new();
        for byte in bytes {
            if *byte != b'\n' {
                self.line.push(*byte);
            } else if let Some(event) = self.end_of_line() {
                events.push(event);
            }
            if self.line.len() + self.name.len() + self.data.len() > EVENT_MAX_BYTES {
                return Err(EventTooLong);
            }
        }
        Ok(events)
    }

    /// Processes the buffered line. An empty line ends an event, which is then returned.
    fn end_of_line(&mut self) -> Option<RawEvent> {
        let line = std::mem::take(&mut self.line);
        let line = String::from_utf8_lossy(line.strip_suffix(b"\r").unwrap_or(&line)).into_owned();
        if line.is_empty() {
            let name = std::mem::take(&mut self.name);
            let data = std::mem::take(&mut self.data);
            return (!data.is_empty()).then_some(RawEvent { name, data });
        }

        let (field, value) = line.split_once(':').unwrap_or((&line, ""));
        let value = value.strip_prefix(' ').unwrap_or(value);
        match field {
            "event" => value.clone_into(&mut self.name),
            "data" if self.data.is_empty() => value.clone_into(&mut self.data),
            // Oncekey's events have only one line of data.
            _ => {}
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde_json::{Value, json};

    use super::*;

    fn event() -> impl Strategy<Value = Event> {
        prop_oneof![
            any::<(u16, u32, u32)>().prop_map(|(suite, count, low_watermark)| {
                Event::PoolLow { kind: PreKeyKind::KeyPackage(suite), count, low_watermark }
            }),
            any::<u32>()
                .prop_map(|id| Event::SignedPreKeyDue { signed_prekey: SignedPreKeyId(id) }),
            any::<u64>().prop_map(|seq| Event::DeviceListChanged { seq: Seq(seq) }),
        ]
    }

    /// An event as a client reads it.
    fn parse(raw: &RawEvent) -> Option<Event> {
        let data: Value = serde_json::from_str(&raw.data).ok()?;
        serde_json::from_value(json!({"event": raw.name, "data": data})).ok()
    }

    proptest! {
        #[test]
        fn prop_events_come_back_as_they_went_however_the_stream_is_cut(
            events in prop::collection::vec(event(), 0..6),
            cuts in prop::collection::vec(1usize..40, 1..20),
        ) {
            let parts = events.iter().map(|event| KEEP_ALIVE.to_owned() + &event.to_text());
            let text: String = parts.collect();
            let mut reader = EventReader::default();
            let mut read = Vec::new();
            let mut rest = text.as_bytes();
            let mut cuts = cuts.into_iter().cycle();
            while !rest.is_empty() {
                let (head, tail) = rest.split_at(cuts.next().unwrap().min(rest.len()));
                read.extend(reader.push(head).unwrap());
                rest = tail;
            }
            let read: Option<Vec<_>> = read.iter().map(parse).collect();
            prop_assert_eq!(read, Some(events));
        }
    }

    #[test]
    fn what_is_no_event_of_this_version_is_told_apart() {
        let mut reader = EventReader::default();
        let text = "id: 7\r\nevent: later\r\ndata:{}\r\n\r\nevent: pool_low\n\n: x\nretry: 5\n\n";
        let raw = RawEvent { name: "later".into(), data: "{}".into() };
        assert_eq!(reader.push(text.as_bytes()), Ok(vec![raw.clone()]));
        assert_eq!(parse(&raw), None);
    }

    #[test]
    fn an_event_without_end_is_refused() {
        let mut reader = EventReader::default();
        assert_eq!(reader.push(&[b'x'; EVENT_MAX_BYTES]), Ok(vec![]));
        assert_eq!(reader.push(b"x"), Err(EventTooLong));
    }
}
