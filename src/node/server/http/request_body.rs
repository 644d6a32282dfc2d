//! Discards the unread rest of a request's body when the request was refused or takes no body.
//!
//! If the node closed the connection while the client was still sending, the client might never see
//! the response, and a proxy would mark the node as down. So the node reads the rest, and keeps the
//! connection open for the next request. Only if the rest is too long or arrives too slowly does it
//! respond with `Connection: close`.

use std::{
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use axum::{
    body::{Bytes, HttpBody},
    http::{HeaderValue, StatusCode, header},
    response::Response,
};
use http_body_util::BodyExt as _;
use hyper::body::{Frame, Incoming, SizeHint};
use oncekey_types::limits;
use parking_lot::Mutex;
use tokio::time::timeout;

/// The body of a request. Clones share it, so that the listener can read the rest after the handler
/// has dropped its own.
#[derive(Clone)]
pub(crate) struct RequestBody(Arc<Mutex<Incoming>>);

impl RequestBody {
    pub(crate) fn new(body: Incoming) -> Self {
        Self(Arc::new(Mutex::new(body)))
    }

    /// Reads and drops what is left of the body, for at most the time `limit`. If that fails, it
    /// marks `response` as the last of its connection.
    pub(crate) async fn discard(mut self, limit: Duration, mut response: Response) -> Response {
        if self.is_end_stream() {
            return response;
        }

        let max = limits::PUBLISH_MAX_BYTES;
        let is_long = self.size_hint().lower() > u64::try_from(max).unwrap_or(u64::MAX);
        let is_late = response.status() == StatusCode::REQUEST_TIMEOUT;
        let rest = async {
            let mut left = max;
            while let Some(frame) = self.frame().await {
                left = left.checked_sub(frame.ok()?.data_ref().map_or(0, Bytes::len))?;
            }
            Some(())
        };

        if is_long || is_late || !matches!(timeout(limit, rest).await, Ok(Some(()))) {
            response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
        }
        response
    }
}

impl HttpBody for RequestBody {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, hyper::Error>>> {
        Pin::new(&mut *self.0.lock()).poll_frame(cx)
    }

    fn is_end_stream(&self) -> bool {
        self.0.lock().is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.0.lock().size_hint()
    }
}
