//! Names whose users are erased, and which then get their next owners. Simulation and chaos both
//! have some. Each owner also replaces an access key while a contact fetches with it, and publishes
//! used keys again while the cluster sweeps those of earlier owners.
//!
//! A history has neither erasures nor access keys, so nothing here is recorded. Each name has one
//! client that waits for every outcome, and so knows what each answer must be. Its attempts that
//! timed out may still arrive later, and must change nothing.

use std::{sync::Arc, time::Duration};

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use oncekey_api::{
    Code, Problem,
    bundle::{Fetch, Fetched},
    keys::Published,
    path,
    user::{ERASURE_TIME, User},
};
use oncekey_client::internal::{Call, Credentials, Method};
use oncekey_types::{
    AccessKey, CallerId, DeviceId, IdempotencyKey, InstallationId, PreKeyKind, UserId,
};
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};
use serde::de::{DeserializeOwned, IgnoredAny};
use serde_json::Value;
use tokio::time::sleep;

use crate::{
    accounts::Bearer,
    large::{Clock, Connect, device::LargeDevice},
    workload::{RetryWindow, fetch_call, final_refusal},
};

/// Enough that some are likely to move in a split.
const NAMES: usize = 3;
/// Longest pause between two steps, and before a call without an outcome is sent again.
const PAUSE_MAX_MS: u64 = 600;
/// Anonymous callers get only half of a rationed pool, which must be enough for three fetches.
const REGISTERED_KEYS: usize = 8;
/// One in so many owners has hundreds of keys, so that some sweeps need several commands.
const LARGE_EVERY: u32 = 8;
/// The full uploads of such an owner.
const LARGE_UPLOADS: usize = 3;
/// An erasure without a time takes that of the cluster, which is further ahead only if most clocks
/// are wrong.
const AHEAD_MAX: Duration = Duration::from_secs(5);

/// Lets owners come and go until `is_stopped`. Fails if an erased user or key is back, or if a next
/// owner is harmed.
pub async fn come_and_go(
    connect: Arc<Connect>,
    clock: Clock,
    retry_window: RetryWindow,
    is_authenticated: bool,
    seed: u64,
    is_stopped: impl Fn() -> bool,
) -> Result<()> {
    let mut rng = StdRng::seed_from_u64(seed);
    let names = (0..NAMES).map(|number| {
        let (connect, rng, is_stopped) = (&*connect, StdRng::from_rng(&mut rng), &is_stopped);
        async move {
            let user = UserId::new(format!("leaving-{number}"))?;
            let mut name =
                Name { user, connect, clock, retry_window, is_authenticated, rng, erased: None };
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
    retry_window: RetryWindow,
    is_authenticated: bool,
    rng: StdRng,
    erased: Option<ErasedOwner>,
}

/// What the last owner of a name has left behind.
struct ErasedOwner {
    register: Call,
    erase: Call,
    access_key: AccessKey,
    /// A write of an access key that has its time, and has not been sent yet.
    unsent: Call,
}

impl Name<'_> {
    /// The life of the owner with this number.
    async fn own(&mut self, owner: u64) -> Result<()> {
        let keys = StdRng::from_rng(&mut self.rng);
        let mut device = LargeDevice::new(self.user.clone(), DeviceId(1), self.clock, keys)?;
        let Some(registered) = self.register(&mut device).await? else { return self.rename(owner) };
        let register = registered.map_err(|code| anyhow!("the registration got {code}"))?;
        if self.rng.random_ratio(1, LARGE_EVERY) {
            for _ in 0..LARGE_UPLOADS {
                let upload = device.upload(PreKeyKind::X25519, false)?;
                self.accepted::<IgnoredAny>(&upload, |_| true).await?;
            }
        }
        self.pause().await;

        if let Some(erased) = self.erased.take() {
            let again = self.decide::<IgnoredAny>(&erased.erase, |_| true).await?;
            let is_refused =
                matches!(code(&again), Some(Code::StaleWrite | Code::IdempotencyKeyReused));
            ensure!(is_refused, "the erasure of the last owner got {again:?}");
            self.expect_old_signer_refused(&erased.register).await?;
            self.expect_old_signer_refused(&erased.unsent).await?;
            let read = anonymous(&self.call(Method::Get), erased.access_key);
            self.expect_access_key_refused(&read).await?;
        }

        let request = format!("{}-{owner:022}", self.user).parse()?;
        let fetch = fetch_call(&self.user, &request, &Fetch::default())?;
        let fetched = self.accepted(&fetch, |reply: &Fetched| reply.as_of.is_none()).await?;
        let [bundle] = &fetched.bundles[..] else { bail!("not one bundle: {fetched:?}") };
        self.check_prekey(&fetched, 1)?;
        let key = self.replace_access_key(&mut device, bundle.installation, &fetch).await?;
        self.expect_keys_skipped(&mut device, &register).await?;
        let unsent = device.put_access_key(&AccessKey::from_bytes(self.rng.random()))?;

        let erase = self.erase(request).await?;
        self.pause().await;
        self.refused(&register, Code::StaleWrite).await?;
        let read =
            self.decide(&self.call(Method::Get), |reply: &User| reply.as_of.is_none()).await?;
        ensure!(code(&read) == Some(Code::UnknownUser), "after the erasure: {read:?}");
        self.expect_access_key_refused(&anonymous(&fetch, key)).await?;

        let Some(again) = self.register(&mut device).await? else { return self.rename(owner) };
        ensure!(matches!(again, Err(Code::UserErased)), "an erased device got {again:?}");
        self.erased = Some(ErasedOwner { register, erase, access_key: key, unsent });
        Ok(())
    }

    /// Erases the owner with this idempotency `key`, with the time of a clock that may be wrong, or
    /// with both. Returns the first attempt.
    async fn erase(&mut self, key: IdempotencyKey) -> Result<Call> {
        let mut erase = self.call(Method::Delete);
        let plain = erase.path.clone();
        let at = |time: u64| format!("{plain}?{ERASURE_TIME}={time}");
        if self.rng.random_ratio(2, 3) {
            erase.path =
                at((self.clock)().0.saturating_add_signed(self.rng.random_range(-9000..2000)));
        }
        erase.idempotency_key = (erase.path == plain || self.rng.random()).then_some(key);

        // Nobody else registers the name, so a refusal means that no attempt was applied. A name that
        // was erased very often needs a time.
        if let Err(problem) = self.decide::<IgnoredAny>(&erase, |_| true).await? {
            let time = match problem.code {
                Code::StaleWrite => problem.extensions.time.context("a stale write got no time")?,
                Code::MalformedQuery if erase.path == plain => (self.clock)(),
                _ => bail!("an erasure got {problem}"),
            };
            let repeated = Call { path: at(time.0), ..erase.clone() };
            self.accepted::<IgnoredAny>(&repeated, |_| true).await?;
        }
        Ok(erase)
    }

    /// Registers `device` with a time after the last erasure, and returns that call or its refusal.
    /// Returns `None` if wrong clocks have put the erasure far into the future.
    async fn register(&mut self, device: &mut LargeDevice) -> Result<Option<Result<Call, Code>>> {
        loop {
            let register = device.register(REGISTERED_KEYS)?;
            let Err(problem) = self.decide::<IgnoredAny>(&register, |_| true).await? else {
                return Ok(Some(Ok(register)));
            };
            if problem.code != Code::StaleWrite {
                return Ok(Some(Err(problem.code)));
            }

            let earliest = problem.extensions.time.context("a stale write got no time")?;
            if earliest.since((self.clock)()) > AHEAD_MAX {
                return Ok(None);
            }
            self.pause().await;
        }
    }

    /// Gives up a name that nobody can register for now, and continues with a new one.
    fn rename(&mut self, owner: u64) -> Result<()> {
        self.user = UserId::new(format!("leaving-{owner}-{:x}", self.rng.random::<u32>()))?;
        self.erased = None;
        Ok(())
    }

    /// Publishes the keys of `register` again, most of which were handed out. The sweep of an
    /// earlier owner must not have deleted what the cluster remembers of them.
    async fn expect_keys_skipped(
        &mut self,
        device: &mut LargeDevice,
        register: &Call,
    ) -> Result<()> {
        let again = device.publish_again(register)?;
        let published: Published = self.accepted(&again, |_| true).await?;
        ensure!(published.added == 0, "used keys were added again: {published:?}");
        Ok(())
    }

    /// Sets an access key and replaces it, around an anonymous `fetch` and its retries. The pool
    /// has given one key before. Returns the new access key.
    async fn replace_access_key(
        &mut self,
        device: &mut LargeDevice,
        installation: InstallationId,
        fetch: &Call,
    ) -> Result<AccessKey> {
        let [old, new] = [(); 2].map(|()| AccessKey::from_bytes(self.rng.random()));
        let put_old = device.put_access_key(&old)?;
        self.accepted::<()>(&put_old, |_| true).await?;
        self.expect_prekey(&anonymous(fetch, old), 2).await?;
        let put_late = device.put_access_key(&old)?;
        self.accepted::<()>(&device.put_access_key(&new)?, |_| true).await?;
        // Without a pause, so that some replicas still have the old key.
        self.expect_access_key_refused(&anonymous(fetch, old)).await?;
        self.expect_access_key_refused(&anonymous(&self.call(Method::Get).allowing_stale(), old))
            .await?;
        self.refused(&put_old, Code::StaleWrite).await?;
        self.refused(&put_late, Code::StaleWrite).await?;
        self.expect_prekey(&anonymous(fetch, new), 2).await?;
        let next = Some(format!("next-{:022}", installation.0).parse()?);
        self.expect_prekey(&Call { idempotency_key: next, ..anonymous(fetch, new) }, 3).await?;
        Ok(new)
    }

    async fn expect_prekey(&mut self, fetch: &Call, id: u32) -> Result<()> {
        let fetched = self.accepted(fetch, |reply: &Fetched| reply.as_of.is_none()).await?;
        self.check_prekey(&fetched, id)
    }

    fn check_prekey(&self, fetched: &Fetched, id: u32) -> Result<()> {
        if self.retry_window == RetryWindow::Short {
            return Ok(());
        }
        let issued = fetched.bundles.first().and_then(|bundle| bundle.issued(PreKeyKind::X25519));
        ensure!(issued.map(|key| key.id.0) == Some(id), "not the prekey {id}: {fetched:?}");
        Ok(())
    }

    /// Fails unless the access key of `call` is refused. A replica without a quorum may still take
    /// it.
    async fn expect_access_key_refused(&mut self, call: &Call) -> Result<()> {
        let outcome = self.decide(call, |reply: &Value| reply["as_of"].is_null()).await?;
        ensure!(
            code(&outcome) == Some(Code::AccessKeyInvalid),
            "an old access key got {outcome:?}"
        );
        Ok(())
    }

    fn call(&self, method: Method) -> Call {
        Call::new(method, path::user(&self.user), Vec::new().into(), Credentials::Token)
    }

    async fn accepted<R: DeserializeOwned + Send>(
        &mut self,
        call: &Call,
        is_decided: fn(&R) -> bool,
    ) -> Result<R> {
        let outcome = self.decide(call, is_decided).await?;
        outcome.map_err(|problem| anyhow!("{:?} {} got {problem}", call.method, call.path))
    }

    async fn refused(&mut self, call: &Call, expected: Code) -> Result<()> {
        let outcome = self.decide::<IgnoredAny>(call, |_| true).await?;
        ensure!(code(&outcome) == Some(expected), "an old write of {} got {outcome:?}", call.path);
        Ok(())
    }

    /// Fails unless a write that an erased device has signed is refused. With authentication, the
    /// next owner's key is checked before the time.
    async fn expect_old_signer_refused(&mut self, call: &Call) -> Result<()> {
        let outcome = self.decide::<IgnoredAny>(call, |_| true).await?;
        let is_refused = match code(&outcome) {
            Some(Code::StaleWrite) => true,
            Some(Code::RequestSignatureInvalid) => self.is_authenticated,
            _ => false,
        };
        ensure!(is_refused, "a write of an erased device got {outcome:?}");
        Ok(())
    }

    /// Sends `call` until it is answered or refused.
    async fn decide<R: DeserializeOwned + Send>(
        &mut self,
        call: &Call,
        is_decided: fn(&R) -> bool,
    ) -> Result<Result<R, Problem>> {
        let caller = CallerId::new(self.user.as_str())?;
        loop {
            let bearer = match call.method {
                Method::Delete => Bearer::Eraser,
                _ => Bearer::User(self.user.as_str()),
            };
            let nodes = (self.connect)(&caller, bearer, &mut self.rng)?.unrecorded();
            match nodes.call::<R>(call).await {
                Ok(answer) if is_decided(&answer.reply) => return Ok(Ok(answer.reply)),
                Ok(_) => {}
                Err(error) => {
                    if let Some(problem) = final_refusal(&error) {
                        return Ok(Err(problem.clone()));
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

fn code<R>(outcome: &Result<R, Problem>) -> Option<Code> {
    outcome.as_ref().err().map(|problem| problem.code)
}

fn anonymous(call: &Call, key: AccessKey) -> Call {
    Call { credentials: Credentials::AccessKey(key), ..call.clone() }
}
