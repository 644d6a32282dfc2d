//! The extractors for bodies in JSON.

use std::sync::Arc;

use axum::{
    extract::{FromRequest, Request},
    http::request::Parts,
};
use ring::digest::{Context, SHA256};
use serde::de::DeserializeOwned;

use crate::{
    app::App,
    http::{
        extract::{buffered, parse_json},
        reply::Rejection,
    },
};

/// Extracts a JSON body, which admission has already read into memory. Unlike axum's `Json`, it
/// parses a large body on a worker thread, and reports errors in the API's format.
pub(crate) struct JsonBody<T>(pub(crate) T);

impl<T: DeserializeOwned + Send + 'static> FromRequest<Arc<App>> for JsonBody<T> {
    type Rejection = Rejection;

    async fn from_request(request: Request, app: &Arc<App>) -> Result<Self, Rejection> {
        let body = buffered(request.into_body()).await?;
        Ok(Self(app.json.run(body.len(), move || parse_json(&body)).await?))
    }
}

/// Like [`JsonBody`], for a device's upload of keys.
pub(crate) struct UploadBody<T> {
    pub(crate) body: T,
    /// The length of the JSON.
    pub(crate) bytes: usize,
    /// The state machine recognizes a retry by this digest of the request.
    pub(crate) digest: [u8; 32],
}

impl<T: DeserializeOwned + Send + 'static> FromRequest<Arc<App>> for UploadBody<T> {
    type Rejection = Rejection;

    async fn from_request(request: Request, app: &Arc<App>) -> Result<Self, Rejection> {
        let (head, body) = request.into_parts();
        let json = buffered(body).await?;
        let bytes = json.len();
        let parse =
            move || Ok(Self { body: parse_json(&json)?, bytes, digest: digest(&head, &json) });
        Ok(app.json.run(bytes, parse).await?)
    }
}

/// Computes `SHA-256("oncekey write v1" ‖ lp(method) ‖ lp(path) ‖ body)`, where lp adds the length
/// in front as two big-endian bytes.
fn digest(head: &Parts, body: &[u8]) -> [u8; 32] {
    // Without the SHA extensions of the processor, ring is twice as fast as `sha2`.
    let mut hash = Context::new(&SHA256);
    hash.update(b"oncekey write v1");
    for part in [head.method.as_str(), head.uri.path()] {
        // The length always fits, because the listener limits a request's head to less than 64 KiB.
        hash.update(&u16::try_from(part.len()).unwrap_or(u16::MAX).to_be_bytes());
        hash.update(part.as_bytes());
    }
    hash.update(body);

    let mut digest = [0; 32];
    digest.copy_from_slice(hash.finish().as_ref());
    digest
}
