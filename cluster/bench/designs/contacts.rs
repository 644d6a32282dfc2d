//! First contacts with the client library, and what becomes of their messages.
//!
//! Only the fetch is timed. Recipients are offline meanwhile, and open their messages when the situation is over.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use anyhow::{Context as _, Result};
use futures_util::{StreamExt as _, TryStreamExt as _, future::try_join_all, stream};
use oncekey_client::{
    handshake::{
        Client, DeviceBundle, FetchOptions, NewDevice, Received, SqliteKeyStore,
        error::ReceiveError,
    },
    http::HttpTransport,
};
use oncekey_local::{
    continents::LEADING,
    wait::{self, Seen},
};
use oncekey_types::{OneTimePreKeyId, UserId};
use rand::seq::SliceRandom as _;
use tokio::{
    task::JoinSet,
    time::{Instant, sleep_until, timeout},
};

use super::{
    experiment::Load,
    servers::{LIMIT, Servers},
};

type Device = Arc<Client<HttpTransport>>;

/// Requests at the same time, when keys are published and connections are opened.
const CONCURRENT: usize = 16;
const TEXT: &[u8] = b"hello";

/// What became of the first contacts of one situation. Each is counted once from `no_bundle` to `with_key`.
#[derive(Debug, Default)]
pub(super) struct Outcome {
    /// For each region, how long its senders waited for a checked bundle, ascending; without those who got none.
    times: BTreeMap<String, Vec<Duration>>,
    /// The sender got no bundle in time, so it knows that it has sent nothing.
    pub(super) no_bundle: usize,
    /// The recipient's client did not open the message.
    pub(super) lost: usize,
    /// The recipient refused the message and told the sender, whose next message was opened.
    pub(super) sent_again: usize,
    /// The message was opened, but has no one-time prekey.
    pub(super) without_key: usize,
    pub(super) with_key: usize,
    /// Bundles whose one-time prekey was in an earlier bundle.
    pub(super) twice: usize,
}

impl Outcome {
    /// The time within which `percent` of the bundles in `region` came; none if there were none.
    pub(super) fn percentile(&self, region: &str, percent: usize) -> Option<Duration> {
        let times = self.times.get(region)?;
        times.get((times.len() * percent).div_ceil(100).checked_sub(1)?).copied()
    }
}

pub(super) struct Recipients {
    devices: Vec<Device>,
    /// The one-time prekeys that senders have got.
    seen: BTreeSet<(UserId, OneTimePreKeyId)>,
    /// Senders so far. Each situation has new ones, so that every fetch is a first contact.
    senders: usize,
}

/// For each region, who writes to whom, in order.
pub(super) struct Senders(Vec<(String, Vec<(Device, Device)>)>);

pub(super) struct Contact {
    region: String,
    sender: Device,
    recipient: Device,
    took: Duration,
    bundle: Option<DeviceBundle>,
}

fn device(name: &str, nodes: HttpTransport) -> Result<Device> {
    let new = NewDevice::new(name.parse()?, 1);
    // The designs that are compared keep only prekeys for X25519.
    let config = oncekey_client::Config { one_time_kem_prekeys: 0, ..Default::default() };
    Ok(Arc::new(Client::create(SqliteKeyStore::in_memory()?, nodes, new)?.with_config(config)))
}

impl Recipients {
    pub(super) async fn publish(servers: &Servers, load: &Load) -> Result<Self> {
        let devices = stream::iter(0..load.recipients).map(async |number| {
            let name = format!("recipient-{number}");
            let device = device(&name, HttpTransport::new(servers.config(LEADING, &name)?))?;
            device.publish(load.pool).await.with_context(|| format!("{name} cannot publish"))?;
            anyhow::Ok(device)
        });
        let devices = devices.buffered(CONCURRENT).try_collect().await?;
        Ok(Self { devices, seen: BTreeSet::new(), senders: 0 })
    }

    /// New senders. Those of a region share connections, which are open already.
    pub(super) async fn senders(&mut self, servers: &Servers, load: &Load) -> Result<Senders> {
        let someone = self.devices.first().context("there is no recipient")?.user();
        let (mut regions, mut openers) = (Vec::new(), Vec::new());
        for region in load.regions.names() {
            let nodes = HttpTransport::new(servers.config(region, "opener")?);
            let mut pairs = Vec::new();
            for _ in 0..load.senders {
                self.senders += 1;
                let name = format!("sender-{}", self.senders);
                let sender = device(&name, nodes.with_config(servers.config(region, &name)?))?;
                pairs.extend(self.devices.iter().map(|to| (Arc::clone(&sender), Arc::clone(to))));
            }
            // In the same order, all regions would fetch the same user at the same time.
            pairs.shuffle(&mut rand::rng());
            regions.push((region.to_owned(), pairs));
            openers.push(device("opener", nodes)?);
        }
        let reads = openers.iter().flat_map(|opener| {
            let read = async || {
                Ok(Seen::from(opener.refresh_device_list(someone).await.context("a read failed")))
            };
            (0..CONCURRENT).map(move |_| wait::until(LIMIT, "a connection", read))
        });
        try_join_all(reads).await?;
        Ok(Senders(regions))
    }

    /// Sends a message for each contact that has a bundle, and lets its recipient open it. With `sends_again`, a recipient
    /// who finds that the one-time prekey is used up has the sender start again with a new bundle.
    pub(super) async fn deliver(
        &mut self,
        contacts: Vec<Contact>,
        sends_again: bool,
    ) -> Result<Outcome> {
        let mut outcome = Outcome::default();
        let mut refused = Vec::new();
        for mut contact in contacts {
            let Some(bundle) = contact.bundle.take() else {
                outcome.no_bundle += 1;
                continue;
            };
            outcome.times.entry(contact.region.clone()).or_default().push(contact.took);
            let has_key = bundle.one_time_prekey.is_some();
            match self.send(&contact, bundle, &mut outcome)? {
                Ok(Received::New { .. }) if has_key => outcome.with_key += 1,
                Ok(Received::New { .. }) => outcome.without_key += 1,
                Err(ReceiveError::OneTimePreKeyAlreadyUsed { .. }) if sends_again => {
                    refused.push(contact)
                }
                Ok(Received::Duplicate { .. }) | Err(_) => outcome.lost += 1,
            }
        }
        // A replica hands out no key twice by itself, so this ends when the pools are empty, at the latest.
        while let Some(contact) = refused.pop() {
            let bundle = fetch(&contact.sender, contact.recipient.user(), LIMIT).await;
            let bundle = bundle.context("a sender got no second bundle")?;
            match self.send(&contact, bundle, &mut outcome)? {
                Ok(Received::New { .. }) => outcome.sent_again += 1,
                Err(ReceiveError::OneTimePreKeyAlreadyUsed { .. }) => refused.push(contact),
                Ok(Received::Duplicate { .. }) | Err(_) => outcome.lost += 1,
            }
        }
        outcome.times.values_mut().for_each(|times| times.sort_unstable());
        Ok(outcome)
    }

    /// Sends one message, and returns what the recipient's client makes of it.
    fn send(
        &mut self,
        Contact { sender, recipient, .. }: &Contact,
        bundle: DeviceBundle,
        outcome: &mut Outcome,
    ) -> Result<Result<Received, ReceiveError>> {
        if let Some(id) = bundle.one_time_prekey {
            outcome.twice += usize::from(!self.seen.insert((recipient.user().clone(), id)));
        }
        let sent = sender.initiate(bundle.bundle?, TEXT, b"")?;
        Ok(recipient.receive_offline(&sent.message, b""))
    }
}

impl Senders {
    /// Starts each fetch at its time, however long the earlier ones take, and waits for all.
    pub(super) async fn fetch(self, load: &Load) -> Result<Vec<Contact>> {
        let interval = load.length / u32::try_from(load.contacts())?;
        let (start, patience, regions) = (Instant::now(), load.patience, self.0.len());
        let mut fetches = JoinSet::new();
        for (turn, (region, pairs)) in self.0.into_iter().enumerate() {
            for (number, (sender, recipient)) in pairs.into_iter().enumerate() {
                let due = start + interval * u32::try_from(number * regions + turn)?;
                let region = region.clone();
                fetches.spawn(async move {
                    sleep_until(due).await;
                    let began = Instant::now();
                    let bundle = fetch(&sender, recipient.user(), patience).await;
                    Contact { region, sender, recipient, took: began.elapsed(), bundle }
                });
            }
        }
        Ok(fetches.join_all().await)
    }
}

/// The bundle of `user`, if the library gets one in time and accepts it.
async fn fetch(sender: &Device, user: &UserId, patience: Duration) -> Option<DeviceBundle> {
    let fetched = timeout(patience, sender.fetch(user, &FetchOptions::default())).await;
    fetched.ok()?.ok()?.bundles.pop().filter(|device| device.bundle.is_ok())
}
