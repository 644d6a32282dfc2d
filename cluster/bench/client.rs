//! A client that fetches one-time prekeys.
//!
//! It retries a fetch at the next endpoint, with the same idempotency key, for up to [`FETCH_TIMEOUT`].

use std::{sync::Arc, time::Duration};

use anyhow::Result;
use oncekey_api::bundle::OneTimePreKeyStatus;
use oncekey_cli::output;
use oncekey_client::internal::{AttemptFailure, Verdict, decode_reply};
use oncekey_types::OneTimePreKeyId;
use serde::Deserialize;
use tokio::time::{Instant, sleep, timeout};

use crate::{
    connection::{Connection, Response},
    population::{Claim, Population},
    target::Target,
};

/// Longer than a node's own timeout.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(4);
/// Short, so that it adds little to the measured time of a failover.
const BACKOFF: Duration = Duration::from_millis(2);
/// Time after which a fetch counts as unanswered.
const FETCH_TIMEOUT: Duration = Duration::from_secs(30);

/// The part of a response that matters here.
#[derive(Deserialize)]
struct FetchResponse {
    bundles: [Bundle; 1],
}

#[derive(Deserialize)]
struct Bundle {
    one_time_prekeys: [OneTimeResult; 1],
}

#[derive(Deserialize)]
struct OneTimeResult {
    status: OneTimePreKeyStatus,
    prekey: Option<PreKey>,
}

#[derive(Deserialize)]
struct PreKey {
    id: OneTimePreKeyId,
}

pub(crate) struct Client {
    target: Arc<Target>,
    population: Arc<Population>,
    /// The endpoint that it asks first.
    default_endpoint: usize,
    /// Indexed by endpoint; opened on first use.
    connections: Vec<Option<Connection>>,
    request: Vec<u8>,
}

impl Client {
    /// Clients with consecutive numbers are spread over the endpoints.
    pub(crate) fn new(target: &Arc<Target>, population: &Arc<Population>, number: usize) -> Self {
        Self {
            target: Arc::clone(target),
            population: Arc::clone(population),
            default_endpoint: number % target.endpoint_count(),
            connections: (0..target.endpoint_count()).map(|_| None).collect(),
            request: Vec::new(),
        }
    }

    /// Fetches a key and records the result in the population's audit.
    pub(crate) async fn fetch(&mut self, claim: Claim) -> Result<Option<OneTimePreKeyId>> {
        let user = self.population.name(claim.user)?;
        let access_key = self.population.access_key(claim.user);
        let mut endpoint = self.default_endpoint;
        let deadline = Instant::now() + FETCH_TIMEOUT;
        loop {
            self.target.write_fetch(
                &mut self.request,
                endpoint,
                &user,
                access_key,
                claim.number,
            )?;
            let attempt = timeout(ATTEMPT_TIMEOUT, self.attempt(endpoint)).await;
            let reason = match attempt.unwrap_or(Err(AttemptFailure::Timeout)) {
                Ok(OneTimeResult { prekey: Some(PreKey { id }), .. }) => {
                    self.population.receive(claim, id);
                    return Ok(Some(id));
                }
                Ok(OneTimeResult { status: OneTimePreKeyStatus::Unavailable, .. }) => {
                    "the shard has no quorum".to_owned()
                }
                Ok(_) => {
                    self.population.count(|audit| audit.without_key += 1);
                    return Ok(None);
                }
                Err(failure) if failure.verdict() == Verdict::Refused => {
                    self.population.count(|audit| audit.refused += 1);
                    return Ok(None);
                }
                Err(failure) => {
                    if !matches!(failure, AttemptFailure::Problem(_) | AttemptFailure::Status(_)) {
                        self.connections[endpoint] = None;
                    }
                    failure.to_string()
                }
            };
            if Instant::now() >= deadline {
                output::warn(format_args!("a fetch got no answer in {FETCH_TIMEOUT:?}: {reason}"));
                self.population.count(|audit| audit.unanswered += 1);
                return Ok(None);
            }
            self.population.count(|audit| audit.retries += 1);
            endpoint = (endpoint + 1) % self.connections.len();
            sleep(BACKOFF).await;
        }
    }

    async fn attempt(&mut self, endpoint: usize) -> Result<OneTimeResult, AttemptFailure> {
        let connection = match &mut self.connections[endpoint] {
            Some(connection) => connection,
            closed => closed.insert(self.target.open(endpoint).await?),
        };
        let Response { status, body } = connection.send(&self.request).await?;
        let FetchResponse { bundles: [bundle] } = decode_reply(status, body)?;
        let [result] = bundle.one_time_prekeys;
        Ok(result)
    }
}
