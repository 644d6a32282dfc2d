//! [`HttpTransport`], and the trait [`Transport`] through which the client library uses it.

use std::{future::pending, sync::Arc};

use bytes::Bytes;
use oncekey_types::{Epoch, TimestampMs};
use parking_lot::Mutex;
use serde::de::DeserializeOwned;

#[cfg(not(target_family = "wasm"))]
use crate::Dial;
use crate::{
    AttemptFailure, Attempts, BRIEF_WAIT, Call, CallError, Connector, Decoder, HttpConfig,
    Patience, Response, Sending, SignedEpoch, Subscribing, decode_reply, events,
    exchange::Exchange, pool::Pools, retry::Rounds, runtime::sleep, shared::Shared,
};
#[cfg(feature = "tls")]
use crate::{Endpoint, Tls};

/// An HTTP client for a cluster. Cheap to clone; clones share connections and the retry budget.
///
/// ```no_run
/// use oncekey_http::{CallerId, HttpConfig, HttpTransport};
///
/// # fn main() -> Result<(), Box<dyn std::error::Error>> {
/// let endpoints = vec!["https://keys.example.com".parse()?];
/// let config = HttpConfig::new(endpoints, CallerId::new("alice")?)?;
/// let transport = HttpTransport::new(config);
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug)]
pub struct HttpTransport {
    shared: Arc<Shared>,
}

impl HttpTransport {
    /// Creates a client with its own connections. For `https`, it trusts the system's certificate
    /// store, or Mozilla's root certificates if there is no readable store.
    pub fn new(config: HttpConfig) -> Self {
        Self::over(config, Connector::new())
    }

    /// Creates a client with its own connections, which verifies `https` endpoints with `tls`.
    #[cfg(feature = "tls")]
    pub fn with_tls(config: HttpConfig, tls: Tls) -> Self {
        Self::over(config, Connector::with_tls(tls))
    }

    /// Creates a client that opens all its connections with `dial`.
    #[cfg(not(target_family = "wasm"))]
    pub fn with_dial(config: HttpConfig, dial: Arc<dyn Dial>) -> Self {
        Self::over(config, Connector::with_dial(dial))
    }

    fn over(config: HttpConfig, connector: Connector) -> Self {
        #[cfg(feature = "tls")]
        if config.endpoints.iter().any(Endpoint::is_https) {
            // Read the system's certificate store now, so that no async call blocks on it later.
            connector.tls.load();
        }

        let pools = Arc::new(Pools::new(connector));
        Self { shared: Arc::new(Shared::new(Arc::new(config), pools, Arc::default())) }
    }

    /// A client with another configuration, such as another caller or order of endpoints, over
    /// the same connections. It has a retry budget of its own.
    pub fn with_config(&self, config: impl Into<Arc<HttpConfig>>) -> Self {
        let Shared { pools, epochs, .. } = &*self.shared;
        Self { shared: Arc::new(Shared::new(config.into(), Arc::clone(pools), Arc::clone(epochs))) }
    }

    /// Sends a call, with retries, and parses its reply.
    ///
    /// # Errors
    ///
    /// [`CallError`] if the call is refused, or no attempt succeeds in time.
    #[doc(hidden)]
    pub async fn call<R: DeserializeOwned + Send>(
        &self,
        call: &Call,
    ) -> Result<Response<R>, CallError> {
        <dyn Transport>::call(self, call).await
    }

    /// The servers' current time, estimated from the `Date` header of an earlier reply.
    #[doc(hidden)]
    pub fn server_time(&self) -> Option<TimestampMs> {
        self.shared.server_time()
    }
}

/// Carries calls to the servers. Applications use [`HttpTransport`], which tests and tools wrap.
/// The client holds a trait object, so that it is compiled only once.
pub trait Transport: Send + Sync + 'static {
    /// Sends a call, with the same body in every attempt. An attempt fails if `decode` rejects its
    /// reply. The caller gets the last reply that `decode` has accepted.
    ///
    /// # Errors
    ///
    /// [`CallError`] if the call is refused, or no attempt succeeds in time.
    fn send<'a>(&'a self, call: &'a Call, decode: Decoder<'a>) -> Sending<'a>;

    /// Opens a stream of events, at any node.
    ///
    /// # Errors
    ///
    /// [`CallError`] if the call is refused, or no node opens a stream.
    fn subscribe<'a>(&'a self, call: &'a Call) -> Subscribing<'a>;

    /// Returns the underlying transport, which knows whether the servers are down, their epoch and
    /// their time. A wrapper forwards this one method instead of a getter for each of these.
    fn backend(&self) -> Backend<'_>;
}

/// Where the client learns whether the servers are down, their epoch and their time.
pub enum Backend<'a> {
    /// The client learns all three from this transport.
    Http(&'a HttpTransport),
    /// The client learns only the epoch from this transport, so it drops no call because of an
    /// outage. Tests use this.
    EpochsOnly(&'a HttpTransport),
    /// A single server in this process reports its epoch and its time.
    InProcess(Epoch, TimestampMs),
}

impl dyn Transport {
    /// Sends a call, with retries, and parses its reply.
    ///
    /// # Errors
    ///
    /// [`CallError`] if the call is refused, or no attempt succeeds in time.
    pub async fn call<R: DeserializeOwned + Send>(
        &self,
        call: &Call,
    ) -> Result<Response<R>, CallError> {
        let parsed = Parsed::<R>(Mutex::new(None));
        let response = self.send(call, &|status, body| parsed.decode(status, body)).await?;
        parsed.attach_to(response)
    }

    /// Completes when a caller with this `patience` should stop waiting and drop its calls.
    ///
    /// Poll this future before the calls. During an outage, its first poll makes the calls that
    /// follow into probes of the circuit breaker.
    pub async fn give_up(&self, patience: Patience) {
        match (self.backend(), patience) {
            (Backend::Http(http), _) => {
                http.shared.breaker.give_up(patience, http.shared.link()).await
            }
            (_, Patience::Brief) => sleep(BRIEF_WAIT).await,
            (_, Patience::UntilOutage) => pending().await,
        }
    }

    /// Whether calls can carry a token. Otherwise the nodes probably authenticate nobody.
    pub fn has_tokens(&self) -> bool {
        match self.backend() {
            Backend::Http(http) | Backend::EpochsOnly(http) => http.shared.config.tokens.is_some(),
            Backend::InProcess(..) => true,
        }
    }

    /// Why the servers count as down, if they do.
    pub fn outage(&self) -> Option<CallError> {
        let Backend::Http(http) = self.backend() else { return None };
        let failure = http.shared.breaker.cause()?;
        Some(CallError::Unavailable { failure, attempts: Attempts::default() })
    }

    /// The epoch of the cluster that the last reply reported.
    pub fn epoch(&self) -> Option<Epoch> {
        match self.backend() {
            Backend::Http(http) | Backend::EpochsOnly(http) => {
                http.shared.epochs.current(http.shared.config.operator.as_ref())
            }
            Backend::InProcess(epoch, _) => Some(epoch),
        }
    }

    /// The servers' current time, if it is known. The client uses it to confirm its own clock;
    /// without it, old secrets can be erased weeks late.
    pub fn server_time(&self) -> Option<TimestampMs> {
        match self.backend() {
            Backend::Http(http) => http.server_time(),
            Backend::EpochsOnly(_) => None,
            Backend::InProcess(_, now) => Some(now),
        }
    }

    /// The cluster's epoch with the operator's signature, when the transport has verified one.
    pub fn signed_epoch(&self) -> Option<SignedEpoch> {
        let (Backend::Http(http) | Backend::EpochsOnly(http)) = self.backend() else { return None };
        http.shared.epochs.signed()
    }

    /// Restores the signed epoch that an earlier run has stored, so that nodes of older epochs are
    /// refused from the first call on. Does nothing unless the configured operator has signed it.
    pub fn expect_epoch(&self, signed: &SignedEpoch) {
        if let Backend::Http(http) | Backend::EpochsOnly(http) = self.backend()
            && let Some(operator) = &http.shared.config.operator
        {
            http.shared.epochs.learn(operator, signed);
        }
    }
}

/// Keeps the last reply that a [`Decoder`] has accepted, so that no reply is parsed twice.
struct Parsed<R>(Mutex<Option<R>>);

impl<R: DeserializeOwned> Parsed<R> {
    fn decode(&self, status: u16, body: &[u8]) -> Result<(), AttemptFailure> {
        *self.0.lock() = Some(decode_reply(status, body)?);
        Ok(())
    }

    fn attach_to(&self, response: Response<Bytes>) -> Result<Response<R>, CallError> {
        let Response { route, attempts, .. } = response;
        match self.0.lock().take() {
            Some(reply) => Ok(Response { reply, route, attempts }),
            None => Err(CallError::Unknown { failure: AttemptFailure::ReplyMalformed, attempts }),
        }
    }
}

impl Transport for HttpTransport {
    fn send<'a>(&'a self, call: &'a Call, decode: Decoder<'a>) -> Sending<'a> {
        Box::pin(async move {
            let Shared { breaker, .. } = &*self.shared;
            let start = breaker.begin();
            let rounds = if start.is_probe { Rounds::One } else { Rounds::UntilDeadline };
            let result = Exchange::new(&self.shared, call, decode, rounds).run().await;

            // Only a failure of the servers counts towards an outage; a refusal or a missing token
            // does not.
            if let Err(error) = &result {
                let has_tried_servers = !error.attempts().is_empty() && !error.lacks_token();
                if error.is_retryable() && has_tried_servers {
                    breaker.note_failure(&start, error.failure().clone(), self.shared.link());
                }
            }

            let Response { reply, route, attempts } = result?;
            Ok(Response { reply: reply.body, route, attempts })
        })
    }

    fn subscribe<'a>(&'a self, call: &'a Call) -> Subscribing<'a> {
        Box::pin(async move {
            // Ask each node only once, because the subscriber retries with a backoff of its own.
            let exchange = Exchange::new(&self.shared, call, &decode_reply::<()>, Rounds::One);
            let Response { reply, attempts, .. } = exchange.run().await?;
            let failure = AttemptFailure::ReplyMalformed;
            reply.events.map(events::stream).ok_or(CallError::Unavailable { failure, attempts })
        })
    }

    fn backend(&self) -> Backend<'_> {
        Backend::Http(self)
    }
}

#[cfg(test)]
mod tests;
