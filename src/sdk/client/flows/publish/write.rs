//! Sends the requests that change the device's keys on the servers (*writes*), so that neither a
//! crash nor a lost reply loses a secret.
//!
//! A write is first *staged*: it is stored in the key store as pending, with its secrets. Then it
//! is sent, and finally *settled* by storing its outcome. A write without a response stays pending,
//! and is resent byte for byte before any other.
//!
//! If the servers refuse a write as out of date, a new one is built, with new keys and the time or
//! the epoch that they ask for. The refused write's secrets are kept, because its keys may reach
//! senders anyway. An earlier attempt may still be on its way, or may have been accepted before the
//! cluster was restored from a backup.

use std::sync::Arc;

use oncekey_api::{
    Code, Problem,
    keys::{PoolCount, PublishKeys, Published},
    path,
};
use oncekey_http::{Call, CallError, Method};
use oncekey_trust::protocol::{DeviceListRefused, ListChange, PinnedDeviceList};
use oncekey_types::{TimestampMs, key::DeviceList, limits};

use super::{WriteError, own_list, status};
use crate::{
    flows::{
        Core, ListError, blocking,
        calls::{is_key_mismatch, is_unregistered},
        os_random,
    },
    keystore::KeyStoreError,
    protocol::{
        self, DeviceState, PendingWrite, PreparedWrite, Refill, Signing, WriteKind, WriteOutcome,
    },
};

const DAMAGED: KeyStoreError = KeyStoreError::Damaged { record: "pending write" };

/// What a write should achieve. If the servers refuse the write as out of date, a new one is built
/// from this.
#[derive(Clone, Copy)]
pub(super) enum Intent {
    Register(Registration),
    Rotate,
    Replenish(Refill),
    Remove,
}

#[derive(Clone, Copy)]
pub(super) struct Registration {
    pub(super) one_time_prekeys: usize,
    /// When the device had registered, as the key store said when the caller decided to register.
    /// If that changes, another process has registered the device.
    pub(super) known: Option<TimestampMs>,
    /// Whether the device must stay unregistered if the servers have removed it.
    pub(super) unless_removed: bool,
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
    /// Brings the pinned list as it is, because the servers have lost the user.
    Pinned,
}

/// What became of a write that was delivered.
enum Submission {
    /// The servers have accepted it, and now have these pools.
    Done(Vec<PoolCount>),
    /// The servers have refused it as out of date. They may name the time for the next attempt.
    OutOfDate(Option<TimestampMs>),
}

/// The only way to write the device's keys to the servers. It holds the publisher's write lock,
/// because the key store keeps only one pending write. That lock covers only this process; a
/// conflict with another process makes `stage` fail with [`KeyStoreError::Stale`].
pub(crate) struct Writer<'a> {
    pub(super) core: &'a Core,
    pub(super) _lock: tokio::sync::MutexGuard<'a, ()>,
}

impl Writer<'_> {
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
                Ok(self.record_outcome(&upload, WriteOutcome::Refused).await?)
            }
            (result, _) => result,
        }
    }

    /// Builds a write, stores it, sends it and stores its outcome. Returns the device's pools after
    /// the write. Retries if it was out of date, or if another process was faster.
    ///
    /// A refill is not repeated after another process, which may have filled the pools. It fails
    /// with [`KeyStoreError::Stale`] instead.
    pub(super) async fn write(&self, intent: Intent) -> Result<Vec<PoolCount>, WriteError> {
        self.write_at(intent, None).await
    }

    /// Like [`write`](Self::write), but the first attempt has the `asked_time` if there is one.
    pub(super) async fn write_at(
        &self,
        mut intent: Intent,
        mut asked_time: Option<TimestampMs>,
    ) -> Result<Vec<PoolCount>, WriteError> {
        let mut attempts = 0;
        while attempts < limits::WRITE_ATTEMPTS_MAX {
            let state = self.core.state().await?;
            if let Intent::Register(register) = intent
                && state.registered != register.known
            {
                // Another process has registered the device.
                return Ok(status::of_this_installation(self.core).await?.server.pools);
            }

            // Store the write with its secrets before any server sees it.
            let time = asked_time.unwrap_or_else(|| self.core.servers_time());
            let prepared = self.prepare(intent, &state, time).await?;
            let write = prepared.write.clone();
            match self.core.run_on_store(move |store| store.stage(&prepared)).await {
                Err(KeyStoreError::Stale) => {
                    // Another process has staged a write since we read the state. Complete that
                    // write first.
                    self.resend_pending().await?;
                    if matches!(intent, Intent::Replenish(_)) {
                        return Err(KeyStoreError::Stale.into());
                    }
                    continue;
                }
                staged => staged?,
            }

            match self.deliver(&state, &write).await? {
                Submission::Done(pools) => return Ok(pools),
                Submission::OutOfDate(time) => asked_time = time,
            }
            tracing::info!(kind = ?write.kind, "a write was out of date and is made again");
            attempts += 1;

            // The device list may be what was out of date, so read it again.
            if let Intent::Register(register) = &mut intent
                && register.listing == Listing::AddToPinned
            {
                register.listing = Listing::AddToNewest;
            }
        }
        Err(WriteError::OutOfDate { attempts })
    }

    /// Generates and signs the keys for `intent`. Nothing is stored yet.
    async fn prepare(
        &self,
        intent: Intent,
        state: &DeviceState,
        time: TimestampMs,
    ) -> Result<PreparedWrite, WriteError> {
        let device_list = match intent {
            Intent::Register(register) => self.device_list(register.listing).await?,
            Intent::Rotate | Intent::Replenish(_) | Intent::Remove => None,
        };

        let device = Arc::clone(&self.core.device);
        let state = state.clone();
        let lifetimes = self.core.config.lifetimes;
        let now = self.core.now();

        // Making and signing hundreds of keys would hold up the caller's thread.
        let prepared = blocking(move || {
            let signing = Signing { now, time, lifetimes: &lifetimes, rng: &mut os_random() };
            Ok(match intent {
                Intent::Register(Registration { one_time_prekeys, unless_removed, .. }) => {
                    let registration =
                        protocol::Registration { one_time_prekeys, device_list, unless_removed };
                    device.register(&state, registration, signing)
                }
                Intent::Rotate => device.rotate(&state, signing),
                Intent::Replenish(refill) => device.replenish(&state, refill, signing),
                Intent::Remove => Ok(device.remove(&state, time)),
            })
        });
        Ok(prepared.await??)
    }

    /// Returns the device list for a registration. It is the next list, which adds this device, if
    /// this device has the account key and is not listed yet.
    async fn device_list(&self, listing: Listing) -> Result<Option<DeviceList>, WriteError> {
        let current = match listing {
            Listing::Pinned => {
                return Ok(own_list::pinned(self.core).await?.map(|list| list.to_wire()));
            }
            Listing::Unchanged => return Ok(None),
            _ if self.core.device.account().is_none() => return Ok(None),
            Listing::AddToNewest => own_list::newest(self.core).await?,
            Listing::AddToPinned => own_list::pinned(self.core).await?,
        };

        let change = ListChange::Add(Box::new(self.core.listed()));
        match self.core.device.next_device_list(current.as_ref(), &change, self.core.servers_time())
        {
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
            WriteKind::Register | WriteKind::Rotate | WriteKind::Replenish => {
                self.core.transport.call::<Published>(&call).await.map(|response| response.reply)
            }
            WriteKind::Remove => match self.core.transport.call::<()>(&call).await {
                // A device that is already gone counts as removed. To a caller without a token, the
                // servers do not reveal that it is gone, and refuse the signature instead.
                Err(error) if !is_unregistered(&error) && !is_key_mismatch(&error) => Err(error),
                Ok(_) | Err(_) => Ok(Published::default()),
            },
        };
        let published = match reply {
            Ok(published) => published,
            Err(error) => return self.handle_failure(state, write, error).await,
        };

        // The first cluster version leaves out what a later write has superseded. That write must
        // be from another process of this key store, or else another copy is in use.
        let later = published.superseded.iter().map(|part| part.time).max();
        if later > Some(self.core.state().await?.written()) {
            self.record_outcome(write, WriteOutcome::Refused).await?;
            return Err(WriteError::KeyStoreRolledBack);
        }

        if write.kind == WriteKind::Register {
            self.pin_registered_list(write).await?;
        }
        self.record_outcome(write, WriteOutcome::Accepted).await?;
        Ok(Submission::Done(published.pools))
    }

    /// Pins the device list of an accepted registration, so that the device can upload exactly this
    /// list again if the servers lose it.
    async fn pin_registered_list(&self, write: &PendingWrite) -> Result<(), KeyStoreError> {
        let PublishKeys { device_list, epoch, .. } =
            serde_json::from_slice(&write.body).map_err(|_| DAMAGED)?;
        let Some(list) = device_list else { return Ok(()) };

        let list = PinnedDeviceList::from_wire(&list, self.core.user()).map_err(|_| DAMAGED)?;
        match own_list::pin(self.core, list, epoch.unwrap_or_default()).await {
            // A newer list was pinned while the write waited for its answer.
            Err(KeyStoreError::Stale) => Ok(()),
            pinned => pinned,
        }
    }

    /// Handles a write that has failed. If the servers have refused it as out of date, the caller
    /// can build it again. Every other failure is returned as an error.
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

        let is_removed =
            error.refusal().is_some_and(|problem| problem.extensions.last_write.is_some());
        let outcome = if is_removed { WriteOutcome::StaysRemoved } else { WriteOutcome::Refused };
        self.record_outcome(write, outcome).await?;

        let Some(Problem { code, extensions, .. }) = error.refusal() else {
            return Err(error.into());
        };
        let is_out_of_date = match code {
            Code::ClockSkew | Code::DeviceListOutOfOrder => true,
            Code::StaleWrite => {
                // The later write may be from another copy of this key store, which a write with a
                // new time would hide.
                if matches!(write.kind, WriteKind::Rotate | WriteKind::Replenish) {
                    status::of_this_installation(self.core).await?;
                }
                // If an attempt was applied, a new one could undo the removal that has followed it.
                !error.attempts().may_be_applied()
            }
            // The cluster was restored from a backup. Adopt its epoch, and retry only if that
            // differs from the epoch that was just refused.
            Code::EpochChanged => {
                let epoch = self.core.transport.epoch().or(extensions.epoch).unwrap_or(state.epoch);
                status::enter_epoch(self.core, epoch).await?;
                epoch != state.epoch
            }
            _ => false,
        };
        if !is_out_of_date {
            return Err(error.into());
        }
        Ok(Submission::OutOfDate(extensions.time))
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
            WriteKind::Register | WriteKind::Rotate | WriteKind::Replenish => {
                (Method::Post, path::keys(user, device))
            }
            WriteKind::Remove => (Method::Delete, path::remove_device(user, device, write.time)),
        };
        self.core.signed_call(method, path, write.body.clone().into())
    }
}
