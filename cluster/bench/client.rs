//! A client that publishes devices, fetches their keys and refills their pools.
//!
//! It repeats a request at the next endpoint for up to [`REQUEST_TIMEOUT`]. A refusal ends the benchmark.

use std::{sync::Arc, time::Duration};

use anyhow::{Context as _, Result, bail, ensure};
use hyper::Method;
use oncekey_api::{Code, Problem, bundle::OneTimePreKeyStatus, header, path};
use oncekey_client::internal::{AttemptFailure, AttemptVerdict, decode_reply};
use oncekey_types::OneTimePreKeyId;
use serde::{
    Deserialize,
    de::{DeserializeOwned, IgnoredAny},
};
use tokio::time::{Instant, sleep, timeout};

use crate::{
    connection::{Connection, Response},
    population::{Contact, Member, Population},
    request::Request,
    target::Target,
};

/// Longer than a node's own timeouts.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(8);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);
/// The first pause between attempts is short, so that it adds little to the measured time of a failover.
const BACKOFF_MIN: Duration = Duration::from_millis(2);

/// The part of the response to a fetch that matters here.
#[derive(Deserialize)]
struct Fetched {
    bundles: [Bundle; 1],
}

#[derive(Deserialize)]
struct Bundle {
    one_time_prekeys: Vec<BundledPreKey>,
}

#[derive(Deserialize)]
struct BundledPreKey {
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
    buffer: Vec<u8>,
}

impl Client {
    /// Clients with consecutive numbers are spread over the endpoints.
    pub(crate) fn new(target: &Arc<Target>, population: &Arc<Population>, number: usize) -> Self {
        Self {
            target: Arc::clone(target),
            population: Arc::clone(population),
            default_endpoint: number % target.endpoint_count(),
            connections: (0..target.endpoint_count()).map(|_| None).collect(),
            buffer: Vec::new(),
        }
    }

    /// Publishes the device with this `number`, and adds it to the population.
    pub(crate) async fn publish(&mut self, number: u32) -> Result<()> {
        let member = self.population.new_member(number)?;
        let mut registered = self.register(&member).await;
        // A cluster that was restored from a backup names its epoch in the refusal.
        if let Err(error) = &registered
            && let Some(AttemptFailure::Problem(problem)) = error.downcast_ref()
            && let Problem { code: Code::EpochChanged, extensions, .. } = problem
        {
            self.population.set_epoch(extensions.epoch.unwrap_or_default());
            registered = self.register(&member).await;
        }
        registered.context(
            "cannot register a device. Nodes that require tokens need --token-key; nodes beyond this machine need this \
             address in http.exempt_addresses",
        )?;
        for upload in member.device.first_uploads(self.population.epoch())? {
            self.upload(&upload).await?;
        }
        self.population.add(member);
        Ok(())
    }

    async fn register(&mut self, member: &Member) -> Result<()> {
        let headers = self.target.credentials.header(member.device.user.as_str());
        let registration = member.device.registration(self.population.epoch())?;
        self.upload(&Request { headers, ..registration }).await
    }

    pub(crate) async fn upload(&mut self, request: &Request) -> Result<()> {
        self.send(request, |_: &IgnoredAny| true).await.map(drop)
    }

    /// Fetches one key of each pool, and records them for the audit.
    pub(crate) async fn fetch(&mut self, contact: &Contact) -> Result<()> {
        let Contact { member, number, .. } = contact;
        let (user, profile) = (&member.device.user, self.population.profile);
        let caller = self.target.credentials.caller_header(member.number + number);
        let request = Request {
            method: Method::POST,
            path: path::user_bundles(user),
            headers: format!(
                "{caller}{}: {user}-{number}\r\n",
                header::IDEMPOTENCY_KEY,
                user = user.as_str()
            ),
            body: profile.fetch_body().into(),
            signer: None,
        };
        let had_quorum = |Fetched { bundles: [bundle] }: &Fetched| {
            bundle.one_time_prekeys.iter().all(|key| key.status != OneTimePreKeyStatus::Unavailable)
        };
        let Fetched { bundles: [bundle] } = self.send(&request, had_quorum).await?;
        let issued = |key: BundledPreKey| Some(key.prekey?.id);
        let ids = Vec::from_iter(bundle.one_time_prekeys.into_iter().map(issued));
        ensure!(ids.len() == profile.pools().len(), "a bundle lacks a kind of one-time prekeys");
        self.population.receive(member, &ids);
        Ok(())
    }

    /// Sends `request` until it gets a reply that `is_final`.
    async fn send<T: DeserializeOwned>(
        &mut self,
        request: &Request,
        is_final: impl Fn(&T) -> bool,
    ) -> Result<T> {
        let (started, mut endpoint) = (Instant::now(), self.default_endpoint);
        loop {
            self.buffer.clear();
            request.write(self.target.authority(endpoint), &mut self.buffer)?;
            let attempt = timeout(ATTEMPT_TIMEOUT, self.attempt(endpoint)).await;
            let reason = match attempt.unwrap_or(Err(AttemptFailure::Timeout)) {
                Ok(reply) if is_final(&reply) => return Ok(reply),
                Ok(_) => "the shard has no quorum".to_owned(),
                Err(failure) if failure.verdict() == AttemptVerdict::Refused => {
                    return Err(failure).with_context(|| format!("{} was refused", request.path));
                }
                Err(failure) => {
                    if !matches!(failure, AttemptFailure::Problem(_) | AttemptFailure::Status(_)) {
                        self.connections[endpoint] = None;
                    }
                    failure.to_string()
                }
            };
            if started.elapsed() >= REQUEST_TIMEOUT {
                bail!("{} got no answer in {REQUEST_TIMEOUT:?}: {reason}", request.path);
            }
            self.population.count_retry();
            endpoint = (endpoint + 1) % self.connections.len();
            sleep(BACKOFF_MIN.max(started.elapsed() / 50)).await;
        }
    }

    async fn attempt<T: DeserializeOwned>(&mut self, endpoint: usize) -> Result<T, AttemptFailure> {
        let connection = match &mut self.connections[endpoint] {
            Some(connection) => connection,
            closed => closed.insert(self.target.open(endpoint).await?),
        };
        let Response { status, body } = connection.send(&self.buffer).await?;
        decode_reply(status, body)
    }
}
