//! Bob, whose devices publish keys that others fetch.

use std::sync::Arc;

use anyhow::{Context, Result, ensure};
use futures_util::future::try_join_all;
use oncekey_admin::issuer::Issuer;
use oncekey_client::{
    handshake::{Client, NewDevice, SqliteKeyStore, error::WriteError},
    http::{HttpConfig, HttpTransport},
};
use oncekey_types::{PreKeyKind, UserId};

use crate::{
    Cluster, Recorded,
    history::{Operation, Recorder, record::Call},
    workload::{Fetcher, Load, Workload},
};

/// Callers that drain a pool. Many fetches at once share a log entry, which is most of their cost.
const DRAINERS: usize = 24;
/// One in so many requests is sent again at the end.
const RESEND_EVERY: usize = 5;
/// Most answered requests of one Bob that are sent again.
const RESEND_MAX: usize = 200;
/// How often a device tries a write that may succeed later.
const TRIES: usize = 10;

/// A user whose devices publish with the client library.
pub struct Bob {
    pub user: UserId,
    /// In the order of their ids.
    pub devices: Vec<Client>,
    recorder: Recorder,
    issuer: Option<Arc<Issuer>>,
}

impl Bob {
    /// A user whose devices publish `keys` one-time prekeys each.
    pub async fn publish(cluster: &Cluster, name: &str, devices: u32, keys: usize) -> Result<Self> {
        let (recorder, issuer) = (cluster.recorder().clone(), cluster.issuer().cloned());
        let bob = Self::at(&cluster.endpoints(), name, devices, recorder, issuer)?;
        bob.publish_keys(keys).await?;
        Ok(bob)
    }

    pub(crate) async fn publish_keys(&self, keys: usize) -> Result<()> {
        for device in &self.devices {
            retry(async || device.publish(keys).await).await.context("a device cannot publish")?;
        }
        Ok(())
    }

    /// A user with one device and a signed device list, without which no client accepts a bundle.
    pub async fn publish_listed(cluster: &Cluster, name: &str, keys: usize) -> Result<Self> {
        let mut bob = Self::publish(cluster, name, 0, keys).await?;
        bob.add(&cluster.endpoints(), NewDevice::new(bob.user.clone(), 1).with_new_account())?;
        retry(async || bob.devices[0].publish(keys).await).await?;
        Ok(bob)
    }

    /// A user whose devices have published nothing yet. The nodes at `endpoints` need tokens of
    /// `issuer`.
    pub fn at(
        endpoints: &[String],
        name: &str,
        devices: u32,
        recorder: Recorder,
        issuer: Option<Arc<Issuer>>,
    ) -> Result<Self> {
        let mut bob = Self { user: name.parse()?, devices: Vec::new(), recorder, issuer };
        for device in 1..=devices {
            bob.add(endpoints, NewDevice::new(bob.user.clone(), device))?;
        }
        Ok(bob)
    }

    fn add(&mut self, endpoints: &[String], new: NewDevice) -> Result<()> {
        let nodes = self.nodes(endpoints, u32::try_from(self.devices.len() + 1)?)?;
        // The workloads fetch only prekeys for X25519.
        let config = oncekey_client::Config { one_time_kem_prekeys: 0, ..Default::default() };
        let device = Client::create(SqliteKeyStore::in_memory()?, nodes, new)?;
        self.devices.push(device.with_config(config));
        Ok(())
    }

    pub async fn replenish(&self, keys: usize) -> Result<()> {
        for device in &self.devices {
            let replenished = retry(async || device.replenish(keys).await).await;
            replenished.context("a device cannot replenish")?;
        }
        Ok(())
    }

    pub fn fetcher(&self, endpoints: &[String]) -> Result<Fetcher> {
        let (recorder, issuer) = (self.recorder.clone(), self.issuer.clone());
        Fetcher::new(self.user.clone(), endpoints, recorder, issuer)
    }

    /// Sends every undecided request again, drains the pools, and repeats some of the answered
    /// requests. Afterwards a checker can account for every key.
    pub async fn settle(&self, fetcher: &Fetcher) -> Result<()> {
        // The reads come first, because they show whether the user has moved, which leaves more
        // requests undecided.
        let mut left = 0;
        for device in &self.devices {
            left = count_keys(device).await?.max(left);
        }
        self.resend_undecided(fetcher).await?;
        let each = usize::try_from(left)? / DRAINERS + 1;
        // Requests of all users share a table in their shard, so the label contains the user.
        let drain = Load::new(format!("drain-{}", self.user), DRAINERS, each);
        Workload::start(fetcher, &drain).finish().await?;
        self.resend_some_answered(fetcher).await?;
        for device in &self.devices {
            let count = count_keys(device).await?;
            ensure!(count == 0, "{count} keys are left after the drain");
        }
        Ok(())
    }

    /// Like [`Self::settle`], but leaves the keys in the pools, which nobody can drain with the
    /// default limits.
    pub async fn settle_without_draining(&self, fetcher: &Fetcher) -> Result<()> {
        self.resend_undecided(fetcher).await?;
        self.resend_some_answered(fetcher).await?;
        // The counts let a checker see a key that was lost.
        try_join_all(self.devices.iter().map(count_keys)).await.map(drop)
    }

    async fn resend_undecided(&self, fetcher: &Fetcher) -> Result<()> {
        self.resend(fetcher, self.recorder.history()?.undecided(), usize::MAX).await
    }

    async fn resend_some_answered(&self, fetcher: &Fetcher) -> Result<()> {
        let history = self.recorder.history()?;
        let answered = history.fetches().filter(|fetch| fetch.answer().is_some());
        self.resend(fetcher, answered.step_by(RESEND_EVERY), RESEND_MAX).await
    }

    /// Sends those of the `operations` again that fetch this user's bundles, but no more than
    /// `most`.
    async fn resend<'a>(
        &self,
        fetcher: &Fetcher,
        operations: impl Iterator<Item = &'a Operation>,
        most: usize,
    ) -> Result<()> {
        let requests = operations.filter_map(|operation| match &operation.call {
            // The fetcher asks for all devices, with or without a key.
            Call::Fetch { user, request, devices: None, require_opk: false, .. }
                if *user == self.user =>
            {
                Some((&operation.client, request))
            }
            _ => None,
        });
        let requests: Vec<_> = requests.take(most).enumerate().collect();
        for requests in requests.chunks(DRAINERS) {
            let fetches = requests.iter().map(async |(number, (client, request))| {
                fetcher.fetch(&client.parse()?, request, *number).await
            });
            try_join_all(fetches).await?;
        }
        Ok(())
    }

    /// The same user, with devices that ask the nodes at `endpoints`.
    pub fn through(mut self, endpoints: &[String]) -> Result<Self> {
        for (number, device) in (1..).zip(std::mem::take(&mut self.devices)) {
            let nodes = self.nodes(endpoints, number)?;
            self.devices.push(device.with_transport(nodes));
        }
        Ok(self)
    }

    fn nodes(&self, endpoints: &[String], device: u32) -> Result<Recorded> {
        let caller = format!("{}/{device}", self.user);
        of_user(endpoints, &caller, &self.user, &self.recorder, self.issuer.as_ref())
    }
}

/// The number of X25519 prekeys that the servers have of `device`.
async fn count_keys(device: &Client) -> Result<u32> {
    let status = retry(async || device.status().await).await?;
    Ok(status.server.pool(PreKeyKind::X25519).count)
}

async fn retry<T>(mut call: impl AsyncFnMut() -> Result<T, WriteError>) -> Result<T, WriteError> {
    for _ in 1..TRIES {
        match call().await {
            Err(error) if error.is_retryable() => {}
            result => return result,
        }
    }
    call().await
}

/// The nodes at `endpoints` for `caller`, who has no token.
pub fn any_node(endpoints: &[String], caller: &str, recorder: &Recorder) -> Result<Recorded> {
    recorded(endpoints, caller, recorder, |config| config)
}

/// The nodes at `endpoints` for `caller`, with tokens of `user` if there is an `issuer`.
fn of_user(
    endpoints: &[String],
    caller: &str,
    user: &UserId,
    recorder: &Recorder,
    issuer: Option<&Arc<Issuer>>,
) -> Result<Recorded> {
    recorded(endpoints, caller, recorder, |config| match issuer {
        Some(issuer) => config.with_tokens(issuer.source(user.as_str())),
        None => config,
    })
}

pub(crate) fn recorded(
    endpoints: &[String],
    caller: &str,
    recorder: &Recorder,
    configure: impl FnOnce(HttpConfig) -> HttpConfig,
) -> Result<Recorded> {
    let endpoints = endpoints.iter().map(|endpoint| endpoint.parse()).collect::<Result<_, _>>()?;
    let config = HttpConfig::new(endpoints, caller.parse()?)?;
    Ok(Recorded::new(HttpTransport::new(configure(config)), recorder.clone(), caller.parse()?))
}
