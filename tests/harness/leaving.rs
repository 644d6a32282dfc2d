//! Names whose users are erased, and which then get their next owners. Simulation and chaos both have some.
//!
//! A history has no erasures, so nothing here is recorded. Each name has one client that waits for every outcome,
//! and so knows what each answer must be. Its attempts that timed out may still arrive later, and must change nothing.

use std::{sync::Arc, time::Duration};

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use oncekey_api::{
    Code,
    bundle::{Fetch, Fetched},
    device::Registered,
    path,
    user::User,
};
use oncekey_client::{Call, Method, Transport as _};
use oncekey_types::{CallerId, DeviceId, PreKeyKind, UserId};
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};
use serde::de::{DeserializeOwned, IgnoredAny};
use tokio::time::sleep;

use crate::{
    large::{Clock, Connect, device::LargeDevice},
    workload::fetch_call,
};

/// So many that some are likely to move in a split.
const NAMES: usize = 3;
/// Longest pause between two steps, and before a call without an outcome is sent again.
const PAUSE_MAX_MS: u64 = 600;

/// Lets owners come and go until `is_stopped`. Fails if an erased user or key is back, or if a next owner is harmed.
pub async fn come_and_go(
    connect: Arc<Connect>,
    clock: Clock,
    seed: u64,
    is_stopped: impl Fn() -> bool,
) -> Result<()> {
    let mut rng = StdRng::seed_from_u64(seed);
    let names = (0..NAMES).map(|number| {
        let (connect, rng, is_stopped) = (&*connect, StdRng::from_rng(&mut rng), &is_stopped);
        async move {
            let user = UserId::new(format!("leaving-{number}"))?;
            let mut name = Name { user, connect, clock, rng, erased: None };
            for owner in (0..).take_while(|_| !is_stopped()) {
                let context = format!("owner {owner} of {}", name.user);
                name.own(owner).await.context(context)?;
            }
            Ok(())
        }
    });
    futures_util::future::try_join_all(names).await.map(drop)
}

struct Name<'a> {
    user: UserId,
    connect: &'a Connect,
    clock: Clock,
    rng: StdRng,
    /// The registration and the erasure of the last owner.
    erased: Option<(Call, Call)>,
}

impl Name<'_> {
    /// The life of the owner with this number.
    async fn own(&mut self, owner: u64) -> Result<()> {
        let keys = StdRng::from_rng(&mut self.rng);
        let mut device = LargeDevice::new(self.user.clone(), DeviceId(1), self.clock, keys)?;
        let register = device.register(2)?;
        let registered: Registered = self.accepted(&register, |_| true).await?;
        self.pause().await;
        if let Some((old_register, old_erase)) = self.erased.take() {
            self.accepted::<IgnoredAny>(&old_erase, |_| true).await?;
            self.refused(&old_register, Code::UserErased).await?;
        }
        let request = format!("{}-{owner}", self.user).parse()?;
        let fetch = fetch_call(&self.user, &request, &Fetch::default())?;
        let fetched = self.accepted(&fetch, |it: &Fetched| it.as_of.is_none()).await?;
        let [bundle] = &fetched.bundles[..] else { bail!("not one bundle: {fetched:?}") };
        let has_key = bundle.issued(PreKeyKind::X25519).is_some();
        ensure!(bundle.registration == registered.registration && has_key, "got {bundle:?}");

        let erase = Call { idempotency_key: Some(request), ..self.call(Method::Delete) };
        self.accepted::<IgnoredAny>(&erase, |_| true).await?;
        self.pause().await;
        self.refused(&register, Code::UserErased).await?;
        let read = self.decide(&self.call(Method::Get), |it: &User| it.as_of.is_none()).await?;
        ensure!(matches!(read, Err(Code::UnknownUser)), "after the erasure: {read:?}");
        self.erased = Some((register, erase));
        Ok(())
    }

    fn call(&self, method: Method) -> Call {
        Call::new(method, path::user(&self.user), Vec::new().into(), &self.user)
    }

    async fn accepted<R: DeserializeOwned + Send>(
        &mut self,
        call: &Call,
        is_decided: fn(&R) -> bool,
    ) -> Result<R> {
        let outcome = self.decide(call, is_decided).await?;
        outcome.map_err(|code| anyhow!("{:?} {} got {code}", call.method, call.path))
    }

    async fn refused(&mut self, call: &Call, code: Code) -> Result<()> {
        let outcome = self.decide::<IgnoredAny>(call, |_| true).await?;
        ensure!(outcome.err() == Some(code), "an old registration got {outcome:?}");
        Ok(())
    }

    /// Sends `call` until it is answered or refused.
    async fn decide<R: DeserializeOwned + Send>(
        &mut self,
        call: &Call,
        is_decided: fn(&R) -> bool,
    ) -> Result<Result<R, Code>> {
        let caller = CallerId::new(self.user.as_str())?;
        loop {
            let nodes = (self.connect)(&caller, &self.user, &mut self.rng)?.unrecorded();
            match nodes.call::<R>(call).await {
                Ok(answer) if is_decided(&answer.reply) => return Ok(Ok(answer.reply)),
                Ok(_) => {}
                Err(error) => {
                    if let Some(problem) = error.refusal() {
                        return Ok(Err(problem.code));
                    }
                }
            }
            self.pause().await;
        }
    }

    async fn pause(&mut self) {
        sleep(Duration::from_millis(self.rng.random_range(1..=PAUSE_MAX_MS))).await;
    }
}
