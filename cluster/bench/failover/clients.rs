//! The clients, which are the same for all systems.
//!
//! New fetches begin at a fixed rate, whether or not earlier ones still wait. So the clients'
//! timeouts do not decide when a recovery is noticed.

use std::{
    cell::{Cell, RefCell},
    sync::Arc,
    time::Duration,
};

use anyhow::{Context as _, Result};
use futures_util::{
    StreamExt as _,
    future::try_join_all,
    stream::{self, TryStreamExt as _},
};
use hyper::Method;
use oncekey_api::{bundle::Fetched, header, path};
use oncekey_client::internal::{AttemptFailure, AttemptVerdict, decode_reply};
use oncekey_types::{Epoch, UserId};
use serde::de::{DeserializeOwned, IgnoredAny};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::{
    history::{History, Received},
    servers::Servers,
};
use crate::{
    connection::{Connection, Response},
    device::LibraryDevice,
    request::Request,
    target::Target,
    workload::Profile,
};

/// Fetches per second in each region. More would overload a debug build beside other tests.
const RATE: u32 = if cfg!(debug_assertions) { 2 } else { 10 };
/// The devices are fetched in turn, each about once a second. The number is prime, so that each
/// meets all regions and callers.
const DEVICES: usize = if cfg!(debug_assertions) { 7 } else { 31 };
/// The default of the client library.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(4);
const RETRIES: u32 = 2;
const RETRY_PAUSE: Duration = Duration::from_millis(500);

pub(super) struct Clients {
    pub(super) regions: Vec<Region>,
    pub(super) history: RefCell<History>,
    devices: Vec<LibraryDevice>,
    started: Instant,
    fetches: Cell<u32>,
    is_stopped: Cell<bool>,
}

impl Clients {
    /// Connects from each region, and registers the devices.
    pub(super) async fn start(servers: &Servers) -> Result<Self> {
        let credentials = Arc::new(servers.credentials()?);
        let regions = servers.network()?.regions().names().map(async |name| {
            let target = Target::new(&servers.serve(name).await?, Arc::clone(&credentials))?;
            anyhow::Ok(Region { name: name.to_owned(), target, idle: RefCell::default() })
        });
        let regions = try_join_all(regions).await?;

        let devices = (0..DEVICES).map(async |number| {
            let device =
                LibraryDevice::new(UserId::new(format!("user-{number}"))?, Profile::X25519Only);
            let headers = credentials.header(device.user.as_str());
            let request = Request { headers, ..device.registration(Epoch::default())? };
            while let Err(failure) = regions[0].send::<IgnoredAny>(&request).await {
                if failure.verdict() == AttemptVerdict::Refused {
                    return Err(failure).context("a registration was refused");
                }
                sleep(RETRY_PAUSE).await;
            }
            anyhow::Ok(device)
        });
        let devices = try_join_all(devices).await?;

        let (history, fetches, is_stopped) = Default::default();
        Ok(Self { regions, history, devices, started: Instant::now(), fetches, is_stopped })
    }

    pub(super) fn now(&self) -> Duration {
        self.started.elapsed()
    }

    /// Begins fetches until [`stop`](Self::stop), and returns when all of them have ended.
    pub(super) async fn load(&self) -> Result<()> {
        let interval = Duration::from_secs(1) / RATE / u32::try_from(self.regions.len())?;
        let turns = self.regions.iter().cycle().zip((0..DEVICES).cycle());
        let due = stream::iter((0..).zip(turns)).then(async |(number, turn)| {
            sleep_until(self.started + interval * number).await;
            Ok(turn)
        });

        let due = due.take_while(|_| std::future::ready(!self.is_stopped.get()));
        due.try_for_each_concurrent(None, async |(region, device)| {
            self.fetch(region, device).await.map(drop)
        })
        .await
    }

    pub(super) fn stop(&self) {
        self.is_stopped.set(true);
    }

    /// Fetches each device until it gives a later key than ever before. This hands out all keys
    /// that the failover has brought back, and reveals those that the last fetches have lost.
    pub(super) async fn audit(&self, region: &Region) -> Result<()> {
        let audits = (0..DEVICES).map(async |device| {
            let highest = self.history.borrow().highest_key(device);
            loop {
                let key = self.fetch(region, device).await?.context("the audit got no key")?;
                if Some(key) > highest {
                    return Ok(());
                }
            }
        });
        try_join_all(audits).await.map(drop)
    }

    /// Retries with one idempotency key until a bundle has a one-time prekey, and returns its id.
    async fn fetch(&self, region: &Region, device: usize) -> Result<Option<u32>> {
        let began = self.now();
        let number = self.fetches.replace(self.fetches.get() + 1);
        let caller = region.target.credentials.caller_header(number);
        let request = Request {
            method: Method::POST,
            path: path::allowing_stale(&path::user_bundles(&self.devices[device].user)),
            headers: format!("{caller}{}: fetch-{number:016}\r\n", header::IDEMPOTENCY_KEY),
            body: Profile::X25519Only.fetch_body().into(),
            signer: None,
        };

        for attempt in 0..=RETRIES {
            if attempt > 0 {
                sleep(RETRY_PAUSE).await;
            }
            let key = match timeout(ATTEMPT_TIMEOUT, region.send(&request)).await {
                Ok(Ok(fetched)) => one_time_prekey(&fetched),
                Ok(Err(failure)) if failure.verdict() == AttemptVerdict::Refused => {
                    return Err(failure).context("a fetch was refused");
                }
                Ok(Err(_)) | Err(_) => continue,
            };

            let bundle =
                Received { region: region.name.clone(), began, at: self.now(), device, key };
            self.history.borrow_mut().0.push(bundle);
            if key.is_some() {
                return Ok(key);
            }
        }
        Ok(None)
    }
}

fn one_time_prekey(fetched: &Fetched) -> Option<u32> {
    let bundled = fetched.bundles.first()?.one_time_prekeys.first()?;
    Some(bundled.prekey.as_ref()?.id.0)
}

/// The connections of the clients in one region.
pub(super) struct Region {
    pub(super) name: String,
    target: Target,
    /// Each has the number of its endpoint.
    idle: RefCell<Vec<(usize, Connection)>>,
}

impl Region {
    async fn send<T: DeserializeOwned>(&self, request: &Request) -> Result<T, AttemptFailure> {
        let (endpoint, mut connection) = self.connection().await?;
        let mut bytes = Vec::new();
        request
            .write(self.target.authority(endpoint), &mut bytes)
            .map_err(|_| AttemptFailure::Lost)?;

        // If one connection is broken, the idle ones are, too.
        let response =
            connection.send(&bytes).await.inspect_err(|_| self.idle.borrow_mut().clear());
        let Response { status, body } = response?;
        let reply = decode_reply(status, body);
        self.idle.borrow_mut().push((endpoint, connection));
        reply
    }

    /// An idle connection, or a new one to the nearest endpoint that accepts it.
    async fn connection(&self) -> Result<(usize, Connection), AttemptFailure> {
        if let Some(idle) = self.idle.borrow_mut().pop() {
            return Ok(idle);
        }
        for endpoint in 0..self.target.endpoint_count() {
            if let Ok(connection) = self.target.open(endpoint).await {
                return Ok((endpoint, connection));
            }
        }
        Err(AttemptFailure::Connect)
    }
}
