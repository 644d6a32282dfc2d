//! A user whose devices send the largest signed requests, many at once. Simulation and chaos both
//! have one.
//!
//! Each round, all devices upload keys of one kind at the same moment, which is more than one log
//! entry holds. In every third round, these keys replace their pools. Meanwhile callers fetch every
//! kind from all devices. Everything is recorded, so the checkers account for these keys like for
//! all others.

pub(crate) mod device;

use std::{collections::BTreeMap, ops::RangeInclusive, sync::Arc, time::Duration};

use anyhow::{Result, bail};
use oncekey_api::{
    bundle::{Fetch, Fetched},
    keys::{KeyCounts, PoolCount, Published},
};
use oncekey_client::internal::Call;
use oncekey_types::{CallerId, DeviceId, PreKeyKind, UserId, limits};
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};
use serde::de::DeserializeOwned;
use tokio::{task::JoinSet, time::sleep};

use crate::{
    Recorded,
    accounts::Bearer,
    workload::{fetch_call, final_refusal},
};
pub use device::Clock;
use device::LargeDevice;

/// The kinds of the native profile.
const KINDS: [PreKeyKind; 2] = [PreKeyKind::MlKem1024, PreKeyKind::X25519];
/// One in so many rounds has keys for X25519, whose many signatures take long.
const X25519_EVERY: usize = 4;
/// Fetches in a round.
const FETCHES: usize = 8;
/// Longest pause before a call without an outcome is sent again. It doubles with each attempt: on a
/// busy machine, so many large requests would otherwise come faster than the nodes can finish those
/// that have timed out.
const PAUSE_MAX_MS: RangeInclusive<u64> = 200..=20_000;

/// Returns the nodes for one attempt of a caller, who has the bearer's token or key if the cluster
/// needs one.
pub type Connect = dyn Fn(&CallerId, Bearer<'_>, &mut StdRng) -> Result<Recorded> + Send + Sync;

pub struct LargeUser {
    user: UserId,
    devices: Vec<LargeDevice>,
    connect: Arc<Connect>,
    /// The size of each pool after its last upload.
    pools: BTreeMap<(DeviceId, PreKeyKind), u32>,
    rounds: usize,
    rng: StdRng,
}

impl LargeUser {
    /// Registers this many `devices`, at most [`limits::DEVICES_PER_USER_MAX`], under the longest
    /// name.
    pub async fn register(
        devices: u32,
        connect: Arc<Connect>,
        clock: Clock,
        seed: u64,
    ) -> Result<Self> {
        let user = UserId::new("l".repeat(limits::USER_ID_MAX_BYTES))?;
        let mut rng = StdRng::seed_from_u64(seed);
        let new =
            |id| LargeDevice::new(user.clone(), DeviceId(id), clock, StdRng::from_rng(&mut rng));
        let mut devices: Vec<_> = (1..=devices).map(new).collect::<Result<_>>()?;
        let rounds = rng.random_range(0..X25519_EVERY);
        let mut large =
            Self { user, devices: Vec::new(), connect, pools: BTreeMap::new(), rounds, rng };
        for device in &mut devices {
            // Keys take long to make, so only one registration is full.
            let keys = if device.id() == DeviceId(1) { limits::UPLOAD_MAX } else { 1 };
            let registering = large.send::<Published>(device.id(), device.register(keys)?)?;
            large.note_count(device.id(), PreKeyKind::X25519, &registering.await?);
        }
        Ok(Self { devices, ..large })
    }

    /// Uploads about so many `bytes` of keys, with one request of each device at a time.
    pub async fn fill(&mut self, bytes: usize) -> Result<()> {
        // The largest keys that need only one signature are the fastest to make and to check.
        let kind = PreKeyKind::MlKem1024;
        // Keys are a third longer in a request than in the state.
        let mut left = bytes + bytes / 3;
        while left > 0 {
            let mut uploads = JoinSet::new();
            for position in 0..self.devices.len() {
                if left == 0 {
                    break;
                }
                let device = &mut self.devices[position];
                let (id, call) = (device.id(), device.upload(kind, false)?);
                left = left.saturating_sub(call.body.len());
                let upload = self.send::<Published>(id, call)?;
                uploads.spawn(async move { anyhow::Ok((id, upload.await?)) });
            }
            for uploaded in uploads.join_all().await {
                let (device, published) = uploaded?;
                self.note_count(device, kind, &published);
            }
        }
        Ok(())
    }

    /// Sends the requests of one round, each until it has an outcome.
    pub async fn round(&mut self) -> Result<()> {
        self.rounds += 1;
        let is_x25519 = self.rounds.is_multiple_of(X25519_EVERY);
        let kind = if is_x25519 { PreKeyKind::X25519 } else { PreKeyKind::MlKem1024 };
        let room = u32::try_from(limits::POOL_MAX - limits::UPLOAD_MAX)?;
        let mut calls = Vec::new();
        for device in &mut self.devices {
            if self.pools.get(&(device.id(), kind)).is_none_or(|count| *count <= room) {
                calls.push((device.id(), device.upload(kind, self.rounds.is_multiple_of(3))?));
            }
        }
        let (mut uploads, mut fetches) = (JoinSet::new(), JoinSet::new());
        // Half of the devices send their upload twice at once. More copies would only wait for the
        // device's rate limit.
        for (device, call) in calls.iter().chain(calls.iter().step_by(2)).cloned() {
            let upload = self.send::<Published>(device, call)?;
            uploads.spawn(async move { anyhow::Ok((device, upload.await?)) });
        }
        for number in 0..FETCHES {
            fetches.spawn(self.fetch(number)?);
        }
        for uploaded in uploads.join_all().await {
            let (device, published) = uploaded?;
            self.note_count(device, kind, &published);
        }
        fetches.join_all().await.into_iter().try_for_each(|fetched| fetched.map(drop))
    }

    /// Reads every pool, so that the checkers notice a lost key.
    pub async fn settle(mut self) -> Result<()> {
        let mut reads = JoinSet::new();
        for device in std::mem::take(&mut self.devices) {
            reads.spawn(self.send::<KeyCounts>(device.id(), device.count())?);
        }
        reads.join_all().await.into_iter().try_for_each(|read| read.map(drop))
    }

    fn note_count(&mut self, device: DeviceId, kind: PreKeyKind, published: &Published) {
        self.pools.insert((device, kind), PoolCount::among(&published.pools, kind).count);
    }

    /// The largest fetch: it names every device, and as many kinds as it may.
    fn fetch(
        &mut self,
        number: usize,
    ) -> Result<impl Future<Output = Result<Fetched>> + Send + use<>> {
        let others = (1..).map(PreKeyKind::KeyPackage);
        let mut kinds: Vec<_> =
            KINDS.into_iter().chain(others).take(limits::PREKEY_KINDS_MAX).collect();
        kinds.sort_unstable();
        let devices = Some(self.devices.iter().map(|device| device.id().into()).collect());
        let request = format!("{:0>1$}", self.rounds, limits::IDEMPOTENCY_KEY_MAX_BYTES);
        let fetch = Fetch { devices, kinds, ..Fetch::default() };
        let call = fetch_call(&self.user, &request.parse()?, &fetch)?;
        let name = format!("{:c>1$}", self.rounds * FETCHES + number, limits::CALLER_ID_MAX_BYTES);
        let is_committed = |fetched: &Fetched| fetched.as_of.is_none();
        Ok(self.decide(name.parse()?, name.parse()?, call, is_committed))
    }

    fn send<R>(
        &mut self,
        device: DeviceId,
        call: Call,
    ) -> Result<impl Future<Output = Result<R>> + Send + use<R>>
    where
        R: DeserializeOwned + Send + 'static,
    {
        Ok(self.decide(format!("large/{device}").parse()?, self.user.clone(), call, |_| true))
    }

    /// Sends `call` until its outcome is known. Every call is valid, so a refusal is an error.
    fn decide<R: DeserializeOwned + Send + 'static>(
        &mut self,
        caller: CallerId,
        user: UserId,
        call: Call,
        is_decided: fn(&R) -> bool,
    ) -> impl Future<Output = Result<R>> + Send + use<R> {
        let (connect, mut rng) = (Arc::clone(&self.connect), StdRng::from_rng(&mut self.rng));
        async move {
            let mut pause_max_ms = *PAUSE_MAX_MS.start();
            loop {
                let nodes = connect(&caller, Bearer::User(user.as_str()), &mut rng)?;
                match nodes.call::<R>(&call).await {
                    Ok(answer) if is_decided(&answer.reply) => return Ok(answer.reply),
                    Err(error) if final_refusal(&error).is_some() => {
                        bail!("a large request is refused: {error}")
                    }
                    Ok(_) | Err(_) => {}
                }
                sleep(Duration::from_millis(rng.random_range(1..=pause_max_ms))).await;
                pause_max_ms = (2 * pause_max_ms).min(*PAUSE_MAX_MS.end());
            }
        }
    }
}
