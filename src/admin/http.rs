//! Requests to the nodes' admin API, also for tests. This adds credentials, JSON and problem
//! documents to a [`OneAttemptClient`], so unlike the client library, it never retries a request.

use std::{sync::Arc, time::Duration};

use anyhow::{Context, Result, bail};
use bytes::Bytes;
use http_body_util::Full;
use hyper::{
    HeaderMap, Method, Request, Response, StatusCode,
    body::Incoming,
    header::{self, HeaderValue},
};
use oncekey_api::Problem;
use oncekey_http::{Connector, IdleConnections, OneAttemptClient};
use oncekey_types::limits::REPLY_MAX_BYTES;
use serde::{Serialize, de::DeserializeOwned};

const DEFAULT_TIMEOUT: Duration = Duration::from_secs(10);
/// The most characters of a body that an error quotes.
const EXCERPT_MAX: usize = 200;

/// An HTTP client that makes one attempt for each request.
#[derive(Clone, Debug)]
#[must_use]
pub struct Http {
    client: OneAttemptClient<Connector>,
    authorization: Option<HeaderValue>,
    timeout: Duration,
}

/// A reply with its whole body.
#[derive(Clone, Debug)]
pub struct Reply {
    pub status: StatusCode,
    pub headers: HeaderMap,
    pub body: Bytes,
}

impl Default for Http {
    fn default() -> Self {
        Self::with_timeout(DEFAULT_TIMEOUT)
    }
}

impl Http {
    /// Creates a client whose requests time out after `timeout`. The timeout covers reading the
    /// reply, but not the DNS lookup.
    pub fn with_timeout(timeout: Duration) -> Self {
        let client = client(Connector::new(), IdleConnections::Close);
        Self { client, authorization: None, timeout }
    }

    /// A client that keeps connections open. A node may close an idle connection just as it is
    /// reused, so the caller must retry.
    pub(crate) fn reusing_connections(connector: Connector, timeout: Duration) -> Self {
        let client = client(connector, IdleConnections::Keep);
        Self { client, authorization: None, timeout }
    }

    /// Connects through `connector`, which decides which certificates to trust.
    pub fn with_connector(mut self, connector: Connector) -> Self {
        self.client = client(connector, IdleConnections::Close);
        self
    }

    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    /// Sends `value` in the `authorization` header of every request.
    pub fn authorized(mut self, value: Option<HeaderValue>) -> Self {
        self.authorization = value;
        self
    }

    /// Sends a request and reads the whole reply, whatever its status.
    ///
    /// # Errors
    ///
    /// If the host cannot be resolved or reached, the timeout expires, or the reply breaks off or
    /// is too large.
    pub async fn send(&self, request: Request<Full<Bytes>>) -> Result<Reply> {
        let what = format!("{} {}", request.method(), request.uri());
        let response = self.client.send(self.authorize(request), self.timeout, REPLY_MAX_BYTES);
        Ok(Reply::of(response.await.context(what)?))
    }

    /// Sends a request and returns as soon as the headers of the reply are there, so that its body
    /// can be streamed.
    pub(crate) async fn open(&self, request: Request<Full<Bytes>>) -> Result<Response<Incoming>> {
        Ok(self.client.open(self.authorize(request), self.timeout).await?)
    }

    /// Reads the body of a reply that was [opened](Self::open).
    pub(crate) async fn read(&self, response: Response<Incoming>) -> Result<Reply> {
        Ok(Reply::of(self.client.read(response, self.timeout, REPLY_MAX_BYTES).await?))
    }

    fn authorize(&self, mut request: Request<Full<Bytes>>) -> Request<Full<Bytes>> {
        if let Some(value) = &self.authorization {
            request.headers_mut().insert(header::AUTHORIZATION, value.clone());
        }
        request
    }

    /// Sends a request without a body.
    ///
    /// # Errors
    ///
    /// If `url` is invalid, or [`send`](Self::send) fails.
    pub async fn request(&self, method: Method, url: &str) -> Result<Reply> {
        self.send(Request::builder().method(method).uri(url).body(Full::default())?).await
    }

    /// Sends `body` as JSON with further `headers`.
    ///
    /// # Errors
    ///
    /// If `url` or a header is invalid, `body` cannot be serialized, or [`send`](Self::send) fails.
    pub async fn json(
        &self,
        method: Method,
        url: &str,
        headers: &[(&str, &str)],
        body: &impl Serialize,
    ) -> Result<Reply> {
        let mut request = Request::builder()
            .method(method)
            .uri(url)
            .header(header::CONTENT_TYPE, "application/json");
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        self.send(request.body(Full::from(serde_json::to_vec(body)?))?).await
    }
}

fn client(connector: Connector, idle: IdleConnections) -> OneAttemptClient<Connector> {
    OneAttemptClient::new(connector.clone(), Arc::new(connector), idle)
}

impl Reply {
    fn of(response: Response<Bytes>) -> Self {
        let (head, body) = response.into_parts();
        Self { status: head.status, headers: head.headers, body }
    }

    /// Parses the JSON body of a successful reply.
    ///
    /// # Errors
    ///
    /// If the status is not 2xx, or the body is not a `T`.
    pub fn parse<T: DeserializeOwned>(&self) -> Result<T> {
        self.expect_success()?;
        serde_json::from_slice(&self.body)
            .with_context(|| format!("the reply is not in the expected format: {}", self.excerpt()))
    }

    /// Checks that the status is 2xx.
    ///
    /// # Errors
    ///
    /// For any other status, with the server's explanation in the message.
    pub fn expect_success(&self) -> Result<()> {
        if self.status.is_success() {
            return Ok(());
        }

        match self.problem() {
            Ok(problem) if problem.extensions.reasons.is_empty() => {
                bail!("{}: {problem}", self.status)
            }
            Ok(problem) => {
                bail!("{}: {problem}: {}", self.status, problem.extensions.reasons.join("; "))
            }
            Err(_) => bail!("{}: {}", self.status, self.excerpt()),
        }
    }

    /// Parses the body of an error reply.
    ///
    /// # Errors
    ///
    /// If the body is not a problem document.
    pub fn problem(&self) -> Result<Problem> {
        serde_json::from_slice(&self.body)
            .with_context(|| format!("the reply is not a problem document: {}", self.excerpt()))
    }

    /// The body as text.
    pub fn text(&self) -> String {
        String::from_utf8_lossy(&self.body).into_owned()
    }

    /// The beginning of the body, quoted. It is escaped, because the server is not trusted and the
    /// error goes to a terminal.
    fn excerpt(&self) -> String {
        format!("{:?}", self.text().chars().take(EXCERPT_MAX).collect::<String>())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_quotes_little_of_a_body_and_no_control_character() {
        let body = Bytes::from("\x1b[2J".repeat(10_000));
        for status in [StatusCode::OK, StatusCode::BAD_GATEWAY] {
            let reply = Reply { status, headers: HeaderMap::new(), body: body.clone() };
            let error = format!("{:#}", reply.parse::<u64>().unwrap_err());
            assert!(error.len() < 1000 && !error.contains(char::is_control), "{error:?}");
        }
    }
}
