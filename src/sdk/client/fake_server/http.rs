//! The fake server over HTTP.

use std::{
    io,
    time::{Duration, UNIX_EPOCH},
};

use bytes::Bytes;
use http_body_util::{BodyExt as _, Full};
use hyper::{Request, Response, body::Incoming, header::DATE};
use oncekey_api::header;
use oncekey_http::{Call, Credentials, Method};
use oncekey_types::{AccessKey, IdempotencyKey};
use serde_json::Value;

use super::{FakeServer, Reply, json};

/// Converts `request` to a [`Call`], and the server's reply to an HTTP response.
pub(crate) async fn answer(
    request: Request<Incoming>,
    server: FakeServer,
) -> io::Result<Response<Full<Bytes>>> {
    let (head, body) = request.into_parts();
    let key = head.headers.get(header::IDEMPOTENCY_KEY).map(|key| key.to_str().unwrap());
    let method = match head.method {
        hyper::Method::GET => Method::Get,
        hyper::Method::PUT => Method::Put,
        hyper::Method::DELETE => Method::Delete,
        _ => Method::Post,
    };
    let body = body.collect().await.unwrap().to_bytes();
    let allows_stale = head.uri.query() == Some(oncekey_api::path::ALLOW_STALE);
    let path = if allows_stale { head.uri.path().to_owned() } else { head.uri.to_string() };
    let mut call = Call { allows_stale, ..Call::new(method, path, body, Credentials::Token) };
    call.idempotency_key = key.map(|key| IdempotencyKey::new(key).unwrap());
    if let Some(key) = head.headers.get(header::ACCESS_KEY) {
        let key = AccessKey::from_text(key.to_str().unwrap()).unwrap();
        call.credentials = Credentials::AccessKey(key);
    }

    server.0.lock().is_behind_http = true;
    let Reply { body, epoch } = server.answer(&call);
    server.0.lock().is_behind_http = false;
    let (status, body) = match body {
        Ok(body) => (200, body),
        Err(problem) => (problem.code.status(), json(&problem)),
    };

    let as_of = serde_json::from_slice(&body).ok().and_then(|body: Value| body["as_of"].as_u64());
    let now = Duration::from_millis(server.0.lock().date().0);
    let response = Response::builder()
        .status(status)
        .header(header::EPOCH, epoch.0)
        .header(DATE, httpdate::fmt_http_date(UNIX_EPOCH + now));
    // A shard without a log index marks an answer without a quorum.
    let response = if as_of.is_some() { response.header(header::SHARD, 0) } else { response };
    response.body(Full::new(body.into())).map_err(io::Error::other)
}
