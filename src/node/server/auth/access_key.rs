//! Authenticates anonymous requests. In place of a token, they carry the access key of the user in
//! their path, as in Signal's sealed sender.
//!
//! - **If the nearest replica has the key,** the request is admitted at once. All holders of the
//!   key share one budget. All anonymous requests from an address share a second one, which is as
//!   small as the address's budget for unauthenticated requests.
//! - **Otherwise** the key is wrong, or the replica is stale. A linearizable read decides which,
//!   and is charged as an unauthenticated request. So a wrong key writes nothing to the Raft log.
//!   Its refusal has the same text, and takes the same reads and the same time, whether or not the
//!   user exists.
//!
//! The nearest replica may be stale, and still have a key that the user has rotated. So the key is
//! checked a second time, against the state from which the request is answered. Whenever a quorum
//! answers, a request with a rotated key is therefore refused, even if it retries a fetch that
//! succeeded before the rotation.
//!
//! A node without authentication checks access keys too, so that an application behaves the same in
//! development and in production.

use std::sync::Arc;

use axum::{extract::FromRequestParts as _, http::request::Parts};
use oncekey_api::{Code, Problem, header};
use oncekey_raft::{Node, metrics::Counter};
use oncekey_state_machine::{
    command::Caller,
    outcome::Refusal,
    query::{Query, QueryResult},
};
use oncekey_types::{AccessKey, AccessKeyHash, UserId, limits};
use tokio::time::Instant;

use super::{
    authenticator::RequiredAuth,
    screening::{NearestReplica, UNAUTHENTICATED_READS, delay_refusal},
};
use crate::{
    config::Http,
    http::{
        extract::{Params, single_header},
        reply::{Rejection, unanswered},
    },
    limits::{
        addresses::ClientAddress,
        rate_limit::{Active, Budget, Budgets, RateLimit, RequestBudgets},
    },
};

/// The headers that identify the sender of a request.
const IDENTIFYING_HEADERS: [&str; 5] = [
    "authorization",
    header::SIGNATURE_INPUT,
    header::ON_BEHALF_OF,
    header::ON_BEHALF_OF_DEVICE,
    header::CALLER,
];

pub(crate) struct AccessKeys {
    node: Node,
    replica: NearestReplica,
    /// One budget for each access key. It is not per user, so that the holders of an old key cannot
    /// exhaust the budget of the key that has replaced it.
    holders: Budgets<AccessKeyHash>,
    /// Pays for the linearizable reads of all unauthenticated requests together.
    all_unauthenticated: Arc<Budget>,
    /// Counts the concurrent requests of all holders.
    all_holders: Arc<Budget>,
    http: Http,
    /// The requests whose key was valid.
    pub(crate) accepted: Counter,
    pub(crate) refused: Counter,
}

impl AccessKeys {
    /// Creates the checker, and returns its rate limits for the metrics. On a node that does not
    /// authenticate clients, the holders of a valid key have no rate limit.
    pub(crate) fn new(
        node: &Node,
        http: Http,
        required: RequiredAuth,
    ) -> (Self, [Arc<RateLimit>; 2]) {
        let mut rate = http.caller_units;
        if !required.clients {
            rate.per_s = 0;
        }
        let holders = RateLimit::new("access_key", "the holders of access keys have", rate);
        let unknown = RateLimit::new(
            "unknown_access_keys",
            "unknown access keys have",
            UNAUTHENTICATED_READS,
        );

        let keys = Self {
            node: node.clone(),
            replica: NearestReplica::new(node.clone()),
            all_unauthenticated: unknown.budget(),
            all_holders: holders.budget(),
            holders: Budgets::new(Arc::clone(&holders), limits::CALLERS_REMEMBERED_MAX),
            http,
            accepted: Counter::default(),
            refused: Counter::default(),
        };
        (keys, [holders, unknown])
    }

    /// Checks the access key of a request, and adds its [`Caller`] to the extensions. Returns the
    /// budgets that pay for it.
    pub(crate) async fn authenticate(
        &self,
        head: &mut Parts,
        client: &ClientAddress,
    ) -> Result<RequestBudgets, Rejection> {
        let key = key_of(head)?;
        let user: UserId = Params::from_request_parts(head, &()).await?.get("user")?;

        let began = Instant::now();
        let hash = key.hash_for(&user);
        let query = Query::AccessKey { user };
        let valid = QueryResult::AccessKey(Some(hash));
        let replica_has_key = self.replica.read(&query).await.as_ref() == Some(&valid);
        if !replica_has_key {
            // This path is rare. Without the box, it would enlarge the future of every request.
            if let Err(problem) = Box::pin(self.check_linearizably(&query, &valid, client)).await {
                delay_refusal(began).await;
                return Err(problem.into());
            }
        }

        self.accepted.increment();
        head.extensions.insert(Caller::Anonymous(hash));
        let caller = Some(self.holders.of(&hash));
        Ok(RequestBudgets { caller, address: client.anonymous(), ..RequestBudgets::default() })
    }

    /// Counts a concurrent anonymous request. Anonymous requests may use only half of the node's
    /// permits. Otherwise someone with the keys of many users could take them all.
    pub(crate) fn begin(&self) -> Result<Active, Problem> {
        self.all_holders.begin(1, self.http.concurrency_max.div_ceil(2))
    }

    /// Runs `query` linearizably, and fails unless the result equals `valid`.
    async fn check_linearizably(
        &self,
        query: &Query,
        valid: &QueryResult,
        client: &ClientAddress,
    ) -> Result<(), Problem> {
        if let Some(address) = client.unauthenticated() {
            address.spend(1)?;
        }
        self.all_unauthenticated.spend(1)?;

        let deadline = Instant::now() + self.http.write_timeout + self.node.latency_allowance();
        let read = self.node.query(query, deadline).await.map_err(|error| unanswered(&error))?;
        if read.answer != *valid {
            self.refused.increment();
            return Err(Refusal::WrongAccessKey.into());
        }
        Ok(())
    }
}

/// Parses the access key of a request. A request that also identifies its sender is refused.
/// Otherwise the developer of a client that leaks its user's identity would never notice.
fn key_of(head: &Parts) -> Result<AccessKey, Problem> {
    let problem = |code, what: &str| Problem::new(code, format!("{} {what}", header::ACCESS_KEY));
    if let Some(name) = IDENTIFYING_HEADERS.iter().find(|name| head.headers.contains_key(**name)) {
        let what = format!("comes with {name}, which identifies the sender; send only one");
        return Err(problem(Code::MalformedHeader, &what));
    }

    let key = single_header(head, header::ACCESS_KEY)?.and_then(AccessKey::from_text);
    key.ok_or_else(|| {
        problem(Code::AccessKeyInvalid, "must be 16 bytes in base64url without padding")
    })
}
