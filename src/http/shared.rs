//! The state that the calls of a transport share, and what each reply changes in it.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use hyper::HeaderMap;
use oncekey_types::TimestampMs;
use parking_lot::{Mutex, MutexGuard};

use crate::{
    AttemptFailure, AttemptVerdict, Call, Credentials, Endpoint, HttpConfig, TokenError,
    epochs::Epochs,
    link::Link,
    message::{self, Reply},
    nodes::{Pauses, Ranking, RetryBudget},
    outage::CircuitBreaker,
    pool::{CallKind, Pools},
    race::HEAD_START,
    runtime::Instant,
};

/// The head start of each node over the next one while the nodes are not ranked yet. It is short,
/// so that a nearby node wins the race even if a node on another continent is listed before it.
const UNRANKED_HEAD_START: Duration = Duration::from_millis(25);

#[derive(Debug)]
pub(crate) struct Shared {
    pub(crate) config: Arc<HttpConfig>,
    pub(crate) pools: Arc<Pools>,
    pub(crate) epochs: Arc<Epochs>,
    pub(crate) breaker: CircuitBreaker,
    nodes: Mutex<Nodes>,
    /// The date of the last reply, and when that arrived.
    date: Mutex<Option<(TimestampMs, Instant)>>,
    /// When the token source last timed out.
    token_timed_out: Mutex<Option<Instant>>,
}

#[derive(Debug)]
pub(crate) struct Nodes {
    pub(crate) ranking: Ranking,
    /// Nodes have separate rate limits for identified and for anonymous calls.
    pub(crate) pauses: BTreeMap<CallKind, Pauses>,
    pub(crate) budget: RetryBudget,
}

impl Shared {
    pub(crate) fn new(config: Arc<HttpConfig>, pools: Arc<Pools>, epochs: Arc<Epochs>) -> Self {
        let nodes = Mutex::new(Nodes {
            ranking: Ranking::new(&config.endpoints),
            pauses: BTreeMap::new(),
            budget: RetryBudget::default(),
        });
        let breaker = CircuitBreaker::default();
        Self {
            config,
            pools,
            epochs,
            breaker,
            nodes,
            date: Mutex::default(),
            token_timed_out: Mutex::default(),
        }
    }

    pub(crate) fn link(&self) -> &Link {
        self.pools.link()
    }

    /// Locks the state of the nodes, and resets their ranking if it has expired.
    pub(crate) fn nodes(&self) -> MutexGuard<'_, Nodes> {
        let mut nodes = self.nodes.lock();
        if nodes.ranking.is_expired() {
            nodes.ranking = Ranking::new(&self.config.endpoints);
            // An open connection would win the next race, however far away its node is.
            self.pools.close_all_but(&self.config.endpoints[0]);
        }
        nodes
    }

    /// How long a node may take to accept a connection before the next one is tried beside it.
    pub(crate) fn head_start(&self) -> Duration {
        let is_searching = self.config.nearest_first && !self.nodes().ranking.is_known();
        let on_fast_link = if is_searching { UNRANKED_HEAD_START } else { HEAD_START };
        on_fast_link + self.link().delay()
    }

    /// Gets the header that authenticates `call`, waiting up to `limit` for a token. A signed call
    /// rarely needs a token, so it does not wait if the token source has just timed out.
    pub(crate) async fn credentials(
        &self,
        call: &Call,
        limit: Duration,
    ) -> Result<HeaderMap, TokenError> {
        let has_hung = self.token_timed_out.lock().is_some_and(|at| at.elapsed() < limit);
        if has_hung && matches!(call.credentials, Credentials::Signature(_)) {
            return message::credentials(&self.config, call, Duration::ZERO).await;
        }

        let credentials = message::credentials(&self.config, call, limit).await;
        if credentials == Err(TokenError::Timeout) {
            *self.token_timed_out.lock() = Some(Instant::now());
        }
        credentials
    }

    pub(crate) fn server_time(&self) -> Option<TimestampMs> {
        self.date.lock().map(|(date, received)| date.plus(received.elapsed()))
    }

    /// Updates the servers' time, the circuit breaker, the pauses, the retry budget and the ranking
    /// from a reply of `node`.
    pub(crate) fn note_reply(&self, node: &Endpoint, call: &Call, reply: &Reply) {
        let error = reply.error();

        // Take the date only from a node that is in contact with its peers, since only such a node
        // knows the cluster's time. An error page of a proxy has the proxy's own date.
        let is_from_proxy = matches!(error, Some(AttemptFailure::Status(_)));
        let may_be_cut_off = reply.status.is_server_error() || reply.route.is_without_quorum();
        if let Some(date) = reply.route.date.filter(|_| !is_from_proxy && !may_be_cut_off) {
            *self.date.lock() = Some((date, Instant::now()));
        }

        let mut nodes = self.nodes();
        match error {
            // The servers work, although this call has to be retried.
            Some(error) if spares_other_calls(&error, call) => {
                self.breaker.note_answer();
            }
            // The node cannot serve at the moment, so other calls obey its `Retry-After`, too.
            Some(error) if error.verdict() != AttemptVerdict::Refused => {
                if let Some(pause) = reply.retry_after {
                    nodes.pauses.entry(CallKind::of(call)).or_default().insert(node, pause, error);
                }
            }
            // A proxy that has lost its route to the node would refuse the next call, too.
            Some(AttemptFailure::Status(_)) => {
                self.breaker.note_answer();
                nodes.ranking.move_to_back(node);
            }
            // The node itself has answered or refused the request.
            _ => {
                self.breaker.note_answer();
                nodes.budget.earn();
                if !reply.route.is_without_quorum() {
                    nodes.ranking.move_to_front(node);
                }
            }
        }
    }

    /// Records that an attempt at `node` has got no usable reply.
    pub(crate) fn note_failure(&self, node: &Endpoint, call: &Call, failure: &AttemptFailure) {
        // A NAT or a load balancer that has dropped one connection has dropped the idle ones, too.
        self.pools.close(node, CallKind::of(call));
        // A broken connection does not show that the node is down, so the node keeps its rank.
        if *failure != AttemptFailure::Lost {
            self.nodes().ranking.move_to_back(node);
        }
    }
}

/// Whether a retryable error concerns only this call, and so must not delay others. A full cluster
/// still serves reads, and one shard may lack a quorum while the others work. Changes of a device
/// list have a rate limit of their own. So has each access key, which is why the rate limit of a
/// call with other credentials to try (`has_fallback`) delays no other call. A node without room
/// for another event stream serves everything else.
fn spares_other_calls(error: &AttemptFailure, call: &Call) -> bool {
    match error {
        _ if error.is_out_of_space() || call.path.starts_with(oncekey_api::path::EVENTS) => true,
        _ if error.is_rate_limit() => call.has_fallback || call.path.ends_with("/device-list"),
        AttemptFailure::Problem(problem) => problem.code.is_outcome_unknown(),
        _ => false,
    }
}
