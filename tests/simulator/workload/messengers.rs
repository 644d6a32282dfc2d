//! Connects the messengers of the [conversations](oncekey_harness::conversations) to the simulated
//! world.

use std::{sync::Arc, time::Duration};

use anyhow::Result;
use oncekey_client::{
    Config,
    config::TlogPolicy,
    http::{Dial, Dialing, HttpTransport},
};
use oncekey_harness::{accounts::Bearer, conversations::Environment};
use rand::{rngs::StdRng, seq::SliceRandom as _};

use super::{Clients, Shared, Stage};
use crate::{
    clock::wall_clock,
    network::{Host, Sockets},
    node::PUBLIC,
};

/// A messenger pauses for half as long as a message has waited, so this covers an outage of over
/// two minutes.
const STEP_LIMIT: Duration = Duration::from_secs(75);

struct Messengers {
    clients: Clients,
    names: Arc<StableNames>,
}

impl Clients {
    pub(super) fn messengers(&self, sockets: Sockets) -> Box<dyn Environment> {
        let endpoints = self.plan.stable_names(PUBLIC);
        let shared = Arc::clone(&self.shared);
        let names = Arc::new(StableNames { endpoints, shared, sockets });
        Box::new(Messengers { clients: self.clone(), names })
    }
}

impl Environment for Messengers {
    fn nodes(&self, user: &str, rng: &mut StdRng) -> Result<HttpTransport> {
        let mut endpoints = self.names.endpoints.clone();
        endpoints.shuffle(rng);
        let mut config = self.clients.config(&endpoints, user.parse()?)?;
        config.prefer_quorum = true;
        let config = self.clients.authorize(config, Bearer::User(user));
        Ok(HttpTransport::with_dial(config, self.names.clone()))
    }

    fn config(&self) -> Config {
        Config {
            tlog_policy: Some(TlogPolicy::clone(&self.clients.policy)),
            clock: Box::new(wall_clock),
            ..Config::default()
        }
    }

    fn is_ending(&self) -> bool {
        self.clients.is_ending()
    }

    fn step_limit(&self) -> Option<Duration> {
        (self.clients.shared.stage() == Stage::Ending).then_some(STEP_LIMIT)
    }
}

/// A device keeps its endpoints while machines are replaced, so these lead to the current members,
/// as names in DNS do.
struct StableNames {
    endpoints: Vec<String>,
    shared: Arc<Shared>,
    sockets: Sockets,
}

impl Dial for StableNames {
    fn dial(&self, address: &str) -> Dialing {
        let members = self.shared.members.lock();
        let mut names = self.endpoints.iter().zip(members.iter().cycle());
        match names.find(|(endpoint, _)| *endpoint == address) {
            Some((_, member)) => self.sockets.dial(&format!("{}:{PUBLIC}", Host::Node(*member))),
            None => self.sockets.dial(address),
        }
    }
}
