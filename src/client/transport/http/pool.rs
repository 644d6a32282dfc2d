//! Requests and replies over a pool of connections.

use std::time::{Duration, UNIX_EPOCH};

use bytes::Bytes;
use http_body_util::{BodyExt as _, Full, LengthLimitError, Limited};
use hyper::{
    HeaderMap, Request,
    header::{CONTENT_TYPE, HOST, HeaderName, HeaderValue},
};
use oncekey_api::{event::EVENT_STREAM, header, path};
use oncekey_types::{ByteString, LogIndex, ShardId, TimestampMs, limits};
use oncekey_x3dh::keys::Signature;
use serde::de::IgnoredAny;

use super::{Connections, Connector, Endpoint, ReplyBody};
use crate::{
    protocol::Method,
    transport::{AttemptFailure, Call, Credentials, Route, decode_reply},
};

const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Clone, Debug)]
pub(super) struct ConnectionPool(Connections);

impl ConnectionPool {
    pub(super) fn new(connector: Connector) -> Self {
        Self::keeping(connector, limits::IDLE_CONNECTIONS_MAX, IDLE_TIMEOUT)
    }

    /// A pool that keeps so many `idle` connections to each node, for the time `timeout`.
    pub(super) fn keeping(connector: Connector, idle: usize, timeout: Duration) -> Self {
        Self(Connections::new(connector, idle, timeout))
    }

    /// Where the reply came from, its status and its body.
    pub(super) async fn send(
        &self,
        request: Request<Full<Bytes>>,
    ) -> Result<(Route, u16, Bytes), AttemptFailure> {
        let (head, body) = self.0.response(request).await?.into_parts();
        Ok((route(&head.headers), head.status.as_u16(), read(body).await?))
    }

    /// Whether the node replies to a health check, whatever it says.
    pub(super) async fn is_reachable(&self, endpoint: &Endpoint) -> bool {
        let Some(uri) = endpoint.uri(path::HEALTHZ) else { return false };
        let mut request = Request::new(Full::default());
        *request.uri_mut() = uri;
        self.send(request).await.is_ok()
    }

    /// The body of a reply that is a stream of events.
    pub(super) async fn open_events(
        &self,
        request: Request<Full<Bytes>>,
    ) -> Result<ReplyBody, AttemptFailure> {
        let (head, body) = self.0.response(request).await?.into_parts();
        let kind = head.headers.get(CONTENT_TYPE).map(HeaderValue::as_bytes);
        if head.status.is_success() && kind.is_some_and(|k| k.starts_with(EVENT_STREAM.as_bytes()))
        {
            return Ok(body);
        }
        let reply = decode_reply::<IgnoredAny>(head.status.as_u16(), &read(body).await?);
        reply.and(Err(AttemptFailure::ReplyMalformed))
    }
}

/// The request of `call` to the node at `endpoint`, so much `later` than the call was made. `sender` is the
/// header with its token, its caller or its access key.
pub(super) fn request(
    endpoint: &Endpoint,
    call: &Call,
    sender: Option<(HeaderName, HeaderValue)>,
    later: Duration,
) -> Result<Request<Full<Bytes>>, AttemptFailure> {
    let method = match call.method {
        Method::Get => hyper::Method::GET,
        Method::Put => hyper::Method::PUT,
        Method::Post => hyper::Method::POST,
        Method::Delete => hyper::Method::DELETE,
    };
    // Paths are percent-encoded and the other values were checked, so these conversions cannot fail. If one did,
    // nothing would be sent, as after a failure to connect.
    let uri = endpoint.uri(&call.path).ok_or(AttemptFailure::Connect)?;
    let value =
        |text: &str| HeaderValue::from_bytes(text.as_bytes()).map_err(|_| AttemptFailure::Connect);
    let host = value(endpoint.authority())?;
    let mut request = Request::new(Full::new(call.body.clone()));
    *request.method_mut() = method;
    *request.uri_mut() = uri;
    let headers = request.headers_mut();
    if let Some((name, value)) = sender {
        headers.insert(name, value);
    }
    if let Credentials::Signature(signer) = &call.credentials {
        let signed = signer.sign(call.method, endpoint.authority(), &call.path, &call.body, later);
        headers.insert(header::CONTENT_DIGEST, value(&signed.content_digest)?);
        headers.insert(header::SIGNATURE_INPUT, value(&signed.signature_input)?);
        headers.insert(header::SIGNATURE, value(&signed.signature)?);
    }
    if !call.body.is_empty() {
        headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    }
    if let Some(key) = &call.idempotency_key {
        headers.insert(header::IDEMPOTENCY_KEY, value(key.as_str())?);
    }
    // The signature covers the host in exactly this form.
    headers.insert(HOST, host);
    Ok(request)
}

async fn read(body: ReplyBody) -> Result<Bytes, AttemptFailure> {
    match Limited::new(body, limits::REPLY_MAX_BYTES).collect().await {
        Ok(body) => Ok(body.to_bytes()),
        Err(error) if error.is::<LengthLimitError>() => Err(AttemptFailure::ReplyTooLarge),
        Err(_) => Err(AttemptFailure::Lost),
    }
}

fn time_of(date: &str) -> Option<TimestampMs> {
    let since = httpdate::parse_http_date(date).ok()?.duration_since(UNIX_EPOCH).ok()?;
    u64::try_from(since.as_millis()).ok().map(TimestampMs)
}

fn route(headers: &HeaderMap) -> Route {
    let mut route = Route::default();
    for (name, value) in headers {
        let Ok(value) = value.to_str() else { continue };
        match name.as_str() {
            header::SHARD => route.shard = value.parse().ok().map(ShardId),
            header::LEADER => route.leader = Some(value.to_owned()),
            header::INDEX => route.index = value.parse().ok().map(LogIndex),
            header::EPOCH => route.epoch = value.parse().ok(),
            header::EPOCH_SIGNATURE => {
                let signature = ByteString::from_text(value).and_then(|bytes| bytes.to_array());
                route.epoch_signature = signature.map(Signature::from_bytes);
            }
            "date" => route.date = time_of(value),
            _ => {}
        }
    }
    route
}
