//! A client that sends the requests of a backend, or those of a `Messenger` with the default
//! configuration. `library_test` keeps the latter equal to the library's.
//!
//! Like the library, it prefers one endpoint whichever node leads. It retries a request at the next
//! endpoint for up to [`REQUEST_TIMEOUT`]. A refusal ends the benchmark.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::{Arc, Mutex},
    time::Duration,
};

use anyhow::{Context as _, Result, bail, ensure};
use oncekey_api::{Code, Problem, bundle::OneTimePreKeyStatus, header};
use oncekey_client::internal::{AttemptFailure, AttemptVerdict, decode_reply};
use oncekey_types::OneTimePreKeyId;
use serde::{
    Deserialize,
    de::{DeserializeOwned, IgnoredAny},
};
use tokio::{
    time::{Instant, sleep, timeout},
    try_join,
};

use crate::{
    connection::{Connection, Response},
    device::{Device, LibraryDevice},
    mutex::lock,
    population::{Member, Population},
    request::Request,
    target::Target,
};

/// Longer than a node's own timeouts.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(8);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);
/// The first pause between attempts is short, so that it adds little to the measured latency.
const BACKOFF_MIN: Duration = Duration::from_millis(2);
/// Fits the head of a request with a token and a signature.
const HEAD_BYTES: usize = 1536;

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

/// Which requests may use a connection. An access key never shares one with a token.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Route {
    endpoint: usize,
    is_anonymous: bool,
}

pub(crate) struct Client {
    pub(crate) target: Arc<Target>,
    population: Arc<Population>,
    preferred_endpoint: usize,
    idle_connections: Arc<Mutex<BTreeMap<Route, VecDeque<Connection>>>>,
}

impl Client {
    /// Makes clients that are spread over the endpoints, and share their idle connections.
    pub(crate) fn many(
        target: &Arc<Target>,
        population: &Arc<Population>,
        count: usize,
    ) -> Vec<Self> {
        let idle_connections = Arc::default();
        let client = |number| Self {
            target: Arc::clone(target),
            population: Arc::clone(population),
            preferred_endpoint: number % target.endpoint_count(),
            idle_connections: Arc::clone(&idle_connections),
        };
        (0..count).map(client).collect()
    }

    /// Opens the connections of a first contact, if all clients call this at once. A backend has
    /// one, and the library three.
    pub(crate) async fn connect(&self) -> Result<()> {
        let member = self.population.random_member();
        let Device::Library(device) = &member.device else {
            return self.read_as_recipient(&member).await;
        };

        let look_up = || self.call(device.lookup().with_header(&member.token));
        try_join!(look_up(), look_up(), self.read_as_recipient(&member)).map(drop)
    }

    /// Becomes a device of `user` that has just woken up: drops its connections, and returns a new
    /// token.
    pub(crate) fn wake_up_as(&mut self, user: &str) -> String {
        self.idle_connections = Arc::default();
        self.target.credentials.header(user)
    }

    /// Publishes the device with this `number`, and adds it to the population.
    pub(crate) async fn publish(&self, number: u32) -> Result<()> {
        let member = self.population.new_member(number, &self.target.credentials)?;
        self.register(&member).await.map_err(|error| {
            let advice = match error.downcast_ref() {
                Some(AttemptFailure::Problem(problem)) if problem.code == Code::TokenMissing => {
                    "; pass --backend-key, or --token-key for --profile library"
                }
                _ => "",
            };
            error.context(format!("cannot register a device{advice}"))
        })?;

        let requests = match &member.device {
            Device::Libsignal(device) => vec![device.upload(0)?],
            Device::Library(device) => device.after_registration(self.population.epoch())?.into(),
        };
        for request in requests {
            self.call(request.with_header(&member.token)).await?;
        }
        self.population.add(member);
        Ok(())
    }

    async fn register(&self, Member { device, token, .. }: &Member) -> Result<()> {
        match device {
            Device::Libsignal(device) => self.call(device.registration()?.with_header(token)).await,
            Device::Library(device) => self.register_library(device, token).await,
        }
    }

    async fn register_library(&self, device: &LibraryDevice, token: &str) -> Result<()> {
        let call = |request: Request| self.call(request.with_header(token));

        // A new device first finds out that its user has no other.
        let looked_up = call(device.lookup()).await;
        if refusal(&looked_up, &Code::UnknownUser).is_none() {
            looked_up?;
        }

        let registered = call(device.registration(self.population.epoch())?).await;
        let Some(problem) = refusal(&registered, &Code::EpochChanged) else { return registered };

        // A cluster that was restored from a backup names its epoch in the refusal.
        self.population.set_epoch(problem.extensions.epoch.unwrap_or_default());
        call(device.registration(self.population.epoch())?).await
    }

    /// Fetches one key of each pool of `recipient`, and records the keys for the audit. The library
    /// looks the recipient up meanwhile.
    pub(crate) async fn fetch(&self, recipient: &Member, token: &str) -> Result<()> {
        let profile = self.population.profile;
        let look_up = async {
            let Device::Library(device) = &recipient.device else { return Ok(()) };
            self.call(device.lookup().with_header(token)).await
        };
        let fetch = recipient.device.fetch(profile).with_header(token);
        let had_quorum = |Fetched { bundles: [bundle] }: &Fetched| {
            bundle.one_time_prekeys.iter().all(|key| key.status != OneTimePreKeyStatus::Unavailable)
        };
        let fetching = self.send(&fetch, had_quorum);
        let (fetched, ()) = try_join!(fetching, look_up)?;

        let Fetched { bundles: [bundle] } = fetched;
        let issued = |key: BundledPreKey| Some(key.prekey?.id);
        let ids = Vec::from_iter(bundle.one_time_prekeys.into_iter().map(issued));
        let kinds = profile.pools().len();
        ensure!(ids.len() == kinds, "a bundle lacks a kind of one-time prekeys");
        self.population.receive(recipient, &ids);
        Ok(())
    }

    /// Makes the request of the `recipient` of a first message. Signal's apps count their keys. The
    /// library looks the sender up, for whom a random user stands.
    pub(crate) async fn read_as_recipient(&self, recipient: &Member) -> Result<()> {
        let request = match &self.population.random_member().device {
            Device::Libsignal(_) => recipient.device.count().with_header(&recipient.token),
            Device::Library(sender) => sender.anonymous_lookup(),
        };
        self.call(request).await
    }

    /// Makes the hourly sync of a random idle device.
    pub(crate) async fn poll(&mut self) -> Result<()> {
        let member = self.population.random_member();
        let token = self.wake_up_as(member.device.user().as_str());
        self.call(member.device.count().with_header(&token)).await
    }

    /// Sends `request`, and ignores the content of the reply.
    pub(crate) async fn call(&self, request: Request) -> Result<()> {
        self.send(&request, |_: &IgnoredAny| true).await.map(drop)
    }

    /// Sends `request` until it gets a reply that `is_final`.
    async fn send<T: DeserializeOwned>(
        &self,
        request: &Request,
        is_final: impl Fn(&T) -> bool,
    ) -> Result<T> {
        let started = Instant::now();
        let mut route = Route {
            endpoint: self.preferred_endpoint,
            is_anonymous: request.headers.contains(header::ACCESS_KEY),
        };

        loop {
            let mut bytes = Vec::with_capacity(HEAD_BYTES + request.body.len());
            request.write(self.target.authority(route.endpoint), &mut bytes)?;
            let attempt = timeout(ATTEMPT_TIMEOUT, self.attempt(route, &bytes)).await;

            let reason = match attempt.unwrap_or(Err(AttemptFailure::Timeout)) {
                Ok(reply) if is_final(&reply) => return Ok(reply),
                Ok(_) => "the shard has no quorum".to_owned(),
                Err(failure) if failure.verdict() == AttemptVerdict::Refused => {
                    return Err(failure).with_context(|| format!("{} was refused", request.path));
                }
                Err(failure) => failure.to_string(),
            };
            if started.elapsed() >= REQUEST_TIMEOUT {
                bail!("{} got no answer in {REQUEST_TIMEOUT:?}: {reason}", request.path);
            }

            self.population.count_retry();
            route.endpoint = (route.endpoint + 1) % self.target.endpoint_count();
            sleep(BACKOFF_MIN.max(started.elapsed() / 50)).await;
        }
    }

    async fn attempt<T: DeserializeOwned>(
        &self,
        route: Route,
        request: &[u8],
    ) -> Result<T, AttemptFailure> {
        let idle = lock(&self.idle_connections).get_mut(&route).and_then(VecDeque::pop_front);
        let mut connection = match idle {
            Some(connection) => connection,
            None => self.target.open(route.endpoint).await?,
        };

        let Response { status, body } = connection.send(request).await?;
        let reply = decode_reply(status, body);
        lock(&self.idle_connections).entry(route).or_default().push_back(connection);
        reply
    }
}

fn refusal<'a>(result: &'a Result<()>, code: &Code) -> Option<&'a Problem> {
    match result.as_ref().err()?.downcast_ref()? {
        AttemptFailure::Problem(problem) if problem.code == *code => Some(problem),
        _ => None,
    }
}
