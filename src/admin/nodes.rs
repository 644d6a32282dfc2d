//! Client of the nodes' admin listeners. Tries the nodes in turn until one answers or the timeout
//! expires; a refusal is final.

use std::{
    fmt,
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicUsize, Ordering},
    },
    time::{Duration, Instant},
};

use anyhow::{Context as _, anyhow};
use bytes::Bytes;
use http_body_util::{BodyExt as _, Full};
use hyper::{
    HeaderMap, Method, Request, Response, Uri,
    body::Incoming,
    header::{self, HeaderValue},
};
use oncekey_api::{
    Problem,
    backup::{Completed, Plan},
    header as names, path,
};
use oncekey_http::Connector;
use oncekey_types::{BackupId, HashRange};
use serde::{Serialize, de::DeserializeOwned};
use tokio::time::{sleep, timeout};

use crate::http::Http;

/// Timeout of one request, and of each read of a stream.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
const NO_BODY: (&str, Bytes) = ("application/json", Bytes::new());
/// Pause before the nodes are tried again.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// Failed attempts are logged once their request is this old. An election is usually over sooner.
const WARN_AFTER: Duration = Duration::from_secs(3);
/// The least time between two warnings. An import has dozens of requests that fail together.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Debug, thiserror::Error)]
pub enum AdminError {
    #[error("{0:?} is not an endpoint: use http://host:port or https://host:port")]
    Endpoint(String),
    /// No node has answered successfully in time. `failures` has the last failure of each node.
    #[error("no node has served the request within {} s:\n{}", timeout.as_secs(), failures.join("\n"))]
    Timeout { timeout: Duration, failures: Vec<String> },
    #[error("{endpoint} refused the request: {problem}")]
    Refused { endpoint: String, problem: Problem },
}

/// The endpoints lead to two clusters, each given by its name and id.
#[derive(Debug, thiserror::Error)]
#[error("--admin lists nodes of two clusters, {0} and {1}: list those of only one")]
pub struct MixedClusters(String, String);

impl MixedClusters {
    pub(crate) fn check(one: &Plan, other: &Plan) -> Result<(), Self> {
        if one.cluster_id == other.cluster_id {
            return Ok(());
        }
        let name = |plan: &Plan| format!("{} ({})", plan.cluster, plan.cluster_id);
        Err(Self(name(one), name(other)))
    }
}

/// A client of a cluster's admin listeners, which retries requests and fails over between the
/// nodes.
#[derive(Clone)]
pub struct Admin {
    http: Http,
    endpoints: Vec<String>,
    /// The position of the endpoint that answered last. It is tried first, so that a hanging node
    /// delays only one request.
    first: Arc<AtomicUsize>,
    last_warning: Arc<Mutex<Option<Instant>>>,
    timeout: Duration,
}

enum AttemptError {
    /// Another node may answer, or the same one later.
    Retryable(anyhow::Error),
    Refused(Problem),
}

impl From<anyhow::Error> for AttemptError {
    fn from(reason: anyhow::Error) -> Self {
        Self::Retryable(reason)
    }
}

impl Admin {
    /// Creates a client of the nodes at `endpoints`. It stops retrying a request once `timeout` has
    /// passed, but always finishes its current round through the nodes.
    ///
    /// # Errors
    ///
    /// [`AdminError::Endpoint`] if there is no endpoint, or one is not an HTTP or HTTPS URL without
    /// a path.
    pub fn new(
        endpoints: &[String],
        connector: Connector,
        timeout: Duration,
    ) -> Result<Self, AdminError> {
        let bad = |text: &str| AdminError::Endpoint(text.to_owned());
        if endpoints.is_empty() {
            return Err(bad(""));
        }

        let endpoints = endpoints.iter().map(|text| {
            let uri: Uri = text.parse().map_err(|_| bad(text))?;
            match (uri.scheme_str(), uri.authority(), uri.path()) {
                (Some(scheme @ ("http" | "https")), Some(authority), "" | "/") => {
                    Ok(format!("{scheme}://{authority}"))
                }
                _ => Err(bad(text)),
            }
        });
        let endpoints = endpoints.collect::<Result<_, _>>()?;

        let http = Http::reusing_connections(connector, REQUEST_TIMEOUT);
        Ok(Self { http, endpoints, first: Arc::default(), last_warning: Arc::default(), timeout })
    }

    /// Sends `value` in the header `authorization` of every request.
    #[must_use]
    pub fn authorized(mut self, value: Option<HeaderValue>) -> Self {
        self.http = self.http.authorized(value);
        self
    }

    pub(crate) async fn plan(&self) -> Result<Plan, AdminError> {
        self.get(path::BACKUP).await
    }

    /// Returns a client for each single node. These clients do not retry.
    pub(crate) fn each_node(&self) -> impl Iterator<Item = Self> {
        self.endpoints.iter().map(|endpoint| Self {
            endpoints: vec![endpoint.clone()],
            first: Arc::default(),
            timeout: Duration::ZERO,
            ..self.clone()
        })
    }

    pub(crate) fn endpoint_count(&self) -> usize {
        self.endpoints.len()
    }

    /// A client that asks the endpoint at this position first.
    pub(crate) fn beginning_at(&self, position: usize) -> Self {
        Self { first: Arc::new(position.into()), ..self.clone() }
    }

    /// Asks the cluster to record that `backup` is complete.
    pub(crate) async fn record(&self, backup: BackupId) -> Result<(), AdminError> {
        self.send(path::BACKUP, &Completed { backup }).await
    }

    /// Posts JSON; the reply has no body.
    pub(crate) async fn send(&self, path: &str, body: &impl Serialize) -> Result<(), AdminError> {
        let body = serde_json::to_vec(body).unwrap_or_default().into();
        self.retry(Method::POST, path, ("application/json", body), async |_| Ok(())).await
    }

    /// Opens the stream of users at `path`. Their hashes end just below `end`, and the node's reply
    /// says where they start.
    pub(crate) async fn stream(&self, path: &str, end: u64) -> Result<UserStream, AdminError> {
        let read = async |response: Response<Incoming>| {
            let start =
                response.headers().get(names::BACKUP_FROM).and_then(|value| value.to_str().ok());
            let hashes =
                start.and_then(|start| Some(HashRange { start: start.parse().ok()?, end }));
            let hashes = hashes.filter(|range| !range.is_empty() && HashRange::ALL.covers(*range));
            let hashes = hashes.context("the reply does not say where its users start")?;
            Ok(UserStream { hashes, body: response.into_body() })
        };
        self.retry(Method::GET, path, NO_BODY, read).await
    }

    pub(crate) async fn post<T: DeserializeOwned>(
        &self,
        path: &str,
        body: &impl Serialize,
    ) -> Result<T, AdminError> {
        self.post_json(path, serde_json::to_vec(body).unwrap_or_default().into()).await
    }

    /// Posts a body that is JSON already.
    pub(crate) async fn post_json<T: DeserializeOwned>(
        &self,
        path: &str,
        body: Bytes,
    ) -> Result<T, AdminError> {
        self.retry(Method::POST, path, ("application/json", body), async |response| {
            self.http.read(response).await?.parse()
        })
        .await
    }

    /// Posts bytes; the reply has no body.
    pub(crate) async fn post_bytes(&self, path: &str, body: Bytes) -> Result<(), AdminError> {
        let body = ("application/octet-stream", body);
        self.retry(Method::POST, path, body, async |_| Ok(())).await
    }

    /// Sends a request to the nodes in turn until `read` succeeds with a response.
    async fn retry<T>(
        &self,
        method: Method,
        path: &str,
        (content_type, body): (&'static str, Bytes),
        read: impl AsyncFn(Response<Incoming>) -> anyhow::Result<T>,
    ) -> Result<T, AdminError> {
        let content_type = (header::CONTENT_TYPE, HeaderValue::from_static(content_type));
        self.retry_with(method, path, HeaderMap::from_iter([content_type]), body, read).await
    }

    pub(crate) async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T, AdminError> {
        self.retry(Method::GET, path, NO_BODY, async |response| {
            self.http.read(response).await?.parse()
        })
        .await
    }

    /// Like [`retry`](Self::retry), with any `headers`.
    pub(crate) async fn retry_with<T>(
        &self,
        method: Method,
        path: &str,
        headers: HeaderMap,
        body: Bytes,
        read: impl AsyncFn(Response<Incoming>) -> anyhow::Result<T>,
    ) -> Result<T, AdminError> {
        let started = Instant::now();
        loop {
            // Try each node once, beginning with the one that answered last.
            let mut failures = Vec::new();
            let in_turn = self.endpoints.iter().enumerate().cycle();
            let first = self.first.load(Ordering::Relaxed);
            for (position, endpoint) in in_turn.skip(first).take(self.endpoints.len()) {
                let url = format!("{endpoint}{path}");
                let mut request = Request::builder().method(method.clone()).uri(url);
                for (name, value) in &headers {
                    request = request.header(name, value);
                }
                let request = request.body(Full::new(body.clone()));

                let result = match self.response(request).await {
                    Ok(response) => read(response).await,
                    Err(AttemptError::Retryable(reason)) => Err(reason),
                    Err(AttemptError::Refused(problem)) => {
                        return Err(AdminError::Refused { endpoint: endpoint.clone(), problem });
                    }
                };
                match result {
                    Ok(answer) => {
                        self.first.store(position, Ordering::Relaxed);
                        return Ok(answer);
                    }
                    Err(reason) => {
                        let failure = format!("{endpoint}: {reason:#}");
                        if started.elapsed() >= WARN_AFTER {
                            self.warn(&failure);
                        }
                        failures.push(failure);
                    }
                }
            }

            if started.elapsed() >= self.timeout {
                return Err(AdminError::Timeout { timeout: self.timeout, failures });
            }
            sleep(RETRY_INTERVAL).await;
        }
    }

    fn warn(&self, failure: &str) {
        let mut last_warning = self.last_warning.lock().unwrap_or_else(PoisonError::into_inner);
        if last_warning.is_none_or(|at| at.elapsed() >= WARNING_INTERVAL) {
            tracing::warn!(failure, "no node has served the request yet");
            *last_warning = Some(Instant::now());
        }
    }

    /// Sends a request; a reply without a success status is an error.
    async fn response(
        &self,
        request: Result<Request<Full<Bytes>>, hyper::http::Error>,
    ) -> Result<Response<Incoming>, AttemptError> {
        let response = self.http.open(request.map_err(anyhow::Error::from)?).await?;
        if response.status().is_success() {
            return Ok(response);
        }

        let reply = self.http.read(response).await?;
        let problem = reply.problem().map_err(|_| anyhow!("status {}", reply.status))?;
        if problem.code.is_retryable() {
            return Err(anyhow!("{problem}").into());
        }
        Err(AttemptError::Refused(problem))
    }
}

impl fmt::Debug for Admin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Admin").field("endpoints", &self.endpoints).finish_non_exhaustive()
    }
}

/// A file of a backup, streamed by a node.
pub(crate) struct UserStream {
    pub(crate) hashes: HashRange,
    body: Incoming,
}

impl UserStream {
    pub(crate) async fn next(&mut self) -> Result<Option<Bytes>, String> {
        loop {
            let frame = timeout(REQUEST_TIMEOUT, self.body.frame()).await;
            match frame.map_err(|_| "the stream timed out".to_owned())? {
                None => return Ok(None),
                Some(Err(error)) => return Err(error.to_string()),
                Some(Ok(frame)) => {
                    if let Ok(bytes) = frame.into_data() {
                        return Ok(Some(bytes));
                    }
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_endpoint_is_a_scheme_and_a_host() {
        let new = |text: &str| Admin::new(&[text.to_owned()], Connector::new(), RETRY_INTERVAL);
        assert_eq!(new("http://10.0.0.1:9080/").unwrap().endpoints, ["http://10.0.0.1:9080"]);
        assert_eq!(new("https://node.example").unwrap().endpoints, ["https://node.example"]);
        for text in ["", "10.0.0.1:9080", "ftp://10.0.0.1", "http://10.0.0.1/v1", "http://"] {
            assert!(matches!(new(text), Err(AdminError::Endpoint(_))), "{text}");
        }
        assert!(Admin::new(&[], Connector::new(), RETRY_INTERVAL).is_err());
    }
}
