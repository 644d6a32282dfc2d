//! A proxy that makes a node look like one of a later version.

use std::{collections::HashSet, sync::Arc};

use anyhow::Result;
use axum::{
    Json, Router,
    body::to_bytes,
    extract::Request,
    http::{StatusCode, header},
    response::{IntoResponse as _, Response},
    routing::get,
};
use oncekey_admin::http::{Http, Reply};
use oncekey_api::{event::EVENT_STREAM, path};
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::net::TcpListener;

use crate::support::LIMIT;

const EVENTS: &str = r#"event: later
data: {"later":1}

event: pool_low
data: {"kind":"later","count":0,"low_watermark":20}

event: device_list_changed
later: 1
data: {"later":{},"seq":7}

"#;

/// Starts a proxy before the listener at `url`, and returns its own URL. It does all that "Later
/// versions" in `docs/reference/http-api.md` allows, and answers the first request for each path
/// with a temporary problem of a new code.
pub async fn proxy(url: String) -> Result<String> {
    let seen = Arc::new(Mutex::new(HashSet::new()));
    let answer = move |request: Request| async move {
        let path = request.uri().path().to_owned();
        // `oncekey cluster` asks for its first status only once, whatever the code.
        if path != path::CLUSTER && seen.lock().insert(path) {
            let problem = json!({ "code": "later", "status": 503, "detail": "", "kind": "later" });
            return Ok((StatusCode::SERVICE_UNAVAILABLE, Json(problem)).into_response());
        }
        forward(&url, request).await.map_err(|_| StatusCode::BAD_GATEWAY)
    };
    let events = get(([(header::CONTENT_TYPE, EVENT_STREAM)], EVENTS));
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let own = format!("http://{}", listener.local_addr()?);
    let router = Router::new().route(path::EVENTS, events).fallback(answer);
    tokio::spawn(axum::serve(listener, router).into_future());
    Ok(own)
}

async fn forward(url: &str, request: Request) -> Result<Response> {
    let (mut head, body) = request.into_parts();
    head.uri = format!("{url}{}", head.uri).parse()?;
    let request = Request::from_parts(head, to_bytes(body, usize::MAX).await?.into());
    let Reply { status, mut headers, mut body } = Http::with_timeout(LIMIT).send(request).await?;
    if let Ok(mut reply) = serde_json::from_slice(&body) {
        extend(&mut reply);
        body = reply.to_string().into();
    }
    for name in [header::CONTENT_LENGTH, header::TRANSFER_ENCODING] {
        headers.remove(name);
    }
    Ok((status, headers, body).into_response())
}

/// Gives every object new fields, every user a device of a new kind, and a status and a state new
/// names.
fn extend(value: &mut Value) {
    match value {
        Value::Object(fields) => {
            if let Some(Value::Array(devices)) = fields.get_mut("devices")
                && let Some(mut device) = devices.last().cloned()
            {
                device["device"] = 99.into();
                device["identity_key"]["kind"] = "later".into();
                devices.push(device);
            }
            fields.values_mut().for_each(extend);
            // Fields are sorted, so one comes before the known ones and one after them.
            fields.extend(
                ["_later", "~later"].map(|name| (name.into(), json!({ "a": [1.5, null] }))),
            );
        }
        Value::Array(items) => items.iter_mut().for_each(extend),
        Value::String(name) if name == "exhausted" || name == "active" => *name = "later".into(),
        _ => {}
    }
}
