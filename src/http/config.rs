//! The configuration of an HTTP transport.

use std::{sync::Arc, time::Duration};

use hyper::header::HeaderValue;
use oncekey_types::{CallerId, limits};
use oncekey_x3dh::keys::OperatorPublic;

use crate::{Backoff, Endpoint, TokenSource};

/// Endpoints, credentials and timeouts.
#[derive(Clone, Debug)]
pub struct HttpConfig {
    pub(crate) endpoints: Vec<Endpoint>,
    pub(crate) caller: HeaderValue,
    pub(crate) tokens: Option<Arc<dyn TokenSource>>,
    pub(crate) operator: Option<OperatorPublic>,
    /// How long an attempt may stay silent before the request is sent again; 4 s by default. A late
    /// answer to the first request still counts. Arriving bytes, an upload and a long round trip
    /// extend this time, by at most five minutes. Connecting may take three times as long, not
    /// counting a DNS lookup.
    ///
    /// A node that has just lost its quorum takes up to three and a half seconds to answer from its
    /// own replica. With a shorter timeout, the client would give up on that node and turn to nodes
    /// that it cannot reach.
    pub attempt_timeout: Duration,
    /// The time limit of a call, for all attempts and pauses together; 20 s by default. The time by
    /// which a slow link extends the attempts does not count.
    pub deadline: Duration,
    /// The pauses before a call asks the same endpoint again.
    pub backoff: Backoff,
    /// Whether to prefer the node that accepts a connection first, and to stay with a node that
    /// answers. Without it, every call begins with the first endpoint.
    pub nearest_first: bool,
    /// Whether to try other nodes briefly when a node answers without a quorum. This does not apply
    /// to a fetch for many users, as some of them may have a quorum.
    pub prefer_quorum: bool,
}

/// Why [`HttpConfig::new`] refuses its arguments.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum HttpConfigError {
    /// There must be 1 to 64 endpoints.
    #[error("there must be 1 to {limit} endpoints, not {endpoints}",
        limit = limits::ENDPOINTS_MAX)]
    Endpoints {
        /// How many were given.
        endpoints: usize,
    },
}

impl HttpConfig {
    /// Creates a configuration with the default timeouts. `endpoints` is one load balancer, or the
    /// nodes in order of preference. `caller` identifies requests if no tokens are configured.
    ///
    /// # Errors
    ///
    /// [`HttpConfigError`] if there are no endpoints or more than 64.
    pub fn new(endpoints: Vec<Endpoint>, caller: CallerId) -> Result<Self, HttpConfigError> {
        if !(1..=limits::ENDPOINTS_MAX).contains(&endpoints.len()) {
            return Err(HttpConfigError::Endpoints { endpoints: endpoints.len() });
        }

        // Nodes accept only a short ASCII name in the header, and a user's name need not be one.
        let caller = String::from(caller);
        let escaped: String = caller.escape_default().take(limits::CALLER_ID_MAX_BYTES).collect();
        #[expect(clippy::expect_used, reason = "escaping leaves only printable ASCII")]
        let caller = HeaderValue::try_from(escaped).expect("the name is printable ASCII");

        Ok(Self {
            endpoints,
            caller,
            tokens: None,
            operator: None,
            attempt_timeout: Duration::from_secs(4),
            deadline: Duration::from_secs(20),
            backoff: Backoff::default(),
            nearest_first: true,
            prefer_quorum: true,
        })
    }

    /// Authenticates requests with tokens from `source`. Without tokens, a request carries only the
    /// caller's name, which only nodes without authentication accept.
    #[must_use]
    pub fn with_tokens(mut self, source: impl TokenSource) -> Self {
        self.tokens = Some(Arc::new(source));
        self
    }

    /// Sets the public key of the cluster's operator. After a restore from a backup, the client
    /// then verifies the operator's signature on the new epoch, refuses the nodes of the old
    /// cluster, and follows the new epoch's transparency log.
    ///
    /// Without the key, the client uses any node that answers, and needs a new `tlog_policy` after
    /// a restore.
    #[must_use]
    pub fn with_operator_key(mut self, operator: OperatorPublic) -> Self {
        self.operator = Some(operator);
        self
    }
}
