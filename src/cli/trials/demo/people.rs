//! Alice and Bob, with real keys.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail, ensure};
use oncekey_api::bundle::OneTimePreKeyStatus;
use oncekey_client::{
    handshake::{
        Client, DeviceBundle, FetchOptions, NewDevice, Received, Session, SqliteKeyStore,
        error::FetchError,
    },
    http::{Config, HttpTransport},
};
use oncekey_local::{
    Cluster,
    continents::LEADING,
    wait::{self, Seen},
};
use oncekey_types::{DeviceId, IdempotencyKey, OneTimePreKeyId, UserId};
use oncekey_x3dh::keys::AccountKeyPair;

/// Devices of each Bob.
pub(super) const DEVICES: u32 = 2;
/// Time for anything that the demo waits for.
pub(super) const TIMEOUT: Duration = Duration::from_secs(120);
/// Bound to every handshake by both sides.
const APP_AD: &[u8] = b"oncekey demo";

pub(super) struct Bob {
    pub(super) user: UserId,
    devices: Vec<Client<HttpTransport>>,
}

impl Bob {
    /// A user whose devices have published `keys` one-time prekeys each.
    pub(super) async fn publish(cluster: &Cluster, user: UserId, keys: usize) -> Result<Self> {
        let (account, mut devices) = (rand::random(), Vec::new());
        // Each device adds itself to the device list of the one before.
        for device in 1..=DEVICES {
            let nodes = nodes(cluster, cluster.endpoints_from(LEADING)?, user.as_str())?;
            let new = NewDevice::new(user.clone(), device);
            let new = new.with_account(AccountKeyPair::from_seed(&account));
            devices.push(publish(nodes, new, keys).await?);
        }
        Ok(Self { user, devices })
    }
}

/// A new device that has published `keys` one-time prekeys.
pub(super) async fn publish(
    nodes: HttpTransport,
    new: NewDevice,
    keys: usize,
) -> Result<Client<HttpTransport>> {
    let client = Client::create(SqliteKeyStore::in_memory()?, nodes, new)?;
    wait::until(TIMEOUT, "a device to publish its keys", async || {
        match client.publish(keys).await {
            Err(error) if error.is_retryable() => Ok(Seen::not_yet(error.to_string())),
            published => Ok(Seen::Done(published?)),
        }
    })
    .await?;
    Ok(client)
}

pub(super) struct Alice {
    pub(super) number: usize,
    pub(super) region: String,
    client: Client<HttpTransport>,
}

/// Which answer ends a fetch.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Accept {
    Quorum,
    AnyAnswer,
}

/// A one-time prekey.
pub(super) type Key = (UserId, DeviceId, OneTimePreKeyId);

pub(super) struct Fetch {
    pub(super) alice: Arc<Alice>,
    pub(super) bob: Arc<Bob>,
    idempotency_key: IdempotencyKey,
    pub(super) took: Duration,
    pub(super) keys: Vec<Key>,
    /// Whether the server said that it gave this answer before.
    pub(super) is_repeated: bool,
    pub(super) bundles: Vec<DeviceBundle>,
}

impl Fetch {
    /// Sends the same request through the nodes of `alice`, until a quorum answers.
    pub(super) async fn repeat(&self, alice: &Arc<Alice>) -> Result<Self> {
        alice.fetch(&self.bob, Some(self.idempotency_key.clone()), Accept::Quorum).await
    }

    /// Whether every device has a valid bundle with this `status`.
    pub(super) fn all_are(&self, status: OneTimePreKeyStatus) -> bool {
        let fits = |it: &&DeviceBundle| it.bundle.is_ok() && it.one_time_prekey_status == status;
        self.bundles.iter().filter(fits).count() == DEVICES as usize
    }
}

impl Alice {
    pub(super) fn new(cluster: &Cluster, number: usize, region: &str) -> Result<Self> {
        let name = format!("alice-{number}");
        let nodes = nodes(cluster, cluster.endpoints_from(region)?, &name)?;
        let new = NewDevice::new(name.parse()?, 1);
        let client = Client::create(SqliteKeyStore::in_memory()?, nodes, new)?;
        Ok(Self { number, region: region.to_owned(), client })
    }

    /// The same device in another `region`. Only the device that has made a fetch can repeat it.
    pub(super) fn moved_to(&self, cluster: &Cluster, region: &str) -> Result<Self> {
        let nodes = nodes(cluster, cluster.endpoints_from(region)?, self.client.user().as_str())?;
        let client = Client::import(SqliteKeyStore::in_memory()?, nodes, &self.client.export()?)?;
        Ok(Self { number: self.number, region: region.to_owned(), client })
    }

    /// Fetches the bundles of `bob`, again and again under one idempotency key until it can `accept` the answer.
    pub(super) async fn fetch(
        self: &Arc<Self>,
        bob: &Arc<Bob>,
        idempotency_key: Option<IdempotencyKey>,
        accept: Accept,
    ) -> Result<Fetch> {
        let mut options = FetchOptions { idempotency_key, ..FetchOptions::default() };
        let began = Instant::now();
        let what = format!("a fetch in {}", self.region);
        let fetched = wait::until(TIMEOUT, &what, async || {
            let (idempotency_key, seen) = match self.client.fetch(&bob.user, &options).await {
                Ok(fetched) if fetched.as_of.is_some() && accept == Accept::Quorum => {
                    (fetched.idempotency_key, "an answer without a quorum".to_owned())
                }
                Err(
                    ref error @ (FetchError::Call { ref idempotency_key, .. }
                    | FetchError::DeviceList { ref idempotency_key, .. }),
                ) if error.is_retryable() => (idempotency_key.clone(), error.to_string()),
                fetched => return Ok(Seen::Done(fetched?)),
            };
            options.idempotency_key = Some(idempotency_key);
            Ok(Seen::NotYet(seen))
        })
        .await?;
        let key = |it: &DeviceBundle| Some((bob.user.clone(), it.device, it.one_time_prekey?));
        Ok(Fetch {
            alice: Arc::clone(self),
            bob: Arc::clone(bob),
            idempotency_key: fetched.idempotency_key,
            took: began.elapsed(),
            keys: fetched.bundles.iter().filter_map(key).collect(),
            is_repeated: fetched.repeated,
            bundles: fetched.bundles,
        })
    }

    /// Sends a message to one of Bob's devices. Fails unless that reads it and holds the same session keys.
    pub(super) fn write(&self, bob: &Bob, bundle: DeviceBundle) -> Result<()> {
        let device = bob.devices.iter().find(|it| it.address().device() == bundle.device);
        let device = device.context("Bob has no such device")?;
        let text = format!("Hello Bob, this is Alice {} in {}.", self.number, self.region);
        let sent = self.client.initiate(bundle.bundle?, text.as_bytes(), APP_AD)?;
        let Received::New { payload, session } = device.receive_offline(&sent.message, APP_AD)?
        else {
            bail!("a message came twice");
        };
        ensure!(agree(&sent.session, &session), "the two sides of a handshake have different keys");
        ensure!(payload.as_bytes() == text.as_bytes(), "Bob read another text than Alice wrote");
        Ok(())
    }
}

/// Whether both sides hold the same root key, chain key and transcript.
fn agree(alice: &Session, bob: &Session) -> bool {
    let (Some(alice), Some(bob)) = (alice.keys.as_ref(), bob.keys.as_ref()) else { return false };
    alice.root().as_bytes() == bob.root().as_bytes()
        && alice.chain().as_bytes() == bob.chain().as_bytes()
        && alice.transcript() == bob.transcript()
}

/// The nodes at `endpoints`, as `user` sees them.
pub(super) fn nodes(
    cluster: &Cluster,
    endpoints: Vec<String>,
    user: &str,
) -> Result<HttpTransport> {
    let endpoints = endpoints.into_iter().map(|endpoint| endpoint.parse());
    let config = Config::new(endpoints.collect::<Result<_, _>>()?, user.parse()?)?;
    Ok(HttpTransport::new(cluster.as_user(config, user)))
}
