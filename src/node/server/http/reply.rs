//! Builds responses: errors as problem documents (RFC 9457), and the headers that name the shard,
//! leader and epoch of an answer.

use std::time::{Duration, UNIX_EPOCH};

use axum::{
    Json,
    http::{HeaderMap, HeaderName, HeaderValue, StatusCode, header},
    response::{IntoResponse, Response},
};
use oncekey_api::{Code, Problem, bundle::Route, header as names, problem::Extensions, signature};
use oncekey_raft::{ChangeError, ClusterRefusal, EpochStatus, SubmitError};
use oncekey_state_machine::outcome::Refusal;
use oncekey_types::{AnyDeviceId, ByteString, TimestampMs};
use serde::Serialize;

/// Default of `Retry-After`, in seconds.
const RETRY_AFTER_S: u64 = 1;
const DISK_FULL_RETRY_AFTER_S: u64 = 30;
/// The number of headers for which a JSON response reserves space, enough for a fetch.
const TYPICAL_HEADERS: usize = 8;

/// Wraps a [`Problem`] so that axum can send it. The response carries the [`Code`] in its
/// extensions, for metrics and logs.
#[derive(Debug)]
pub(crate) struct Rejection(pub(crate) Problem);

impl From<Problem> for Rejection {
    fn from(problem: Problem) -> Self {
        Self(problem)
    }
}

impl From<SubmitError> for Rejection {
    fn from(error: SubmitError) -> Self {
        Self(unanswered(&error))
    }
}

impl From<Refusal> for Rejection {
    fn from(refusal: Refusal) -> Self {
        Self(refusal.into())
    }
}

impl From<ChangeError> for Rejection {
    fn from(error: ChangeError) -> Self {
        let code = match &error {
            ChangeError::Refused(ClusterRefusal::UnknownNode { .. }) => Code::UnknownNode,
            ChangeError::Refused(_)
            | ChangeError::NotConnected { .. }
            | ChangeError::CannotBootstrap { .. } => Code::MembershipConflict,
            // In the remaining cases, a Raft group did not answer or has not finished the change.
            // The wildcard is needed because the enum is non-exhaustive.
            _ => Code::NoQuorum,
        };
        Self(Problem::new(code, error.to_string()))
    }
}

impl IntoResponse for Rejection {
    fn into_response(self) -> Response {
        let code = self.0.code;
        let retry_after_s = self.0.extensions.retry_after_s.unwrap_or(RETRY_AFTER_S);
        let status =
            StatusCode::from_u16(code.status()).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
        let mut response = (status, Json(self.0)).into_response();

        let headers = response.headers_mut();
        headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(names::PROBLEM_JSON));
        let may_retry_later = status.is_server_error() || status == StatusCode::TOO_MANY_REQUESTS;
        if code.is_retryable() && may_retry_later {
            headers.insert(header::RETRY_AFTER, HeaderValue::from(retry_after_s));
        }
        add_challenge(code, headers);

        response.extensions_mut().insert(code);
        response
    }
}

/// Adds the headers that tell the client which credential to send, if `code` is an authentication
/// error (RFC 6750, section 3; RFC 9421, section 5.1).
fn add_challenge(code: Code, headers: &mut HeaderMap) {
    let challenge = match code {
        Code::TokenMissing => "Bearer realm=\"oncekey\"",
        Code::TokenInvalid => "Bearer realm=\"oncekey\", error=\"invalid_token\"",
        Code::TokenExpired => {
            "Bearer realm=\"oncekey\", error=\"invalid_token\", \
             error_description=\"not valid at this time\""
        }
        Code::ScopeMissing => "Bearer realm=\"oncekey\", error=\"insufficient_scope\"",
        Code::RequestSignatureMissing
        | Code::RequestSignatureInvalid
        | Code::RequestSignatureExpired => {
            let accept = HeaderValue::from_static(signature::ACCEPT);
            headers.insert(HeaderName::from_static(names::ACCEPT_SIGNATURE), accept);
            // A 401 must name a scheme; message signatures have none of their own.
            "Signature realm=\"oncekey\""
        }
        _ => return,
    };
    headers.insert(header::WWW_AUTHENTICATE, HeaderValue::from_static(challenge));
}

/// Adds the epoch of the cluster, and the operator's signature if it was restored with one.
pub(crate) fn add_epoch(status: EpochStatus, headers: &mut HeaderMap) {
    if let Some(epoch) = status.epoch {
        headers.insert(const { HeaderName::from_static(names::EPOCH) }, HeaderValue::from(epoch.0));
    }

    if let Some(signature) = status.signature {
        let text = ByteString(signature.as_bytes().to_vec()).to_text();
        if let Ok(value) = HeaderValue::try_from(text) {
            headers.insert(names::EPOCH_SIGNATURE, value);
        }
    }
}

/// Sets `Date` to the cluster's time, against which clients check their clocks.
pub(crate) fn add_date(now: TimestampMs, headers: &mut HeaderMap) {
    let date = httpdate::fmt_http_date(UNIX_EPOCH + Duration::from_millis(now.0));
    if let Ok(value) = HeaderValue::try_from(date) {
        headers.insert(header::DATE, value);
    }
}

/// A JSON reply with the headers of its [`Route`].
pub(crate) struct Routed<T>(pub(crate) Route, pub(crate) T);

impl<T: Serialize> IntoResponse for Routed<T> {
    fn into_response(self) -> Response {
        with_route(&self.0, Json(self.1).into_response())
    }
}

/// A response with a body that is JSON already.
pub(crate) fn json_response(body: Vec<u8>) -> Response {
    let mut response = Response::new(body.into());
    *response.headers_mut() = HeaderMap::with_capacity(TYPICAL_HEADERS);
    let content_type = const { HeaderValue::from_static("application/json") };
    response.headers_mut().insert(header::CONTENT_TYPE, content_type);
    response
}

/// Adds the headers that name the shard, its leader and the index in its log.
pub(crate) fn with_route(route: &Route, mut response: Response) -> Response {
    let leader = route.leader.as_deref().and_then(|leader| HeaderValue::from_str(leader).ok());
    let values = [
        (const { HeaderName::from_static(names::SHARD) }, Some(HeaderValue::from(route.shard.0))),
        (const { HeaderName::from_static(names::LEADER) }, leader),
        (
            const { HeaderName::from_static(names::INDEX) },
            route.index.map(|index| HeaderValue::from(index.0)),
        ),
    ];

    for (name, value) in values {
        if let Some(value) = value {
            response.headers_mut().insert(name, value);
        }
    }
    response
}

/// Converts the reason why a shard did not answer into the error for the client.
pub(crate) fn unanswered(error: &SubmitError) -> Problem {
    match error {
        SubmitError::NoQuorum { .. } => Problem::new(
            Code::NoQuorum,
            "no quorum of the shard answered in time, so send the same request to another node; whether \
             a write was carried out is unknown",
        ),
        SubmitError::Overloaded { .. } => {
            Problem::new(Code::Overloaded, "too many requests wait for the shard")
        }
        SubmitError::DiskFull(_) => {
            let retry_after_s = Some(DISK_FULL_RETRY_AFTER_S);
            let extensions = Extensions { retry_after_s, ..Extensions::default() };
            Problem::with(Code::InsufficientStorage, error.to_string(), extensions)
        }
        SubmitError::Fenced => Problem::new(Code::NotReady, error.to_string()),
        SubmitError::TooLarge => Problem::new(Code::BodyTooLarge, error.to_string()),
        SubmitError::ShuttingDown => Problem::new(Code::ShuttingDown, "ask another node"),
        SubmitError::Fault(_) => {
            Problem::new(Code::Internal, "the node has a local fault and stops; ask another node")
        }
        // The enum is non-exhaustive. `Internal` is the safe default, because it tells the client
        // that the outcome is unknown.
        _ => internal(),
    }
}

/// The error of a node that needs the time of the cluster, and has none.
pub(crate) fn no_time() -> Problem {
    Problem::new(Code::NotReady, format!("{NO_TIME}; ask another node"))
}

pub(crate) const NO_TIME: &str =
    "the node does not know the time, because no majority of the nodes' clocks agrees";

/// The error for a situation that only a bug or a damaged disk can cause.
pub(crate) fn internal() -> Problem {
    Problem::new(Code::Internal, "the node could not answer")
}

/// Makes the extensions of a problem that points to a part of the body (RFC 6901).
pub(crate) fn at(pointer: impl Into<String>) -> Extensions {
    Extensions { pointer: Some(pointer.into()), ..Extensions::default() }
}

/// The error for a field of the body, at the JSON `pointer`, that exceeds `limit`.
pub(crate) fn over_limit(
    pointer: impl Into<String>,
    limit: usize,
    detail: impl Into<String>,
) -> Problem {
    let extensions = Extensions { limit: u64::try_from(limit).ok(), ..at(pointer) };
    Problem::with(Code::LimitExceeded, detail, extensions)
}

pub(crate) fn unknown_device(device: AnyDeviceId) -> Problem {
    Refusal::UnknownDevice { device }.into()
}

#[cfg(test)]
mod tests {
    use oncekey_types::NodeId;

    use super::*;

    #[test]
    fn a_full_disk_tells_the_client_when_to_retry() {
        let problem = unanswered(&SubmitError::DiskFull(NodeId(2)));
        let response = Rejection::from(problem).into_response();
        assert_eq!(response.status().as_u16(), 507);
        assert_eq!(response.headers()["retry-after"], "30");
    }
}
