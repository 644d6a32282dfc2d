//! Calls to the server, as the client sees them.
//!
//! An error says whether the request *may* have been carried out. After a timeout or a lost
//! connection, the outcome is reported as unknown, unless a retry is answered or refused by a node.

use std::time::Duration;

use bytes::Bytes;
use futures_util::{future::BoxFuture, stream::BoxStream};
use oncekey_api::{Code, Problem, event::Event};
use oncekey_types::{AccessKey, Epoch, IdempotencyKey, LogIndex, ShardId, TimestampMs, limits};
use oncekey_x3dh::keys::Signature;
use serde::de::DeserializeOwned;

use crate::{Method, NetworkError, Signer, token::TokenError};

/// How long a caller with [`Patience::Brief`] waits while no bytes arrive. It is longer than the
/// default timeout of one attempt, so that the call can fail over from a hanging node. Otherwise
/// one such node could keep a device from reading device lists.
pub(crate) const BRIEF_WAIT: Duration = Duration::from_secs(6);

/// How long a caller waits for servers that do not answer.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Patience {
    /// The caller gives up after a few seconds in which no bytes arrive. If the servers are known
    /// to be down, it waits at most for one short probe.
    Brief,
    /// The caller waits until its calls fail, or until the servers are known to be down.
    UntilOutage,
}

/// Parses a reply from its HTTP status and its body, and keeps the value for the caller.
pub type Decoder<'a> = &'a (dyn Fn(u16, &[u8]) -> Result<(), AttemptFailure> + Sync);
/// A call that is on its way.
pub type Sending<'a> = BoxFuture<'a, Result<Response<Bytes>, CallError>>;
/// A stream of events that is being opened.
pub type Subscribing<'a> = BoxFuture<'a, Result<EventStream, CallError>>;
/// The events that one node pushes to one device, for example when the device runs low on one-time
/// prekeys.
pub type EventStream = BoxStream<'static, Event>;

/// An epoch of a cluster that was restored, and the operator's signature over it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SignedEpoch {
    /// The epoch, which is higher after every restore.
    pub epoch: Epoch,
    /// The signature; see [`epoch_statement`](oncekey_api::operator::epoch_statement).
    pub signature: Signature,
}

/// An API request. It names no node, so the transport can retry it at any of them.
#[derive(Clone, Debug)]
pub struct Call {
    /// The HTTP method, which is the same for every attempt.
    pub method: Method,
    /// Path and query, as [`oncekey_api::path`] makes them.
    pub path: String,
    /// The JSON body, which is empty if the request has none.
    pub body: Bytes,
    /// Identifies a fetch, so that a retry gets the same answer.
    pub idempotency_key: Option<IdempotencyKey>,
    /// How the call is authorized: by the device's signature on each attempt, by a token alone, or
    /// anonymously.
    pub credentials: Credentials,
    /// Whether the caller has other credentials to try. A rate limit then ends the call at once,
    /// and delays no other call.
    pub has_fallback: bool,
    /// Whether a single replica may answer while there is no quorum. Only a fetch, a count and the
    /// read of a user can allow that.
    pub allows_stale: bool,
}

impl Call {
    /// Creates a call without an idempotency key. The caller must always choose the credentials: a
    /// token by default could identify the sender of a call that should be anonymous.
    pub fn new(method: Method, path: String, body: Bytes, credentials: Credentials) -> Self {
        Self {
            method,
            path,
            body,
            idempotency_key: None,
            credentials,
            has_fallback: false,
            allows_stale: false,
        }
    }

    /// Lets a single replica answer while there is no quorum.
    #[must_use]
    pub fn allowing_stale(self) -> Self {
        Self { allows_stale: true, ..self }
    }
}

/// The proof that the sender may make a call.
#[derive(Clone, Debug)]
pub enum Credentials {
    /// The token of the user, which the transport adds.
    Token,
    /// A signature of the device, and also the token if there is one.
    Signature(Signer),
    /// The access key of the user who is looked up, like Signal's unidentified access key. The
    /// transport must add nothing that identifies the sender, and must not use a connection that
    /// has carried an identified call.
    AccessKey(AccessKey),
}

/// The successful outcome of a [`Call`].
#[derive(Debug)]
pub struct Response<R> {
    /// The parsed body. Nothing in it is verified.
    pub reply: R,
    /// What the headers say about its origin.
    pub route: ResponseRoute,
    /// All attempts of the call, including the one that was answered.
    pub attempts: Attempts,
}

/// Where an answer came from, according to its headers.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ResponseRoute {
    /// The shard that holds the user.
    pub shard: Option<ShardId>,
    /// Public address of the node that leads the shard.
    pub leader: Option<String>,
    /// The position of the answer in the shard's Raft log. `None` if the node answered without a
    /// quorum.
    pub index: Option<LogIndex>,
    /// When the node replied, by its clock.
    pub date: Option<TimestampMs>,
    /// The epoch of the node's cluster, which is higher after every restore from a backup.
    pub epoch: Option<Epoch>,
    /// The operator's signature over the epoch. It is not verified.
    pub epoch_signature: Option<Signature>,
}

impl ResponseRoute {
    /// Whether a single replica answered without a quorum. Such an answer names a shard, but no log
    /// index.
    pub fn is_without_quorum(&self) -> bool {
        self.shard.is_some() && self.index.is_none()
    }
}

/// The attempts of a call, in order.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Attempts(pub(crate) Vec<Attempt>);

/// One request to one node.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Attempt {
    /// The node that was asked, as configured.
    pub endpoint: String,
    /// Why it failed; none when the node answered.
    pub failure: Option<AttemptFailure>,
    /// Time until the reply or the failure.
    pub took: Duration,
}

impl Attempts {
    /// Adds an attempt with its result and duration.
    pub fn record<R>(
        &mut self,
        endpoint: String,
        result: &Result<R, AttemptFailure>,
        took: Duration,
    ) {
        self.0.push(Attempt { endpoint, failure: result.as_ref().err().cloned(), took });
    }

    pub(crate) fn failures(&self) -> impl DoubleEndedIterator<Item = &AttemptFailure> {
        self.0.iter().filter_map(|attempt| attempt.failure.as_ref())
    }

    /// The failure to report for the whole call: the last one that is more specific than a timeout,
    /// or else simply the last one.
    pub(crate) fn cause(&self) -> Option<AttemptFailure> {
        use AttemptFailure::{Connect, NoToken, Timeout};
        let is_specific = |failure: &&AttemptFailure| {
            !matches!(failure, Connect | Timeout | NoToken(TokenError::Timeout))
        };
        self.failures().rfind(is_specific).or(self.failures().next_back()).cloned()
    }

    /// Returns a suffix for an error message, which names the last endpoint that had this
    /// `failure`.
    fn origin_of(&self, failure: &AttemptFailure) -> String {
        let attempt = self.0.iter().rfind(|attempt| attempt.failure.as_ref() == Some(failure));
        attempt.map(|attempt| format!(" (endpoint {})", attempt.endpoint)).unwrap_or_default()
    }

    /// Whether a node may have carried out an attempt that has failed.
    pub fn may_be_applied(&self) -> bool {
        self.failures().any(|failure| failure.verdict() == AttemptVerdict::Unknown)
    }

    /// The number of attempts that failed and were followed by another.
    pub fn retries(&self) -> usize {
        let followed = self.0.split_last().map_or(&[][..], |(_, followed)| followed);
        let failed = |attempt: &&Attempt| attempt.failure.is_some();
        followed.iter().filter(failed).count()
    }
}

impl std::ops::Deref for Attempts {
    type Target = [Attempt];

    fn deref(&self) -> &[Attempt] {
        &self.0
    }
}

/// Why a request to one node failed. [`verdict`](Self::verdict) says whether the node may have
/// carried out the request.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum AttemptFailure {
    /// The request has not reached the node, for a known reason.
    #[error(transparent)]
    Network(NetworkError),
    /// Nothing was sent, because the node has not accepted a connection in time.
    #[error("no connection to the node")]
    Connect,
    /// The [`TokenSource`](crate::TokenSource) has failed, and the request needs a token.
    #[error("no token: {0}")]
    NoToken(TokenError),
    /// The connection broke before the whole reply had arrived.
    #[error("the connection to the node was lost")]
    Lost,
    /// The `fetch` of JavaScript has failed, perhaps after the request was sent. The value is the
    /// error code of Node.js; browsers give no code.
    #[error("{}", describe_unreachable(.0.as_deref()))]
    Unreachable(Option<String>),
    /// The time for the attempt, or for the whole call, has run out.
    #[error("the node did not answer in time")]
    Timeout,
    /// The body of the reply is over 8 MiB.
    #[error("the reply is over the limit of {limit} bytes", limit = limits::REPLY_MAX_BYTES)]
    ReplyTooLarge,
    /// The status says success, but the body is not the expected JSON.
    #[error("the response body is malformed")]
    ReplyMalformed,
    /// The node has replied with a problem document (RFC 9457).
    #[error("{0}")]
    Problem(Problem),
    /// A status without a problem document, as from a proxy.
    #[error("the reply has status {0}")]
    Status(u16),
    /// The node belongs to an old cluster; the operator has signed a newer epoch.
    #[error("the node is in epoch {reported}, the cluster is in epoch {current}")]
    OlderEpoch {
        /// The newest epoch that the operator has signed.
        current: Epoch,
        /// The epoch that the node reports.
        reported: Epoch,
    },
    /// The node claims to belong to a restored cluster, and cannot prove it.
    #[error("the node reports epoch {reported} without a valid signature by the operator")]
    UnsignedEpoch {
        /// The epoch that the node reports.
        reported: Epoch,
    },
}

fn describe_unreachable(code: Option<&str>) -> String {
    match code {
        Some(code) => format!("the node cannot be reached ({code})"),
        None => "the node cannot be reached, or its http.allowed_origins lacks this page's origin"
            .to_owned(),
    }
}

/// What a failed attempt says about the request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum AttemptVerdict {
    /// The request is refused, and every other node would refuse it, too.
    Refused,
    /// It was not carried out; another attempt may succeed.
    NotDone,
    /// It may have been carried out; only a retry can find out.
    Unknown,
}

impl AttemptFailure {
    /// Whether the request may have been carried out, and whether another attempt can help.
    pub fn verdict(&self) -> AttemptVerdict {
        match self {
            // A proxy may have passed the request on, and replaced only the reply.
            Self::Network(NetworkError::CaptivePortal) => AttemptVerdict::Unknown,
            Self::Network(_) | Self::Connect | Self::NoToken(_) => AttemptVerdict::NotDone,
            Self::Lost | Self::Timeout | Self::ReplyTooLarge | Self::ReplyMalformed => {
                AttemptVerdict::Unknown
            }
            Self::Unreachable(_) => AttemptVerdict::Unknown,
            // The epoch is checked only after the node has processed the request.
            Self::OlderEpoch { .. } | Self::UnsignedEpoch { .. } => AttemptVerdict::Unknown,
            Self::Problem(problem) if problem.code.is_outcome_unknown() => AttemptVerdict::Unknown,
            Self::Problem(problem) if problem.code.is_retryable() => AttemptVerdict::NotDone,
            Self::Problem(_) => AttemptVerdict::Refused,
            Self::Status(408 | 425 | 429) => AttemptVerdict::NotDone,
            Self::Status(status) if *status < 500 => AttemptVerdict::Refused,
            Self::Status(_) => AttemptVerdict::Unknown,
        }
    }

    /// The kind of failure, for logs and metrics. It has no text from the node, which might quote a
    /// user id.
    pub fn kind(&self) -> &'static str {
        match self {
            Self::Network(error) => error.kind(),
            Self::Connect => "connect",
            Self::NoToken(_) => "no_token",
            Self::Lost => "lost",
            Self::Unreachable(_) => "unreachable",
            Self::Timeout => "timeout",
            Self::ReplyTooLarge => "reply_too_large",
            Self::ReplyMalformed => "reply_malformed",
            Self::Problem(problem) => problem.code.as_str(),
            Self::Status(_) => "status",
            Self::OlderEpoch { .. } => "older_epoch",
            Self::UnsignedEpoch { .. } => "unsigned_epoch",
        }
    }

    pub(crate) fn is_out_of_space(&self) -> bool {
        matches!(self, Self::Problem(problem) if problem.code == Code::InsufficientStorage)
    }

    pub(crate) fn is_rate_limit(&self) -> bool {
        match self {
            Self::Problem(problem) => problem.code == Code::TooManyRequests,
            other => *other == Self::Status(429),
        }
    }
}

/// Why a call has failed after all its attempts. The variant says whether it may have changed
/// something.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum CallError {
    /// A node refused the request. Nothing was changed, unless one of the `attempts` has an
    /// [unknown](AttemptVerdict::Unknown) outcome: a device can be removed between an attempt that
    /// was carried out and its retry.
    #[error("the request was refused: {failure}")]
    Refused {
        /// The reason that the node has given.
        failure: AttemptFailure,
        /// Every attempt, in order.
        attempts: Attempts,
    },
    /// No node carried the request out in time; nothing was changed.
    #[error("no node could process the request: {failure}{}", attempts.origin_of(failure))]
    Unavailable {
        /// The last failure other than a timeout, or the last timeout if there is no other.
        failure: AttemptFailure,
        /// Every attempt, in order.
        attempts: Attempts,
    },
    /// Some node may have carried the request out. To find out, repeat the request with the same
    /// idempotency key or time.
    #[error(
        "the outcome is unknown, the request may have been applied: {failure}{}",
        attempts.origin_of(failure)
    )]
    Unknown {
        /// The last failure other than a timeout, or the last timeout if there is no other.
        failure: AttemptFailure,
        /// Every attempt, in order.
        attempts: Attempts,
    },
}

impl CallError {
    /// Whether the same request may succeed later.
    pub fn is_retryable(&self) -> bool {
        !matches!(self, Self::Refused { .. })
    }

    /// Whether the request may have been carried out despite the error.
    pub fn is_outcome_unknown(&self) -> bool {
        matches!(self, Self::Unknown { .. })
    }

    pub(crate) fn failure(&self) -> &AttemptFailure {
        match self {
            Self::Refused { failure, .. }
            | Self::Unavailable { failure, .. }
            | Self::Unknown { failure, .. } => failure,
        }
    }

    /// Whether the call has failed because of a rate limit.
    pub fn is_rate_limit(&self) -> bool {
        self.failure().is_rate_limit()
    }

    /// Whether a node or its proxy has replied. Otherwise this device may be offline.
    pub fn has_reply(&self) -> bool {
        use AttemptFailure::{Problem, ReplyMalformed, ReplyTooLarge, Status};
        matches!(self.failure(), Problem(_) | Status(_) | ReplyMalformed | ReplyTooLarge)
    }

    /// Whether the cluster has no space for new keys. Other calls still work.
    pub fn is_out_of_space(&self) -> bool {
        self.failure().is_out_of_space()
    }

    /// Whether the call has failed because the token source has failed.
    #[doc(hidden)]
    pub fn lacks_token(&self) -> bool {
        matches!(self.failure(), AttemptFailure::NoToken(_))
    }

    /// Whether the token is malformed or its file is unreadable, which waiting does not cure.
    #[doc(hidden)]
    pub fn has_invalid_token(&self) -> bool {
        matches!(
            self.failure(),
            AttemptFailure::NoToken(TokenError::Form | TokenError::File { .. })
        )
    }

    /// Which nodes were asked, and how each attempt ended.
    pub fn attempts(&self) -> &Attempts {
        match self {
            Self::Refused { attempts, .. }
            | Self::Unavailable { attempts, .. }
            | Self::Unknown { attempts, .. } => attempts,
        }
    }

    /// The network error that made the call fail, if there is one.
    pub fn network_error(&self) -> Option<&NetworkError> {
        match self {
            Self::Unavailable { failure: AttemptFailure::Network(error), .. }
            | Self::Unknown { failure: AttemptFailure::Network(error), .. } => Some(error),
            _ => None,
        }
    }

    /// The problem document (RFC 9457), if a node has refused the request.
    pub fn refusal(&self) -> Option<&Problem> {
        match self {
            Self::Refused { failure: AttemptFailure::Problem(problem), .. } => Some(problem),
            _ => None,
        }
    }
}

/// Parses the JSON `body` of a reply with this HTTP `status`.
///
/// # Errors
///
/// - [`AttemptFailure::ReplyMalformed`] if the status is 2xx, but the body is not an `R`.
/// - [`AttemptFailure::Problem`] for any other status with a problem document of a known code.
/// - [`AttemptFailure::Status`] for any other status without such a document.
pub fn decode_reply<R: DeserializeOwned>(status: u16, body: &[u8]) -> Result<R, AttemptFailure> {
    if (200..300).contains(&status) {
        // An empty body is parsed as `null`, which deserializes to `()`.
        let body = if body.is_empty() { b"null" } else { body };
        return serde_json::from_slice(body).map_err(|_| AttemptFailure::ReplyMalformed);
    }

    match serde_json::from_slice::<Problem>(body) {
        // A newer server may send an error code that we do not know. The HTTP status decides then.
        Ok(Problem { code: Code::Other(_), .. }) | Err(_) => Err(AttemptFailure::Status(status)),
        Ok(problem) => Err(AttemptFailure::Problem(problem)),
    }
}
