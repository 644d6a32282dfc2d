//! Streams server-sent events, which tell a device that a pool is low, that its signed prekey is
//! due, or that its user's device list has changed.
//!
//! Events are derived from the current state, and are not queued. Whenever this node applies a log
//! entry about the user, the stream reads the device's summary from the local replica and sends
//! what is new. So a node that lags notifies late. A node without a replica asks the leader to
//! report a change.
//!
//! A stream ends when the node shuts down, when its token expires, or when its device's
//! installation is replaced or removed. It also ends after an hour, so that reconnecting devices
//! spread evenly over the nodes.

use std::{collections::BTreeMap, convert::Infallible, future::pending, sync::Arc, time::Duration};

use axum::{
    Extension,
    body::{Body, Bytes},
    extract::State,
    http::{header, request::Parts},
    response::{IntoResponse as _, Response},
};
use futures_util::stream;
use oncekey_api::event::{EVENT_STREAM, Event, KEEP_ALIVE};
use oncekey_raft::Watch;
use oncekey_state_machine::{
    outcome::{self, DeviceSummary, PoolSummary},
    query::{Listing, Query, QueryResult},
};
use oncekey_types::{InstallationId, PreKeyKind, Seq, SignedPreKeyId, TimestampMs};
use tokio::time::{Instant, sleep, sleep_until};

use crate::{
    app::{
        App,
        streams::{OpenedStream, StreamPermit},
    },
    auth::{DevicePermission, Screened},
    http::reply::{Rejection, internal, unknown_device},
    limits::addresses::ClientAddress,
};

const KEEP_ALIVE_EVERY: Duration = Duration::from_secs(20);
/// Pause between a change and the read, so that many changes cause one read.
const DEBOUNCE: Duration = Duration::from_millis(200);
/// The longest time that a stream stays open.
const STREAM_LIFETIME_MAX: Duration = Duration::from_secs(60 * 60);

/// Opens the event stream of a device, and closes its previous one.
pub(crate) async fn events(
    State(app): State<Arc<App>>,
    Extension(client): Extension<ClientAddress>,
    screened: Option<Extension<Screened>>,
    Extension(permission): Extension<DevicePermission>,
    mut head: Parts,
) -> Result<Response, Rejection> {
    let DevicePermission { user, device, token_expires, .. } = permission;
    let token_lifetime = token_expires
        .map(|at| TimestampMs(at.0.saturating_mul(1000)).since(app.now()))
        .unwrap_or(STREAM_LIFETIME_MAX);
    let ends = Instant::now() + token_lifetime.min(STREAM_LIFETIME_MAX);

    // Check that the device is registered. The read is linearizable, because this node's replica
    // may not know a device that has just registered.
    let query = Query::Summary {
        user: user.clone(),
        device,
        now: app.now().to_seconds(),
        list: Listing::NOTHING,
    };
    let read = app.node.query(&query, app.write_deadline()).await?;
    let QueryResult::Summary(summary) = read.answer else { return Err(internal().into()) };
    let current = summary.map(|summary| summary.installation);
    let installation = app.authenticator.confirm_device(&mut head, current).await?;
    let installation = installation.ok_or_else(|| unknown_device(device))?;

    let screened = screened.map(|Extension(screened)| screened);
    let OpenedStream { permit, closed_another } =
        app.streams.open(&client, screened, (user.clone(), device))?;
    if closed_another {
        app.metrics.closed.address.increment();
    }

    let open = Stream {
        watch: app.node.watch(&user),
        query,
        installation,
        sent: SentEvents::default(),
        remote: None,
        permit,
        ends,
        app,
    };
    let events = stream::unfold(open, async |mut open| {
        let chunk = open.next().await?;
        Some((Ok::<_, Infallible>(chunk), open))
    });
    Ok(([(header::CONTENT_TYPE, EVENT_STREAM)], Body::from_stream(events)).into_response())
}

struct Stream {
    app: Arc<App>,
    watch: Watch,
    query: Query,
    /// The installation that the stream is for.
    installation: InstallationId,
    sent: SentEvents,
    /// The last answer from the shard's leader. It is set when this node has no replica, or its
    /// replica lacks the installation.
    remote: Option<QueryResult>,
    permit: StreamPermit,
    ends: Instant,
}

impl Stream {
    /// Waits for the next events or keep-alive. Returns `None` at the end of the stream.
    async fn next(&mut self) -> Option<Bytes> {
        loop {
            let chunk = self.pending_events().await?;
            // Check the deadline here too. A stream that always has events never reaches the
            // `select!` below.
            if Instant::now() >= self.ends {
                return None;
            }
            if !chunk.is_empty() {
                return Some(chunk.into());
            }

            // There is nothing to send, so wait for a change or for a reason to end.
            let remote_change = async {
                match &self.remote {
                    Some(known) => self.app.node.remote_change(&self.query, known).await,
                    None => pending().await,
                }
            };
            tokio::select! {
                biased;
                () = self.app.until_streams_end() => return None,
                () = self.permit.replaced.notified() => return None,
                () = sleep_until(self.ends) => return None,
                () = self.watch.changed() => sleep(DEBOUNCE).await,
                () = remote_change => sleep(DEBOUNCE).await,
                () = sleep(KEEP_ALIVE_EVERY) => return Some(KEEP_ALIVE.into()),
            }
        }
    }

    /// Reads the device's summary, and returns the text of the events to send now, which may be
    /// empty. Returns `None` if the stream must end, because the installation is gone or the node
    /// has a fault.
    async fn pending_events(&mut self) -> Option<String> {
        if let Query::Summary { now, .. } = &mut self.query {
            *now = self.app.now().to_seconds();
        }

        let node = &self.app.node;
        let installation = self.installation;
        let own = |answer| match answer {
            QueryResult::Summary(summary) => {
                summary.filter(|summary| summary.installation == installation)
            }
            _ => None,
        };

        let local = node.query_local(&self.query).await.ok()?;
        let summary = match local.and_then(|read| own(read.answer)) {
            Some(summary) => summary,
            // Only the leader can say that the installation is gone. A replica here may be behind.
            None => match node.query(&self.query, self.app.write_deadline()).await {
                Ok(read) => {
                    self.remote = Some(read.answer.clone());
                    own(read.answer)?
                }
                Err(_) => return Some(String::new()),
            },
        };

        let due = self.app.signed_prekey_due;
        let events = self.sent.pending(&summary, self.app.low_watermark, due, self.app.now());
        for event in &events {
            self.app.metrics.event_sent(event);
        }
        Some(events.iter().map(Event::to_text).collect())
    }
}

/// What a stream has sent, so that each event is sent once.
#[derive(Default)]
struct SentEvents {
    /// The kinds whose pools are low, each with the number of uploads that it had when the event
    /// was sent.
    low: BTreeMap<PreKeyKind, u32>,
    due: Option<SignedPreKeyId>,
    list: Option<Seq>,
}

impl SentEvents {
    /// Returns the events that apply to `summary` and have not been sent, and records them as sent.
    fn pending(
        &mut self,
        summary: &DeviceSummary,
        configured_watermark: u32,
        due_after: Duration,
        now: TimestampMs,
    ) -> Vec<Event> {
        let mut pending = Vec::new();
        for &PoolSummary { kind, count, filled, uploads, .. } in &summary.pools {
            let low_watermark = outcome::low_watermark(filled, configured_watermark);
            // Normally we send `PoolLow` once, and again only after we have seen the pool above its
            // watermark. But we may never see that: a pool can be refilled and run low again
            // between two reads, and a small pool is low even when it is full.
            //
            // So we also repeat the event if there was an upload since the last event, and a key
            // has been taken since that upload (`filled` is the count right after it). Without the
            // second condition, each upload to a small pool would trigger another upload.
            let is_low_again = |sent: &u32| *sent != uploads && count < filled;
            if count > low_watermark {
                self.low.remove(&kind);
            } else if self.low.get(&kind).is_none_or(is_low_again) {
                self.low.insert(kind, uploads);
                pending.push(Event::PoolLow { kind, count, low_watermark });
            }
        }

        let is_due = now.since(summary.signed_prekey_accepted) >= due_after;
        if let Some(signed_prekey) = summary.signed_prekey
            && is_due
            && self.due != Some(signed_prekey)
        {
            pending.push(Event::SignedPreKeyDue { signed_prekey });
            self.due = Some(signed_prekey);
        }

        if let Some(seq) = summary.device_list_seq
            && self.list != Some(seq)
        {
            pending.push(Event::DeviceListChanged { seq });
            self.list = Some(seq);
        }

        pending
    }
}

#[cfg(test)]
mod tests {
    use oncekey_types::key::{IdentityKey, IdentityKind};

    use super::*;

    fn pool(kind: PreKeyKind, count: u32) -> PoolSummary {
        PoolSummary { kind, count, filled: 30, uploads: 1, last_resort: None, ids: None }
    }

    fn summary(pools: Vec<PoolSummary>) -> DeviceSummary {
        DeviceSummary {
            last_write: TimestampMs(0),
            signs: true,
            account_key_reset: None,
            installation: InstallationId(1),
            identity_key: IdentityKey { kind: IdentityKind::Ed25519, key: [1; 32].into() },
            registration_id: None,
            pools,
            signed_prekey: None,
            reusable_keys: None,
            signed_prekey_accepted: TimestampMs(1000),
            device_list_seq: None,
            access_key: None,
        }
    }

    #[test]
    fn a_pool_that_is_low_again_after_an_upload_asks_again() {
        let mut sent = SentEvents::default();
        for (count, filled, uploads, is_asked) in [
            (51, 100, 1, false),
            (50, 100, 1, true),
            (40, 100, 1, false),
            // The stream has not seen the pool while it was full.
            (60, 140, 2, true),
            (10, 10, 3, false),
            (9, 10, 3, true),
            (0, 10, 3, false),
        ] {
            let summary =
                summary(vec![PoolSummary { filled, uploads, ..pool(PreKeyKind::X25519, count) }]);
            let pending = sent.pending(&summary, 20, Duration::ZERO, TimestampMs(0));
            assert_eq!(pending.len(), usize::from(is_asked), "{count} of {filled}");
        }
    }

    #[test]
    fn an_event_is_sent_once_when_it_begins_to_apply() {
        let mut sent = SentEvents::default();
        for (count, signed_prekey, list, now_ms, expected) in [
            (21, 1, None, 2000, &[][..]),
            (20, 1, None, 2000, &["pool_low"]),
            (19, 1, None, 2000, &[]),
            (120, 1, None, 2000, &[]),
            (3, 1, Some(1), 2000, &["pool_low", "device_list_changed"]),
            (3, 1, Some(2), 60_999, &["device_list_changed"]),
            (3, 1, Some(2), 61_000, &["signed_prekey_due"]),
            (3, 1, Some(2), 90_000, &[]),
            (3, 2, Some(2), 90_000, &["signed_prekey_due"]),
        ] {
            let summary = DeviceSummary {
                signed_prekey: Some(SignedPreKeyId(signed_prekey)),
                device_list_seq: list.map(Seq),
                ..summary(vec![pool(PreKeyKind::X25519, count), pool(PreKeyKind::MlKem1024, 50)])
            };
            let pending = sent.pending(&summary, 20, Duration::from_secs(60), TimestampMs(now_ms));
            let names: Vec<_> = pending.iter().map(Event::name).collect();
            assert_eq!(names, expected, "{count} {signed_prekey} {list:?} {now_ms}");
        }
    }
}
