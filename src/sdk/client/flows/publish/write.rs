//! Sends the requests that change the device's keys on the servers (*writes*), so that neither a
//! crash nor a lost reply loses a secret.
//!
//! A write is first *staged*: it is stored in the key store as pending, with its secrets. Then it
//! is sent, and finally *settled* by storing its outcome. A write without a response stays pending,
//! and is resent byte for byte before any other.
//!
//! If the servers refuse a write as out of date, a new one is built, with a sequence number and key
//! ids above theirs. The refused write's secrets are kept, because its keys may reach senders
//! anyway. An earlier attempt may still be on its way, or may have been accepted before the cluster
//! was restored from a backup.

use std::sync::Arc;

use oncekey_api::{
    Code,
    device::{Pool, Register, Registered},
    path,
};
use oncekey_http::{Call, CallError, Method};
use oncekey_trust::protocol::{DeviceListRefused, ListChange, PinnedDeviceList};
use oncekey_types::{RegistrationId, Seq, key::DeviceList, limits};

use super::{WriteError, own_list, status};
use crate::{
    flows::{
        Core, ListError, blocking,
        calls::{is_key_mismatch, is_refused_with, is_unregistered},
        os_random,
    },
    keystore::KeyStoreError,
    protocol::{
        DeviceState, PendingWrite, PreparedWrite, Resync, Signing, Upload, WriteKind, WriteOutcome,
        refused,
    },
};

const DAMAGED: KeyStoreError = KeyStoreError::Damaged { record: "pending write" };

/// What a write should achieve. If the servers refuse the write as out of date, a new one is built
/// from this.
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
    pub(super) one_time_prekeys: usize,
    /// The registration in the key store when the caller decided to register. If that changes,
    /// another process has registered the device.
    pub(super) known: Option<RegistrationId>,
    /// The registration that the servers are expected to have under this device id.
    pub(super) follows: Option<RegistrationId>,
    pub(super) listing: Listing,
}

/// Whether a device with the account key adds itself to the device list when it registers, and
/// which list it extends.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Listing {
    Unchanged,
    AddToNewest,
    /// Extends the pinned list without a lookup, because the caller has just made one.
    AddToPinned,
}

/// What became of a write that was delivered.
enum Submission {
    Done(Option<Pool>),
    /// The servers have refused the write as out of date, with `code`. A new attempt to register
    /// must name the `current` registration as the one that it replaces.
    OutOfDate {
        code: Option<Code>,
        current: Option<RegistrationId>,
        /// The sequence number of the device's last accepted write, if the refusal names it.
        last: Option<Seq>,
    },
}

/// The only way to write the device's keys to the servers. It holds the publisher's write lock,
/// because the key store keeps only one pending write. That lock covers only this process; a
/// conflict with another process makes `stage` fail with [`KeyStoreError::Stale`].
pub(crate) struct Writer<'a> {
    pub(super) core: &'a Core,
    pub(super) _lock: tokio::sync::MutexGuard<'a, ()>,
}

impl Writer<'_> {
    /// Registers a device that the servers do not know, with empty pools, and returns whether they
    /// have accepted it.
    ///
    /// Servers remember the last sequence number of a device that was removed, and accept only
    /// higher ones. This write has the number 1. So it succeeds if the servers have lost the
    /// device, and fails if the device was removed on purpose.
    pub(super) async fn register_unless_removed(
        &self,
        list: Option<&PinnedDeviceList>,
    ) -> Result<bool, WriteError> {
        let state = self.core.state().await?;
        let Some(registration) = state.registration else { return Ok(false) };

        // Build the write as if it were the device's first, but stage it against the real state.
        let as_new = DeviceState { seq: Seq(0), ..state.clone() };
        let list = list.map(PinnedDeviceList::to_wire);
        let mut prepared = {
            let at = Signing {
                now: self.core.now(),
                lifetimes: &self.core.config.lifetimes,
                rng: &mut os_random(),
            };
            self.core.device.register(&as_new, None, 0, list, at)?
        };
        prepared.after = state.seq;
        let write = prepared.write.clone();
        self.core.run_on_store(move |store| store.stage(&prepared)).await?;

        match self.deliver(&state, &write).await {
            // If the write is out of date because a registration exists, another process has
            // registered the device.
            Ok(Submission::Done(_) | Submission::OutOfDate { current: Some(_), .. }) => {
                return Ok(true);
            }
            Ok(Submission::OutOfDate { code: Some(Code::StaleSeq), last, .. }) => {
                // If the servers remember a write that this key store never made, the key store is
                // an old copy. Report that instead of recording a removal, after which the device
                // could register again and nobody would notice the old copy.
                if last > Some(self.core.run_on_store(|store| store.written()).await?) {
                    return Err(WriteError::KeyStoreRolledBack);
                }
            }
            Ok(Submission::OutOfDate { .. }) => return Err(WriteError::OutOfDate { attempts: 1 }),
            Err(WriteError::Call(error)) if is_refused_with(&error, &[Code::UserErased]) => {}
            Err(error) => return Err(error),
        }

        // The servers know that the device was removed, or that its user was erased.
        self.core.run_on_store(move |store| store.note_removed(registration)).await?;
        Ok(false)
    }

    /// Resends the pending write, if an earlier call or process got no response to it.
    pub(super) async fn resend_pending(&self) -> Result<(), WriteError> {
        let state = self.core.state().await?;
        let Some(write) = &state.pending else { return Ok(()) };
        match self.deliver(&state, write).await {
            // The caller of this write is gone, so its refusal must not fail the current call.
            Ok(_) | Err(WriteError::Call(CallError::Refused { .. })) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Like [`resend_pending`](Self::resend_pending), but abandons a pending upload for which the
    /// servers have no space, so that it cannot hold up a rotation or a removal. `resend_pending`
    /// keeps such an upload, so that retries do not generate new keys each time.
    pub(super) async fn resend_or_drop_pending(&self) -> Result<(), WriteError> {
        let pending = self.core.state().await?.pending;
        let upload = pending.filter(|write| write.kind == WriteKind::Replenish);
        match (self.resend_pending().await, upload) {
            (Err(WriteError::Call(error)), Some(upload)) if error.is_out_of_space() => {
                Ok(self.record_outcome(&upload, WriteOutcome::Refused(Resync::default())).await?)
            }
            (result, _) => result,
        }
    }

    /// Like [`write`](Self::write), for the intents whose reply is a pool, which are all except
    /// `Remove`.
    pub(super) async fn write_pool(&self, intent: Intent) -> Result<Pool, WriteError> {
        self.write(intent).await?.ok_or_else(|| KeyStoreError::Stale.into())
    }

    /// Builds a write, stores it, sends it and stores its outcome. Retries if it was out of date,
    /// or if another process was faster.
    pub(super) async fn write(&self, mut intent: Intent) -> Result<Option<Pool>, WriteError> {
        let mut attempts = 0;
        while attempts < limits::RESYNCS_MAX {
            let state = self.core.state().await?;
            if let Intent::Register(register) = intent
                && state.registration != register.known
            {
                // Another process has registered the device.
                return Ok(Some(status::of_this_installation(self.core).await?.server.pool));
            }

            // Store the write with its secrets before any server sees it.
            let prepared = self.prepare(intent, &state).await?;
            let write = prepared.write.clone();
            match self.core.run_on_store(move |store| store.stage(&prepared)).await {
                Err(KeyStoreError::Stale) => {
                    // Another process has staged a write since we read the state. Complete that
                    // write first.
                    self.resend_pending().await?;

                    // The write of the other process may have filled the pool.
                    match intent {
                        Intent::Replenish(_) => {
                            let shown = status::of_this_installation(self.core).await?;
                            return Ok(Some(shown.server.pool));
                        }
                        Intent::ReplenishKem(_) => {
                            let shown = status::of_this_installation(self.core).await?.kem_pool;
                            if shown.is_some_and(|pool| !status::is_kem_pool_low(self.core, &pool))
                            {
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
                    // The next attempt replaces the registration that the servers really have, and
                    // reads the device list again.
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

    /// Generates and signs the keys for `intent`. Nothing is stored yet.
    async fn prepare(
        &self,
        intent: Intent,
        state: &DeviceState,
    ) -> Result<PreparedWrite, WriteError> {
        let device_list = match intent {
            Intent::Register(register) => self.next_device_list(register.listing).await?,
            _ => None,
        };

        let device = Arc::clone(&self.core.device);
        let state = state.clone();
        let lifetimes = self.core.config.lifetimes;
        let now = self.core.now();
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

    /// If this device has the account key and is not on its user's list, returns the next list,
    /// which adds this device.
    async fn next_device_list(&self, listing: Listing) -> Result<Option<DeviceList>, WriteError> {
        if self.core.device.account().is_none() {
            return Ok(None);
        }

        let current = match listing {
            Listing::Unchanged => return Ok(None),
            Listing::AddToNewest => own_list::newest(self.core).await?,
            Listing::AddToPinned => own_list::pinned(self.core).await?,
        };

        let change = ListChange::Add(Box::new(self.core.listed()));
        match self.core.device.next_device_list(current.as_ref(), &change) {
            // The user has accepted another account key, so the device with that key has to add us.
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
            WriteKind::Register => self.core.transport.call(&call).await.map(|response| {
                let Registered { registration, pool } = response.reply;
                (WriteOutcome::Registered(registration), Some(pool))
            }),
            WriteKind::Rotate | WriteKind::Replenish => {
                let response = self.core.transport.call::<Pool>(&call).await;
                response.map(|response| (WriteOutcome::Accepted, Some(response.reply)))
            }
            WriteKind::Remove => match self.core.transport.call::<()>(&call).await {
                // A device that is already gone counts as removed. To a caller without a token, the
                // servers do not reveal that it is gone, and refuse the signature instead.
                Err(error) if !is_unregistered(&error) && !is_key_mismatch(&error) => Err(error),
                Ok(_) | Err(_) => Ok((WriteOutcome::Unregistered, None)),
            },
        };

        match reply {
            Ok((outcome, pool)) => {
                if write.kind == WriteKind::Register {
                    self.pin_registered_list(write).await?;
                }
                self.record_outcome(write, outcome).await?;
                Ok(Submission::Done(pool))
            }
            Err(error) => self.handle_failure(state, write, error).await,
        }
    }

    /// Pins the device list of an accepted registration, so that the device can upload exactly this
    /// list again if the servers lose it.
    async fn pin_registered_list(&self, write: &PendingWrite) -> Result<(), KeyStoreError> {
        let Register { device_list, epoch, .. } =
            serde_json::from_slice(&write.body).map_err(|_| DAMAGED)?;
        let Some(list) = device_list else { return Ok(()) };

        let list = PinnedDeviceList::from_wire(&list, self.core.user()).map_err(|_| DAMAGED)?;
        match own_list::pin(self.core, list, epoch).await {
            // A newer list was pinned while the write waited for its answer.
            Err(KeyStoreError::Stale) => Ok(()),
            pinned => pinned,
        }
    }

    /// Handles a write that has failed. If the servers have refused it as out of date, this raises
    /// the device's counters above theirs, so that the caller can build the write again. Every
    /// other failure is returned as an error.
    async fn handle_failure(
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
        let epoch = self.core.transport.epoch();
        self.record_outcome(write, outcome).await?;

        // The cluster was restored from a backup. Adopt its epoch, and retry only if that differs
        // from the epoch that was just refused.
        if let Some(problem) = error.refusal()
            && problem.code == Code::EpochChanged
        {
            let epoch = epoch.or(problem.extensions.epoch).unwrap_or(state.epoch);
            status::enter_epoch(self.core, epoch).await?;
            is_out_of_date = epoch != state.epoch;
        }
        if !is_out_of_date {
            return Err(error.into());
        }

        tracing::info!(kind = ?write.kind, "a write was out of date and is made again");
        let current = match write.kind {
            WriteKind::Register => status::own_registration(self.core).await?,
            WriteKind::Rotate | WriteKind::Replenish | WriteKind::Remove => None,
        };

        // The refusal names only one conflict, while the status has all the counters that the
        // device must skip past.
        if let Ok(shown) = status::compare(self.core).await {
            let used = Resync::of_status(&shown.server, shown.kem_pool).bounded(state);
            self.core.run_on_store(move |store| store.resync(&used)).await?;
        }

        let code = error.refusal().map(|problem| problem.code);
        let last = error.refusal().and_then(|problem| problem.extensions.seq);
        Ok(Submission::OutOfDate { code, current, last })
    }

    async fn record_outcome(
        &self,
        write: &PendingWrite,
        outcome: WriteOutcome,
    ) -> Result<(), KeyStoreError> {
        let now = self.core.now();
        let write = write.clone();
        self.core.run_on_store(move |store| store.record_outcome(&write, &outcome, now)).await
    }

    fn call_of(&self, write: &PendingWrite) -> Call {
        let user = self.core.user();
        let device = self.core.address().device();
        let (method, path) = match write.kind {
            WriteKind::Register => (Method::Put, path::device(user, device)),
            WriteKind::Rotate => (Method::Put, path::signed_prekey(user, device)),
            WriteKind::Replenish => (Method::Post, path::one_time_prekeys(user, device)),
            WriteKind::Remove => (Method::Delete, path::remove_device(user, device, write.seq)),
        };
        self.core.signed_call(method, path, write.body.clone().into())
    }
}
