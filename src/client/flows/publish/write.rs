//! Publishing: register, rotate, replenish, remove.
//!
//! A write is stored with its secrets before it is sent. A write without a response is resent, byte for byte, before
//! any other. If the server refuses it as out of date, it is rebuilt with a sequence number and key ids above the
//! server's. The old write's secrets are kept, because an earlier attempt may still be accepted, or may have been
//! accepted before the cluster was restored from a backup.

use std::sync::Arc;

use oncekey_api::{
    Code,
    device::{Pool, Register, Registered, Status},
    path,
};
use oncekey_types::{RegistrationId, Seq, key::DeviceList, limits};

use super::WriteError;
use crate::{
    flows::{
        Client, Flow, ListError,
        calls::{is_key_mismatch, is_refused_with, is_unregistered},
        client::{blocking, os_random},
    },
    keystore::KeyStoreError,
    protocol::{
        DeviceListRefused, DeviceState, ListChange, Method, PendingWrite, PinnedDeviceList,
        PreparedWrite, Resync, Signing, Upload, WriteKind, WriteOutcome, refused,
    },
    transport::{Call, CallError},
};

/// One-time prekeys in the registration of a messenger. The request then has 6 kB, which takes only seconds even on the
/// slowest link.
const FIRST_PREKEYS: usize = 16;
const DAMAGED: KeyStoreError = KeyStoreError::Damaged { record: "pending write" };

/// What a write should achieve. If the servers refuse the write as out of date, a new one is built from this.
#[derive(Clone, Copy)]
pub(super) enum Intent {
    Register(Registration),
    Rotate,
    Replenish(Upload),
    ReplenishKem(Upload),
    Remove,
}

#[derive(Clone, Copy)]
pub(super) struct Registration {
    one_time_prekeys: usize,
    /// The registration that was known when this was decided.
    known: Option<RegistrationId>,
    /// The registration that the servers are expected to have under this device id.
    follows: Option<RegistrationId>,
    listing: Listing,
}

/// Whether a device with the account key adds itself to the device list when it registers, and which list it extends.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Listing {
    Unchanged,
    AddToNewest,
    /// The caller has just read the list.
    AddToPinned,
}

/// What became of a write that was delivered.
enum Submission {
    Done(Option<Pool>),
    /// The servers have refused the write as out of date, with `code`. A new attempt to register must name the
    /// `current` registration as the one that it replaces.
    OutOfDate {
        code: Option<Code>,
        current: Option<RegistrationId>,
        /// The last write of the device, if the refusal names it.
        last: Option<Seq>,
    },
}

impl Client {
    /// Registers the device if it is not registered, and fills its pool up to
    /// `one_time_prekeys`, at most [`POOL_MAX`](limits::POOL_MAX). It publishes as many one-time KEM prekeys, but no
    /// more than [configured](crate::Config::one_time_kem_prekeys). The call is idempotent.
    pub async fn publish(&self, one_time_prekeys: usize) -> Result<Registered, WriteError> {
        let _writing = self.lock_writes().await?;
        let registered = self.publish_as(one_time_prekeys, Listing::AddToNewest).await?;
        // Fetch a first proof now. From then on, the device notices forged lists of its user in the transparency log.
        self.check_lists().await?;
        Ok(registered)
    }

    /// Registers the device with a few one-time prekeys, unless it is registered. The caller has just read the own user's
    /// device list, and fills the pools next. Returns the pool if the device has never written before.
    pub(crate) async fn register(&self) -> Result<Option<Pool>, WriteError> {
        let _writing = self.lock_writes().await?;
        let is_new = self.state().await?.seq == Seq(0);

        let one_time_prekeys = self.pool_target().min(FIRST_PREKEYS);
        let (registered, _) =
            self.ensure_registered(one_time_prekeys, Listing::AddToPinned).await?;
        Ok(is_new.then_some(registered.pool))
    }

    pub(crate) fn pool_target(&self) -> usize {
        usize::try_from(self.config.pool.target).unwrap_or(limits::POOL_MAX)
    }

    /// Publishes while the caller holds the write lock.
    pub(super) fn publish_as(
        &self,
        one_time_prekeys: usize,
        listing: Listing,
    ) -> Flow<'_, Registered, WriteError> {
        Box::pin(async move {
            let target = one_time_prekeys.min(limits::POOL_MAX);
            let (mut registered, kem_count) =
                self.ensure_registered(target.min(limits::UPLOAD_MAX), listing).await?;
            self.fill(target, &mut registered.pool).await?;
            self.fill_kem(kem_count, target).await?;
            self.drop_expired_secrets().await?;
            Ok(registered)
        })
    }

    /// Returns the registration, and how many one-time KEM prekeys it has.
    async fn ensure_registered(
        &self,
        one_time_prekeys: usize,
        listing: Listing,
    ) -> Result<(Registered, u32), WriteError> {
        let before = self.state().await?;
        self.resend_pending().await?;
        let known = self.state().await?.registration;
        match self.check_and_repair(before.epoch).await {
            Ok(Some(shown)) => {
                let Status { registration, pool, .. } = shown.server;
                return Ok((Registered { registration, pool }, shown.kem_count()));
            }
            Ok(None) | Err(WriteError::Forgotten) => {}
            Err(error) => return Err(error),
        }
        // In a restored cluster, a new device would otherwise make and upload all its keys twice.
        if known.is_none()
            && let Some(epoch) = self.transport.epoch()
        {
            self.enter_epoch(epoch).await?;
        }
        let register = Registration { one_time_prekeys, known, follows: None, listing };
        let pool = self.write_pool(Intent::Register(register)).await?;
        let registration = self.state().await?.registration.ok_or(KeyStoreError::Stale)?;
        Ok((Registered { registration, pool }, 0))
    }

    /// Registers in place of the device's `current` registration, which replaces its signed prekey and empties its pools.
    pub(super) async fn replace_registration(
        &self,
        current: RegistrationId,
    ) -> Result<(), WriteError> {
        let known = self.state().await?.registration;
        let register = Registration {
            one_time_prekeys: 0,
            known,
            follows: Some(current),
            listing: Listing::Unchanged,
        };
        self.write(Intent::Register(register)).await.map(drop)
    }

    /// Registers a device that the servers do not know, with empty pools, and returns whether they have accepted it.
    ///
    /// Servers remember the last sequence number of a device that they have removed. This write has the lowest one, so
    /// they accept it only if they have no record of the device at all.
    pub(super) async fn register_unless_removed(
        &self,
        list: Option<&PinnedDeviceList>,
    ) -> Result<bool, WriteError> {
        let state = self.state().await?;
        let Some(registration) = state.registration else { return Ok(false) };
        let as_new = DeviceState { seq: Seq(0), ..state.clone() };
        let list = list.map(PinnedDeviceList::to_wire);
        let mut prepared = {
            let at = Signing {
                now: self.now(),
                lifetimes: &self.config.lifetimes,
                rng: &mut os_random(),
            };
            self.device.register(&as_new, None, 0, list, at)?
        };
        prepared.after = state.seq;
        let write = prepared.write.clone();
        self.run_on_store(move |store| store.stage(&prepared)).await?;
        match self.deliver(&state, &write).await {
            // In the second case, another process has registered the device.
            Ok(Submission::Done(_) | Submission::OutOfDate { current: Some(_), .. }) => {
                return Ok(true);
            }
            Ok(Submission::OutOfDate { code: Some(Code::StaleSeq), last, .. }) => {
                // A new registration would hide that this key store is an old copy.
                if last > Some(self.run_on_store(|store| store.written()).await?) {
                    return Err(WriteError::KeyStoreRolledBack);
                }
            }
            Ok(Submission::OutOfDate { .. }) => return Err(WriteError::OutOfDate { attempts: 1 }),
            Err(WriteError::Call(error)) if is_refused_with(&error, &[Code::UserErased]) => {}
            Err(error) => return Err(error),
        }
        self.run_on_store(move |store| store.note_removed(registration)).await?;
        Ok(false)
    }

    /// Rotates the signed prekey and the last-resort KEM prekey now, as [`maintain`](Self::maintain) does when they are
    /// due. Their secrets are [kept for a while](crate::config::Lifetimes::retain_for_s), for messages that are on their way.
    pub async fn rotate(&self) -> Result<Pool, WriteError> {
        let _writing = self.lock_writes().await?;
        self.resend_pending().await?;
        let pool = self.write_pool(Intent::Rotate).await?;
        self.drop_expired_secrets().await?;
        Ok(pool)
    }

    /// Fills the pools up to `target` one-time prekeys, within the same limits as [`publish`](Self::publish).
    #[doc(hidden)]
    pub async fn replenish(&self, target: usize) -> Result<Pool, WriteError> {
        let _writing = self.lock_writes().await?;
        self.resend_pending().await?;
        let shown = self.own_status().await?;
        let mut pool = shown.server.pool;
        self.fill(target.min(limits::POOL_MAX), &mut pool).await?;
        self.fill_kem(shown.kem_count(), target).await?;
        Ok(pool)
    }

    /// Removes the device and its public keys from the servers. Its secrets stay in the key store. Succeeds also if the
    /// device was not registered.
    #[doc(hidden)]
    pub async fn remove(&self) -> Result<(), WriteError> {
        let _writing = self.lock_writes().await?;
        self.resend_pending().await?;
        self.write(Intent::Remove).await.map(drop)
    }

    pub(crate) async fn state(&self) -> Result<DeviceState, KeyStoreError> {
        self.run_on_store(|store| store.state()).await
    }

    /// Deletes the secrets that are over the limits or too old. It asks no server.
    pub(crate) async fn drop_expired_secrets(&self) -> Result<(), KeyStoreError> {
        let lifetimes = self.config.lifetimes;
        self.run_on_store(move |store| store.purge(&lifetimes)).await
    }

    /// Adds one-time prekeys until the pool has `target`, or stops when others keep taking them.
    pub(super) async fn fill(&self, target: usize, pool: &mut Pool) -> Result<(), WriteError> {
        for _ in 0..=limits::POOL_MAX / limits::UPLOAD_MAX {
            let count = usize::try_from(pool.count).unwrap_or(usize::MAX);
            let missing = target.saturating_sub(count);
            if missing == 0 {
                break;
            }
            let upload = Intent::Replenish(Upload::Add(missing.min(limits::UPLOAD_MAX)));
            *pool = match self.write_pool(upload).await {
                // The pool has more keys than its last count said.
                Err(WriteError::Call(error)) if is_refused_with(&error, &[Code::PoolFull]) => break,
                written => written?,
            };
        }
        Ok(())
    }

    /// Resends the pending write, if an earlier call or process got no response to it.
    pub(super) async fn resend_pending(&self) -> Result<(), WriteError> {
        let state = self.state().await?;
        let Some(write) = &state.pending else { return Ok(()) };
        match self.deliver(&state, write).await {
            // The caller of this write is gone, so its refusal must not fail the current call.
            Ok(_) | Err(WriteError::Call(CallError::Refused { .. })) => Ok(()),
            Err(error) => Err(error),
        }
    }

    pub(super) async fn write_pool(&self, intent: Intent) -> Result<Pool, WriteError> {
        self.write(intent).await?.ok_or_else(|| KeyStoreError::Stale.into())
    }

    /// Builds a write, stores it, sends it and stores its outcome. Retries if it was out of date, or if another
    /// process was faster.
    pub(super) async fn write(&self, mut intent: Intent) -> Result<Option<Pool>, WriteError> {
        let mut attempts = 0;
        while attempts < limits::RESYNCS_MAX {
            let state = self.state().await?;
            if let Intent::Register(register) = intent
                && state.registration != register.known
            {
                // Another process has registered the device.
                return Ok(Some(self.own_status().await?.server.pool));
            }
            let prepared = self.prepare(intent, &state).await?;
            let write = prepared.write.clone();
            match self.run_on_store(move |store| store.stage(&prepared)).await {
                Err(KeyStoreError::Stale) => {
                    self.resend_pending().await?;
                    // The write of the other process may have filled the pool.
                    match intent {
                        Intent::Replenish(_) => {
                            return Ok(Some(self.own_status().await?.server.pool));
                        }
                        Intent::ReplenishKem(_) => {
                            let shown = self.own_status().await?.kem_pool;
                            if shown.is_some_and(|pool| !self.is_kem_pool_low(&pool)) {
                                return Ok(shown);
                            }
                        }
                        Intent::Register(_) | Intent::Rotate | Intent::Remove => {}
                    }
                    continue;
                }
                staged => staged?,
            }
            match self.deliver(&state, &write).await? {
                Submission::Done(pool) => return Ok(pool),
                Submission::OutOfDate { current, .. } => {
                    if let Intent::Register(register) = &mut intent {
                        register.follows = current;
                        if register.listing == Listing::AddToPinned {
                            register.listing = Listing::AddToNewest;
                        }
                    }
                }
            }
            attempts += 1;
        }
        Err(WriteError::OutOfDate { attempts })
    }

    async fn prepare(
        &self,
        intent: Intent,
        state: &DeviceState,
    ) -> Result<PreparedWrite, WriteError> {
        let device_list = match intent {
            Intent::Register(register) => self.next_device_list(register.listing).await?,
            _ => None,
        };
        let device = Arc::clone(&self.device);
        let state = state.clone();
        let lifetimes = self.config.lifetimes;
        let now = self.now();
        // Making and signing hundreds of keys would hold up the caller's thread.
        let prepared = blocking(move || {
            let at = Signing { now, lifetimes: &lifetimes, rng: &mut os_random() };
            Ok(match intent {
                Intent::Register(register) => device.register(
                    &state,
                    register.follows,
                    register.one_time_prekeys,
                    device_list,
                    at,
                ),
                Intent::Rotate => device.rotate(&state, at),
                Intent::Replenish(upload) => device.upload(&state, upload, at.rng),
                Intent::ReplenishKem(upload) => device.upload_kem(&state, upload, at.rng),
                Intent::Remove => device.remove(&state),
            })
        });
        Ok(prepared.await??)
    }

    /// The user's next device list, when this device has the account key and is not in it.
    async fn next_device_list(&self, listing: Listing) -> Result<Option<DeviceList>, WriteError> {
        if self.device.account().is_none() {
            return Ok(None);
        }
        let current = match listing {
            Listing::Unchanged => return Ok(None),
            Listing::AddToNewest => self.own_device_list().await?,
            Listing::AddToPinned => self.pinned_list(self.user()).await?,
        };
        let change = ListChange::Add(Box::new(self.listed()));
        match self.device.next_device_list(current.as_ref(), &change) {
            // Its user has accepted another account key, so another device has to add this one.
            Err(DeviceListRefused::AccountChanged) => Ok(None),
            next => Ok(next.map_err(ListError::from)?.as_ref().map(PinnedDeviceList::to_wire)),
        }
    }

    /// Sends a stored write and stores what became of it.
    async fn deliver(
        &self,
        state: &DeviceState,
        write: &PendingWrite,
    ) -> Result<Submission, WriteError> {
        let call = self.call_of(write);
        let reply = match write.kind {
            WriteKind::Register => self.transport.call(&call).await.map(|response| {
                let Registered { registration, pool } = response.reply;
                (WriteOutcome::Registered(registration), Some(pool))
            }),
            WriteKind::Rotate | WriteKind::Replenish => {
                let response = self.transport.call::<Pool>(&call).await;
                response.map(|response| (WriteOutcome::Accepted, Some(response.reply)))
            }
            WriteKind::Remove => match self.transport.call::<()>(&call).await {
                // Without a token, a server does not say that there is no device.
                Err(error) if !is_unregistered(&error) && !is_key_mismatch(&error) => Err(error),
                Ok(_) | Err(_) => Ok((WriteOutcome::Unregistered, None)),
            },
        };
        match reply {
            Ok((outcome, pool)) => {
                if write.kind == WriteKind::Register {
                    self.pin_registered_list(write).await?;
                }
                self.settle(write, outcome).await?;
                Ok(Submission::Done(pool))
            }
            Err(error) => self.settle_refusal(state, write, error).await,
        }
    }

    /// Pins the device list of an accepted registration, so that the device can upload exactly this list again if the
    /// servers lose it.
    async fn pin_registered_list(&self, write: &PendingWrite) -> Result<(), KeyStoreError> {
        let Register { device_list, epoch, .. } =
            serde_json::from_slice(&write.body).map_err(|_| DAMAGED)?;
        let Some(list) = device_list else { return Ok(()) };
        let list = PinnedDeviceList::from_wire(&list, self.user()).map_err(|_| DAMAGED)?;
        let user = self.user().clone();
        let now = self.now();
        match self
            .run_on_store(move |store| store.pin_own_device_list(&user, &list, epoch, now))
            .await
        {
            // A newer list was pinned while the write waited for its answer.
            Err(KeyStoreError::Stale) => Ok(()),
            pinned => pinned,
        }
    }

    async fn settle_refusal(
        &self,
        state: &DeviceState,
        write: &PendingWrite,
        error: CallError,
    ) -> Result<Submission, WriteError> {
        let CallError::Refused { .. } = error else {
            // The write may have been accepted, or may still be, so it stays pending.
            return Err(error.into());
        };
        let unexplained = WriteOutcome::Refused(Resync::default());
        let (outcome, mut is_out_of_date) =
            error.refusal().map_or((unexplained, false), |problem| refused(state, problem));
        let epoch = self.transport.epoch();
        self.settle(write, outcome).await?;
        if let Some(problem) = error.refusal()
            && problem.code == Code::EpochChanged
        {
            let epoch = epoch.or(problem.extensions.epoch).unwrap_or(state.epoch);
            self.enter_epoch(epoch).await?;
            is_out_of_date = epoch != state.epoch;
        }
        if !is_out_of_date {
            return Err(error.into());
        }
        tracing::info!(kind = ?write.kind, "a write was out of date and is made again");
        let current = match write.kind {
            WriteKind::Register => self.own_registration().await?,
            WriteKind::Rotate | WriteKind::Replenish | WriteKind::Remove => None,
        };
        // The refusal names only one conflict, while the status has all the counters that the device must skip past.
        if let Ok(shown) = self.status().await {
            let used = Resync::of_status(&shown.server, shown.kem_pool).bounded(state);
            self.run_on_store(move |store| store.resync(&used)).await?;
        }
        let code = error.refusal().map(|problem| problem.code);
        let last = error.refusal().and_then(|problem| problem.extensions.seq);
        Ok(Submission::OutOfDate { code, current, last })
    }

    async fn settle(
        &self,
        write: &PendingWrite,
        outcome: WriteOutcome,
    ) -> Result<(), KeyStoreError> {
        let now = self.now();
        let write = write.clone();
        self.run_on_store(move |store| store.settle(&write, &outcome, now)).await
    }

    fn call_of(&self, write: &PendingWrite) -> Call {
        let user = self.user();
        let device = self.address().device();
        let (method, path) = match write.kind {
            WriteKind::Register => (Method::Put, path::device(user, device)),
            WriteKind::Rotate => (Method::Put, path::signed_prekey(user, device)),
            WriteKind::Replenish => (Method::Post, path::one_time_prekeys(user, device)),
            WriteKind::Remove => (Method::Delete, path::remove_device(user, device, write.seq)),
        };
        self.signed_call(method, path, write.body.clone().into())
    }
}
