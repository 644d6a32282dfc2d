//! Carries a call from node to node until one gives an answer that counts; the [module](super) has the rules.

use std::{
    future::pending,
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use futures_util::future::{Either, select};
use http_body_util::Full;
use hyper::{
    Request,
    header::{AUTHORIZATION, HeaderName, HeaderValue},
};
use oncekey_api::header;
use oncekey_types::{Epoch, TimestampMs, limits};
use parking_lot::Mutex;
use serde::de::DeserializeOwned;

#[cfg(not(target_family = "wasm"))]
use super::Dial;
#[cfg(feature = "tls")]
use super::Tls;
use super::{
    Connector, Endpoint, HttpConfig, Measurements,
    anonymous::AnonymousPools,
    budget::Budget,
    epochs::Epochs,
    link::{LinkMonitor, Subject, UPLOAD_MIN_BYTES},
    nodes::{Nodes, PROBE_WAIT, ProbeWhen},
    outage::CircuitBreaker,
    pool::{self, ConnectionPool, Reply},
    watchdog::Watchdog,
};
use crate::{
    platform::{Instant, sleep, spawn, timeout_at},
    transport::{
        AttemptFailure, AttemptVerdict, Attempts, BRIEF_WAIT, Call, CallError, Credentials,
        Decoder, Patience, Response, Sending, SignedEpoch, Subscribing, decode_reply,
        token::TokenError,
    },
};

/// Time for all other endpoints together once one has answered without a quorum: enough for an election
/// among them.
const OTHERS_LIMIT: Duration = Duration::from_secs(1);

/// A node whose reply takes longer than this is asked last from then on.
const SLOW_REPLY: Duration = Duration::from_secs(30);

/// Calls after which a client is busy enough to measure the distances, so that it can spread its calls.
const BUSY_AFTER_CALLS: usize = 16;

/// An HTTP client that can use every node of a cluster. Cheap to clone; clones share connections.
#[derive(Clone, Debug)]
pub struct HttpTransport {
    pub(super) config: Arc<HttpConfig>,
    shared: Arc<Shared>,
}

#[derive(Debug)]
struct Shared {
    pool: Arc<ConnectionPool>,
    anonymous: AnonymousPools,
    nodes: Arc<Nodes>,
    link: Arc<LinkMonitor>,
    breaker: CircuitBreaker,
    calls: AtomicUsize,
    epochs: Epochs,
}

impl Shared {
    /// Sends one request, which times out after a silence of `limit`, and records what the result shows about `node`.
    /// An upload also times out if `node` ignores a probe that the `reference` node answers.
    async fn exchange(
        &self,
        pool: &ConnectionPool,
        node: &Endpoint,
        request: Request<Full<Bytes>>,
        subject: Subject,
        limit: Duration,
        reference: Option<Endpoint>,
    ) -> Result<Reply, AttemptFailure> {
        let mut _permit = None;
        if self.link.is_slow() {
            let acquiring = self.nodes.permits(node).acquire_owned();
            _permit = Some(self.link.timer(Subject::Permit, limit).limit(acquiring).await?);
        }
        let started = Instant::now();
        let timer = self.link.timer(subject, limit);
        let sending = timer.limit(Box::pin(pool.send(node, request)));
        let watchdog = Watchdog { pool, link: &self.link, limit };
        let hanging = async {
            match &reference {
                Some(other) => watchdog.until_hanging(node, other).await,
                None => pending().await,
            }
        };
        let reply = match select(pin!(sending), pin!(hanging)).await {
            Either::Left((reply, _)) => reply.flatten(),
            Either::Right(_) => Err(AttemptFailure::Timeout),
        };
        if started.elapsed() > SLOW_REPLY {
            self.nodes.note_slow_reply(node);
        }
        match &reply {
            Ok(reply) => {
                self.nodes.note_reply(node);
                if reply.is_answer() {
                    self.breaker.note_answer();
                }
                if reply.status.is_success() {
                    timer.succeed();
                }
            }
            Err(
                failure @ (AttemptFailure::Network(_)
                | AttemptFailure::Unreachable(_)
                | AttemptFailure::Timeout),
            ) => {
                self.nodes.note_silence(node, failure);
            }
            Err(_) => {}
        }
        reply
    }
}

impl HttpTransport {
    /// A client with connections of its own. Over `https` it trusts the system's certificate store, or Mozilla's
    /// authorities where it cannot read one.
    pub fn new(config: HttpConfig) -> Self {
        Self::over(config, Connector::new())
    }

    /// A client with connections of its own that over `https` trusts what `tls` trusts.
    #[cfg(feature = "tls")]
    pub fn with_tls(config: HttpConfig, tls: Tls) -> Self {
        Self::over(config, Connector::with_tls(tls))
    }

    /// A client whose connections `dial` makes.
    #[cfg(not(target_family = "wasm"))]
    pub fn with_dial(config: HttpConfig, dial: Arc<dyn Dial>) -> Self {
        Self::over(config, Connector::with_dial(dial))
    }

    fn over(config: HttpConfig, connector: Connector) -> Self {
        #[cfg(feature = "tls")]
        if config.endpoints.iter().any(Endpoint::is_https) {
            // No call may block its thread to read the system's store.
            connector.tls.load();
        }
        let shared = Shared {
            link: Arc::clone(&connector.link),
            breaker: CircuitBreaker::default(),
            anonymous: AnonymousPools::new(&connector),
            pool: Arc::new(ConnectionPool::new(connector)),
            nodes: Arc::default(),
            calls: AtomicUsize::default(),
            epochs: Epochs::default(),
        };
        Self { config: Arc::new(config), shared: Arc::new(shared) }
    }

    /// A client with another configuration, such as another caller or order of endpoints, over
    /// the same connections.
    pub fn with_config(&self, config: impl Into<Arc<HttpConfig>>) -> Self {
        Self { config: config.into(), shared: Arc::clone(&self.shared) }
    }

    /// What the transport has measured about its nodes. A process that makes only a few calls stores it when it ends,
    /// and gives it to [`with_measurements`](Self::with_measurements) when it starts again.
    pub fn measurements(&self) -> Measurements {
        let mut measurements = self.shared.nodes.measurements();
        measurements.outage_at = self.shared.breaker.noticed();
        measurements
    }

    /// The same client, which continues with the measurements of an earlier one.
    #[must_use]
    pub fn with_measurements(self, measurements: &Measurements) -> Self {
        self.shared.nodes.restore(&self.config.endpoints, measurements);
        for endpoint in &self.config.endpoints {
            if let Some(round_trip) = measurements.round_trip(endpoint) {
                self.shared.link.note_round_trip(endpoint, round_trip);
            }
        }
        if let Some(noticed) = measurements.recent_outage() {
            self.shared.breaker.restore(noticed);
        }
        self
    }

    /// All endpoints, the best for `call` first.
    pub(super) fn ranked(&self, call: &Call) -> Vec<&Endpoint> {
        let mut endpoints: Vec<_> = self.config.endpoints.iter().collect();
        if self.config.nearest_first && self.config.ask_others {
            self.shared.nodes.sort(&mut endpoints, call.slot);
        }
        endpoints
    }

    /// The connections that may carry `call`.
    pub(super) fn pool(&self, call: &Call) -> Arc<ConnectionPool> {
        match &call.credentials {
            Credentials::Token | Credentials::Signature(_) => Arc::clone(&self.shared.pool),
            Credentials::AccessKey(key) => self.shared.anonymous.of(key),
        }
    }

    /// Probes the silent nodes in the background. A client that is busy or asks for second opinions also measures
    /// distances. Probes use the connections of `call`. Otherwise an anonymous call would cause simultaneous traffic on
    /// identified connections, and a node could link the two.
    fn probe(&self, call: &Call, purpose: Purpose) {
        let HttpConfig { endpoints, attempt_timeout, .. } = &*self.config;
        let shared = &self.shared;
        if self.config.ask_others && endpoints.len() > 1 {
            let is_busy = shared.calls.fetch_add(1, Ordering::Relaxed) >= BUSY_AFTER_CALLS;
            let needs_distances =
                (purpose == Purpose::SecondOpinion || is_busy) && self.config.nearest_first;
            let when =
                if needs_distances { ProbeWhen::SilentOrUnmeasured } else { ProbeWhen::Silent };
            let pool = self.pool(call);
            for endpoint in endpoints {
                shared.nodes.probe(&pool, endpoint, when, *attempt_timeout);
            }
        }
    }

    /// Probes all nodes except `answered`, which has answered without a quorum. If the region is partitioned, a second
    /// opinion then waits for one timeout in all, instead of one for each node.
    fn probe_all_but(&self, answered: &Endpoint, call: &Call) {
        let pool = self.pool(call);
        for endpoint in self.config.endpoints.iter().filter(|endpoint| *endpoint != answered) {
            self.shared.nodes.expire_measurement(endpoint);
            self.shared.nodes.probe(&pool, endpoint, ProbeWhen::SilentOrUnmeasured, OTHERS_LIMIT);
        }
    }

    /// Fails if the node is silent and its probe fails, too. This applies only to an optional answer, and to an upload,
    /// which would take much longer than the probe to time out. Other requests are sent to a silent node anyway.
    async fn check_probe(
        &self,
        endpoint: &Endpoint,
        call: &Call,
        purpose: Purpose,
    ) -> Result<(), AttemptFailure> {
        let Shared { nodes, link, .. } = &*self.shared;
        let wait = if purpose.is_optional(call) {
            PROBE_WAIT
        } else if call.body.len() >= UPLOAD_MIN_BYTES {
            nodes.probe(&self.pool(call), endpoint, ProbeWhen::Silent, self.config.attempt_timeout);
            self.config.attempt_timeout
        } else {
            return Ok(());
        };
        nodes.check_probe(endpoint, link.stretch(wait)).await
    }

    /// If `call` is an upload, returns the node that the [`Watchdog`] compares `endpoint` with. If the call has timed
    /// out before, probes `endpoint` instead. Otherwise a dead link would cost the long timeout of an upload once for
    /// each node.
    async fn prepare_upload(
        &self,
        endpoint: &Endpoint,
        call: &Call,
        budget: &Budget,
    ) -> Result<Option<Endpoint>, AttemptFailure> {
        if call.body.len() < UPLOAD_MIN_BYTES || !self.config.ask_others {
            return Ok(None);
        }
        if !budget.has_timed_out {
            return Ok(self.ranked(call).into_iter().find(|other| *other != endpoint).cloned());
        }
        let probed = self.pool(call).check_health(endpoint, budget.silence_limit()).await;
        if let Err(failure) = probed {
            self.shared.nodes.note_silence(endpoint, &failure);
            return Err(failure);
        }
        Ok(None)
    }

    async fn attempt(
        &self,
        endpoint: &Endpoint,
        call: &Call,
        decode: Decoder<'_>,
        budget: &mut Budget,
        purpose: Purpose,
    ) -> Result<Response<Bytes>, AttemptFailure> {
        self.check_probe(endpoint, call, purpose).await?;
        let reference = Box::pin(self.prepare_upload(endpoint, call, budget)).await?;
        let sender = self.sender(call, budget.deadline).await?;
        let request = pool::request(endpoint, call, sender, budget.called.elapsed())?;
        // The time spent on getting the token does not count against the node.
        let started = Instant::now();
        let limit = budget.silence_limit();
        let shared = Arc::clone(&self.shared);
        let node = endpoint.clone();
        let pool = self.pool(call);
        let subject = Subject::reply(endpoint, call);
        let sent = Box::pin(async move {
            shared.exchange(&pool, &node, request, subject, limit, reference).await
        });
        // The caller may stop waiting for these. Dropping a second opinion would close its connection, and dropping a
        // retry would miss the end of an outage.
        let reply = if purpose == Purpose::SecondOpinion || budget.is_retry {
            spawn(sent).await.unwrap_or(Err(AttemptFailure::Lost))
        } else {
            sent.await
        };
        // Extend the deadline by the extra time that a slow link needed, so that the other nodes keep their share.
        budget.deadline += started.elapsed().saturating_sub(limit);
        budget.has_timed_out |= matches!(reply, Err(AttemptFailure::Timeout));
        let Reply { route, status, body } = reply?;
        self.shared.nodes.dates.note(endpoint, route.date);
        self.shared.epochs.check(self.config.operator.as_ref(), &route)?;
        decode(status.as_u16(), &body)?;
        Ok(Response { reply: body, route, attempts: Attempts::default() })
    }

    /// The header that identifies the caller or carries the access key. `None` if no token is available and the call is
    /// signed, because the device's signature is enough.
    pub(super) async fn sender(
        &self,
        call: &Call,
        deadline: Instant,
    ) -> Result<Option<(HeaderName, HeaderValue)>, AttemptFailure> {
        if let Credentials::AccessKey(key) = &call.credentials {
            let mut value =
                HeaderValue::try_from(key.to_text()).map_err(|_| AttemptFailure::Connect)?;
            value.set_sensitive(true);
            return Ok(Some((HeaderName::from_static(header::ACCESS_KEY), value)));
        }
        let Some(tokens) = &self.config.tokens else {
            let name = HeaderName::from_static(header::CALLER);
            return Ok(Some((name, self.config.caller.clone())));
        };
        // Half of the time is left for a signed request, which may succeed without a token.
        let until = deadline.min(Instant::now() + self.config.deadline / 2);
        let token = timeout_at(until, tokens.token()).await.unwrap_or(Err(TokenError::Timeout));
        match (token, &call.credentials) {
            (Ok(token), _) => {
                let bearer = token.bearer().map_err(|_| AttemptFailure::Connect)?;
                Ok(Some((AUTHORIZATION, bearer)))
            }
            (Err(_), Credentials::Signature(_)) => Ok(None),
            (Err(error), _) => Err(AttemptFailure::NoToken(error)),
        }
    }

    /// Carries one call, and parses its reply.
    #[doc(hidden)]
    pub async fn call<R: DeserializeOwned + Send>(
        &self,
        call: &Call,
    ) -> Result<Response<R>, CallError> {
        <dyn Transport>::call(self, call).await
    }

    /// At most the second latest time among the nodes' clocks, or the time of the only node.
    #[doc(hidden)]
    pub fn server_time(&self) -> Option<TimestampMs> {
        self.shared.nodes.dates.agreed(&self.config.endpoints)
    }
}

/// Carries calls to the servers. Applications use [`HttpTransport`], which tests and tools wrap.
/// The client holds a trait object, so that it is compiled only once.
pub trait Transport: Send + Sync + 'static {
    /// Carries one call, with the same bytes in every attempt. An attempt fails if `decode` rejects
    /// its reply. The caller gets the last reply that `decode` has accepted.
    fn send<'a>(&'a self, call: &'a Call, decode: Decoder<'a>) -> Sending<'a>;

    /// Opens a stream of events, at any node.
    fn subscribe<'a>(&'a self, call: &'a Call) -> Subscribing<'a>;

    /// Says where the client gets everything else, so that a wrapper need not forward it.
    fn backend(&self) -> Backend<'_>;
}

/// The source of second opinions, outages, epochs and the servers' time.
pub enum Backend<'a> {
    /// The client uses all of these. Second opinions bypass [`Transport::send`].
    Http(&'a HttpTransport),
    /// The client uses only the epochs, so [`Transport::send`] sees every call.
    EpochsOnly(&'a HttpTransport),
    /// A single server in this process reports its epoch and its time.
    InProcess(Epoch, TimestampMs),
}

impl dyn Transport {
    /// Carries one call, and parses its reply.
    pub async fn call<R: DeserializeOwned + Send>(
        &self,
        call: &Call,
    ) -> Result<Response<R>, CallError> {
        let parsed = Parsed::<R>(Mutex::new(None));
        let response = self.send(call, &|status, body| parsed.decode(status, body)).await?;
        parsed.attach_to(response)
    }

    /// Sends the call to nodes other than `asked` to confirm an answer, and tries each of them
    /// once. Returns `None` if there are no others.
    pub(crate) async fn call_others<R: DeserializeOwned + Send>(
        &self,
        call: &Call,
        asked: &[String],
    ) -> Result<Option<Response<R>>, CallError> {
        let Backend::Http(http) = self.backend() else { return Ok(None) };
        let mut others = http.ranked(call);
        others.retain(|endpoint| !asked.contains(&endpoint.to_string()));
        if others.is_empty() || !http.config.ask_others {
            return Ok(None);
        }

        let parsed = Parsed::<R>(Mutex::new(None));
        let decode: Decoder<'_> = &|status, body| parsed.decode(status, body);
        parsed.attach_to(http.send_to_others(call, decode, others).await?).map(Some)
    }

    /// The node that a call would try first now, so that others can be asked at the same time.
    pub(crate) fn first_node(&self, call: &Call) -> Option<String> {
        let Backend::Http(http) = self.backend() else { return None };
        http.ranked(call).into_iter().next().map(Endpoint::to_string)
    }

    /// Completes when a caller with this `patience` should drop its calls. Poll it before them.
    pub(crate) async fn give_up(&self, patience: Patience) {
        match (self.backend(), patience) {
            (Backend::Http(http), _) => {
                http.shared.breaker.give_up(patience, &http.shared.link).await
            }
            (_, Patience::Brief) => sleep(BRIEF_WAIT).await,
            (_, Patience::UntilOutage) => pending().await,
        }
    }

    /// Why the servers count as down, if they do.
    pub(crate) fn outage(&self) -> Option<CallError> {
        let Backend::Http(http) = self.backend() else { return None };
        let failure = http.shared.breaker.cause()?;
        Some(CallError::Unavailable { failure, attempts: Attempts::default() })
    }

    /// The epoch of the cluster that the last reply reported.
    pub(crate) fn epoch(&self) -> Option<Epoch> {
        match self.backend() {
            Backend::Http(http) | Backend::EpochsOnly(http) => {
                http.shared.epochs.current(http.config.operator.as_ref())
            }
            Backend::InProcess(epoch, _) => Some(epoch),
        }
    }

    /// Without the servers' time, old secrets can be erased weeks late.
    pub(crate) fn server_time(&self) -> Option<TimestampMs> {
        match self.backend() {
            Backend::Http(http) => http.server_time(),
            Backend::EpochsOnly(_) => None,
            Backend::InProcess(_, now) => Some(now),
        }
    }

    /// The cluster's epoch with the operator's signature, when the transport has verified one.
    pub(crate) fn signed_epoch(&self) -> Option<SignedEpoch> {
        let (Backend::Http(http) | Backend::EpochsOnly(http)) = self.backend() else { return None };
        http.shared.epochs.signed()
    }

    /// Gives the transport the signed epoch of an earlier run.
    pub(crate) fn expect_epoch(&self, signed: &SignedEpoch) {
        if let Backend::Http(http) | Backend::EpochsOnly(http) = self.backend()
            && let Some(operator) = &http.config.operator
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
            let ranked = self.ranked(call);
            let beginning = self.shared.breaker.begin();
            let result = self.try_endpoints(call, decode, ranked, Purpose::FirstAnswer).await;
            if let Err(CallError::Unavailable { failure, .. } | CallError::Unknown { failure, .. }) =
                &result
                && !matches!(failure, AttemptFailure::NoToken(_))
            {
                self.shared.breaker.note_failure(&beginning, failure.clone(), &self.shared.link);
            }
            result
        })
    }

    fn subscribe<'a>(&'a self, call: &'a Call) -> Subscribing<'a> {
        Box::pin(self.open_events(call))
    }

    fn backend(&self) -> Backend<'_> {
        Backend::Http(self)
    }
}

/// Why a node is asked.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Purpose {
    FirstAnswer,
    /// Another node has answered without a quorum.
    BetterAnswer,
    SecondOpinion,
}

impl Purpose {
    /// Whether `call` can do without this node. A write cannot, because two nodes must acknowledge it.
    fn is_optional(self, call: &Call) -> bool {
        self != Self::FirstAnswer && !call.is_write()
    }
}

impl HttpTransport {
    fn send_to_others<'a>(
        &'a self,
        call: &'a Call,
        decode: Decoder<'a>,
        others: Vec<&'a Endpoint>,
    ) -> Sending<'a> {
        Box::pin(self.try_endpoints(call, decode, others, Purpose::SecondOpinion))
    }

    /// Tries the `ranked` endpoints until one answers with a quorum, a refusal is final, or the
    /// deadline passes. For a second opinion, it tries each of them only once.
    async fn try_endpoints(
        &self,
        call: &Call,
        decode: Decoder<'_>,
        ranked: Vec<&Endpoint>,
        mut purpose: Purpose,
    ) -> Result<Response<Bytes>, CallError> {
        let endpoints = ranked.len();
        let turns = if purpose == Purpose::FirstAnswer { limits::ATTEMPTS_MAX } else { endpoints };

        self.probe(call, purpose);
        let mut budget = Budget::new(&self.config, &self.shared.breaker.begin());
        let mut attempts = Attempts::default();
        let mut failures = Failures { last: AttemptFailure::Timeout, may_be_done: false };
        // An answer without a quorum is kept, in case no node has a better one.
        let mut without_quorum = None;
        let mut refusals = Refusals::default();
        for endpoint in ranked.into_iter().cycle().take(turns) {
            if refusals.contains(endpoint) {
                continue;
            }
            let started = Instant::now();
            let result = self.attempt(endpoint, call, decode, &mut budget, purpose).await;
            attempts.record(endpoint.to_string(), &result, started.elapsed());
            let number = attempts.len();
            let has_others = number < endpoints;
            let failure = match result {
                Ok(answer)
                    if self.config.ask_others && has_others && answer.route.is_without_quorum() =>
                {
                    tracing::debug!(%endpoint, number, "an answer without a quorum");
                    budget.deadline = budget.deadline.min(Instant::now() + OTHERS_LIMIT);
                    // The request may still have reached a leader.
                    failures.may_be_done = true;
                    self.probe_all_but(endpoint, call);
                    without_quorum = Some(answer);
                    purpose = purpose.max(Purpose::BetterAnswer);
                    continue;
                }
                Ok(answer) => return Ok(Response { attempts, ..answer }),
                Err(failure) => failure,
            };
            tracing::debug!(%endpoint, failure = failure.kind(), number, "an attempt failed");
            if number == 1 || !budget.has_cut_short(&failure) {
                failures.last = failure.clone();
            }
            match failure.verdict() {
                AttemptVerdict::Refused => {
                    refusals.push(endpoint, failure);
                    let is_enough = refusals.is_confirmed || (!has_others && refusals.are_final());
                    if is_enough || !self.config.ask_others {
                        break;
                    }
                    continue;
                }
                AttemptVerdict::Unknown => failures.may_be_done = true,
                AttemptVerdict::NotDone => {}
            }
            if matches!(failure, AttemptFailure::Problem(_)) {
                refusals.undecided.push(endpoint);
            }
            let pause = self.config.backoff.jittered(attempts.retries());
            let is_enough = without_quorum.is_some() || refusals.are_final();
            if is_enough && !has_others {
                break;
            }
            let should_retry = budget.plan_next(&attempts, endpoints, pause);
            if !should_retry {
                break;
            }
            if !purpose.is_optional(call) && !budget.is_retry {
                sleep(pause).await;
            }
        }
        conclude(without_quorum, &refusals, failures, attempts)
    }
}

/// What the attempts of a call without a final answer have shown.
struct Failures {
    last: AttemptFailure,
    /// One of the attempts may have been carried out.
    may_be_done: bool,
}

/// The outcome of a call that got no answer with a quorum.
fn conclude(
    without_quorum: Option<Response<Bytes>>,
    refusals: &Refusals<'_>,
    Failures { last, may_be_done }: Failures,
    attempts: Attempts,
) -> Result<Response<Bytes>, CallError> {
    // A timeout says less than a cause that another attempt has found.
    let is_vague = matches!(last, AttemptFailure::Timeout | AttemptFailure::Connect);
    let last = attempts.network_failure().filter(|_| is_vague).cloned().unwrap_or(last);
    let refusal = if refusals.are_final() { refusals.last() } else { None };
    match (without_quorum, refusal) {
        (_, Some(failure)) if !(may_be_done && failure.is_bare_status()) => {
            Err(CallError::Refused { failure, attempts })
        }
        (Some(answer), _) => Ok(Response { attempts, ..answer }),
        // A bare status may come from a proxy that knows nothing of earlier attempts.
        (None, _) if may_be_done => Err(CallError::Unknown { failure: last, attempts }),
        (None, _) => Err(CallError::Unavailable { failure: last, attempts }),
    }
}

/// The nodes that refused a request. One of them may lie, so a second one must agree, if one can be
/// reached.
#[derive(Default)]
struct Refusals<'a> {
    by: Vec<(&'a Endpoint, AttemptFailure)>,
    /// Whether two nodes refuse for the same reason.
    is_confirmed: bool,
    /// The nodes that can be reached but cannot answer yet, for example because they have no quorum.
    undecided: Vec<&'a Endpoint>,
}

impl<'a> Refusals<'a> {
    fn push(&mut self, endpoint: &'a Endpoint, failure: AttemptFailure) {
        self.is_confirmed |= self.by.iter().any(|(_, other)| other.agrees_with(&failure));
        self.undecided.retain(|undecided| *undecided != endpoint);
        self.by.push((endpoint, failure));
    }

    fn contains(&self, endpoint: &Endpoint) -> bool {
        self.by.iter().any(|(by, _)| *by == endpoint)
    }

    fn are_final(&self) -> bool {
        !self.by.is_empty() && (self.is_confirmed || self.undecided.is_empty())
    }

    fn last(&self) -> Option<AttemptFailure> {
        self.by.last().map(|(_, failure)| failure.clone())
    }
}

#[cfg(test)]
mod tests;
