//! Requests and replies over a pool of connections.

use std::{
    sync::Arc,
    time::{Duration, UNIX_EPOCH},
};

use bytes::Bytes;
use http_body_util::{BodyExt as _, Full, LengthLimitError, Limited};
use hyper::{
    HeaderMap, Request, StatusCode,
    body::Body as _,
    header::{CONTENT_TYPE, HOST, HeaderName, HeaderValue},
    http::response::Parts,
};
use oncekey_api::{event::EVENT_STREAM, header, path};
use oncekey_types::{ByteString, LogIndex, ShardId, TimestampMs, limits};
use oncekey_x3dh::keys::Signature;
use serde::de::IgnoredAny;

use super::{
    Connections, Connector, Endpoint, ReplyBody,
    link::{ConnectedAt, LinkMonitor, Subject, UPLOAD_MIN_BYTES},
};
use crate::{
    platform::Instant,
    protocol::Method,
    transport::{AttemptFailure, Call, Credentials, NetworkError, ResponseRoute, decode_reply},
};

const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Clone, Debug)]
pub(super) struct ConnectionPool {
    connections: Connections,
    link: Arc<LinkMonitor>,
}

/// A whole response, before its body is parsed.
pub(super) struct Reply {
    pub(super) route: ResponseRoute,
    pub(super) status: StatusCode,
    pub(super) body: Bytes,
}

impl Reply {
    /// Whether this reply shows that the servers are up. An error from a shard without a quorum counts, because the
    /// other shards may work.
    pub(super) fn is_answer(&self) -> bool {
        if !self.status.is_server_error() {
            return true;
        }
        let decoded = decode_reply::<IgnoredAny>(self.status.as_u16(), &self.body);
        matches!(decoded, Err(AttemptFailure::Problem(problem)) if problem.code.is_outcome_unknown())
    }
}

impl ConnectionPool {
    pub(super) fn new(connector: Connector) -> Self {
        Self::keeping(connector, limits::IDLE_CONNECTIONS_MAX, IDLE_TIMEOUT)
    }

    /// A pool that keeps up to `idle` connections to each node, and closes them after `timeout`.
    pub(super) fn keeping(connector: Connector, idle: usize, timeout: Duration) -> Self {
        let link = Arc::clone(&connector.link);
        Self { connections: Connections::new(connector, idle, timeout), link }
    }

    pub(super) async fn send(
        &self,
        endpoint: &Endpoint,
        request: Request<Full<Bytes>>,
    ) -> Result<Reply, AttemptFailure> {
        let started = Instant::now();
        let is_upload = request.body().size_hint().lower() >= UPLOAD_MIN_BYTES as u64;
        let (head, body) = self.connections.response(request).await?.into_parts();
        if is_captive_portal(&head) {
            return Err(AttemptFailure::Network(NetworkError::CaptivePortal));
        }
        let route = route(&head.headers);
        let has_waited_for_leader = head.status.is_server_error() || route.is_without_quorum();
        if !is_upload && !has_waited_for_leader {
            let sent = head.extensions.get().map_or(started, |ConnectedAt(at)| started.max(*at));
            self.link.note_round_trip(endpoint, sent.elapsed());
        }
        Ok(Reply { route, status: head.status, body: read(body).await? })
    }

    /// Succeeds if the node sends any reply to a health check, and is never silent for longer than `limit`.
    pub(super) async fn check_health(
        &self,
        endpoint: &Endpoint,
        limit: Duration,
    ) -> Result<Reply, AttemptFailure> {
        let uri = endpoint.uri(path::HEALTHZ).ok_or(AttemptFailure::Connect)?;
        let mut request = Request::new(Full::default());
        *request.uri_mut() = uri;
        let timer = self.link.timer(Subject::Other, limit);
        timer.limit(self.send(endpoint, request)).await.flatten()
    }

    /// The body of a reply that is a stream of events.
    pub(super) async fn open_events(
        &self,
        request: Request<Full<Bytes>>,
        limit: Duration,
    ) -> Result<ReplyBody, AttemptFailure> {
        let timer = self.link.timer(Subject::Other, limit);
        let (head, body) = timer.limit(self.connections.response(request)).await??.into_parts();
        let kind = head.headers.get(CONTENT_TYPE).map(HeaderValue::as_bytes);
        if head.status.is_success()
            && kind.is_some_and(|kind| kind.starts_with(EVENT_STREAM.as_bytes()))
        {
            return Ok(body);
        }
        let reply =
            decode_reply::<IgnoredAny>(head.status.as_u16(), &timer.limit(read(body)).await??);
        reply.and(Err(AttemptFailure::ReplyMalformed))
    }
}

/// The request of `call` to the node at `endpoint`, sent `elapsed` after the call was made. `sender` is the
/// header with its token, its caller or its access key.
pub(super) fn request(
    endpoint: &Endpoint,
    call: &Call,
    sender: Option<(HeaderName, HeaderValue)>,
    elapsed: Duration,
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
        let signed =
            signer.sign(call.method, endpoint.authority(), &call.path, &call.body, elapsed);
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

fn is_captive_portal(head: &Parts) -> bool {
    let kind = head.headers.get(CONTENT_TYPE).map(HeaderValue::as_bytes);
    let is_page = kind.is_some_and(|kind| kind.starts_with(b"text/html"));
    // The error page of a load balancer is HTML, too.
    head.status.is_success() && is_page
        || head.status.is_redirection()
        || head.status == StatusCode::NETWORK_AUTHENTICATION_REQUIRED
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

fn route(headers: &HeaderMap) -> ResponseRoute {
    let mut route = ResponseRoute::default();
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
