//! What the servers hold of this device.

use std::collections::BTreeMap;

use futures_util::future::join;
use oncekey_api::{
    device::{AccountKeyReset, Pool, Status},
    user::User,
};
use oncekey_types::{
    DeviceId, Epoch, HashedAccessKey, OneTimePreKeyId, PreKeyKind, RegistrationId, TimestampMs,
};
use parking_lot::Mutex;

use super::{WriteError, kem::KemStatus};
use crate::{
    flows::{
        Client, Flow,
        ask::{is_key_mismatch, is_unregistered, registered_user},
    },
    keystore::KeyStoreError,
    protocol::{DeviceState, PinnedDeviceList, issued_up_to, wire},
    transport::CallError,
};

/// What the server holds, and how it compares with the device.
#[derive(Debug)]
pub struct StatusReport {
    /// The registration, the counters and the pool of this device, as the servers report them.
    pub server: Status,
    /// The pool of one-time KEM prekeys; none if the device [keeps none](crate::Config::one_time_kem_prekeys).
    pub kem_pool: Option<Pool>,
    /// One-time prekeys that the server may still hand out and that the key store neither holds nor has used, as
    /// after restoring an old copy of the store. Of the KEM prekeys, only the newest is checked.
    pub missing_secrets: u64,
    /// The servers have lost an acknowledged write, or offer a one-time prekey that they have handed out. Then missing
    /// secrets say nothing about the key store.
    pub is_cluster_rolled_back: bool,
    /// The user's device list has a lower sequence number than the pinned one, and no restore explains that.
    pub(super) has_older_list: bool,
    /// Every node that has answered says that the one-time prekeys up to this id have left the pool.
    pub(super) issued: OneTimePreKeyId,
    /// Two nodes agree on it, or there is only one. Only then may the device act on a status that contradicts what it
    /// knows.
    pub(super) is_agreed: bool,
    pub(super) reset: PendingReset,
    /// The user's access key in the answer of each node.
    access_keys: Vec<Option<HashedAccessKey>>,
}

/// Whether a device is about to reset the user's account key.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum PendingReset {
    Shown(AccountKeyReset),
    Absent,
    /// No two nodes agree, so a warning is neither raised nor withdrawn.
    Disputed,
}

impl PendingReset {
    /// Determines the pending reset from `statuses` that differ. Two nodes may still agree on this part of the status.
    fn among(statuses: &[Status], list: Option<&PinnedDeviceList>) -> Self {
        let is_confirmed =
            |reset| statuses.iter().filter(|status| status.account_key_reset == reset).count() > 1;
        let mut resets = statuses.iter().filter_map(|status| status.account_key_reset);
        if let Some(reset) = resets.clone().find(|reset| is_confirmed(Some(*reset))) {
            return Self::Shown(reset);
        }
        if is_confirmed(None) {
            return Self::Absent;
        }
        // One node alone must not make the user remove a listed device, but removing any other does no harm.
        let Some(list) = list else { return Self::Disputed };
        let is_unlisted = |reset: &AccountKeyReset| {
            list.devices().iter().all(|listed| listed.device != reset.device)
        };
        resets.find(is_unlisted).map_or(Self::Disputed, Self::Shown)
    }
}

impl StatusReport {
    pub(super) fn kem_count(&self) -> u32 {
        self.kem_pool.map_or(0, |pool| pool.count)
    }
}

impl Client {
    /// Returns the device's status, or `None` if the key store or the servers say that it is not registered. `known` is
    /// the epoch for which the device's keys were made. From now on, keys are made for the servers' epoch.
    pub(super) async fn registered(
        &self,
        known: Epoch,
    ) -> Result<Option<StatusReport>, WriteError> {
        if self.state().await?.registration.is_none() {
            return Ok(None);
        }
        match self.own_status().await {
            Ok(shown) => {
                self.enter_epoch(shown.server.epoch).await?;
                Ok(Some(shown))
            }
            Err(WriteError::Call(error)) if is_unregistered(&error) => {
                match self.transport.epoch() {
                    Some(epoch) if epoch != known => Err(WriteError::Forgotten),
                    _ => Ok(None),
                }
            }
            Err(error) => Err(error),
        }
    }

    /// Makes keys for `epoch` from now on. A cluster refuses writes for another epoch, so a wrong epoch
    /// costs one attempt.
    pub(super) async fn enter_epoch(&self, epoch: Epoch) -> Result<(), KeyStoreError> {
        self.save_signed_epoch().await?;
        if self.state().await?.epoch == epoch {
            return Ok(());
        }
        self.run_on_store(move |store| store.enter_epoch(epoch)).await
    }

    /// Returns the device's status. Fails if another installation is registered under this device id.
    pub(super) fn own_status(&self) -> Flow<'_, StatusReport, WriteError> {
        Box::pin(async move {
            let shown = match self.status().await {
                Ok(shown) => shown,
                // If this device was replaced, the servers no longer have its authentication key.
                Err(WriteError::Call(error)) if is_key_mismatch(&error) => {
                    return Err(match self.own_registration().await {
                        Err(WriteError::Replaced) => WriteError::Replaced,
                        Ok(_) | Err(_) => error.into(),
                    });
                }
                Err(error) => return Err(error),
            };
            let own = self.state().await?.registration;
            // An unexpected registration is this device's own if the reply to it was lost or the
            // servers were restored. Its identity key shows whether it is ours.
            if own.is_some_and(|own| own != shown.server.registration)
                && self.own_registration().await?.is_none()
            {
                return Err(WriteError::Replaced);
            }
            Ok(shown)
        })
    }

    /// Asks two nodes what they hold under this device's id, and compares it with the key store. It warns of a
    /// pending reset of the account key at once, so that no later error hides that, and changes nothing else.
    #[doc(hidden)]
    pub async fn status(&self) -> Result<StatusReport, WriteError> {
        let state = self.state().await?;
        let progress = self.run_on_store(|store| store.progress()).await?;
        let known = self.trust(self.user()).await?;
        let has_older_list = |status: &Status| {
            let pinned = known.list().map(PinnedDeviceList::seq);
            let is_older = status.device_list_seq.is_some_and(|shown| Some(shown) < pinned);
            is_older && !known.is_from_before(Some(status.epoch))
        };
        let statuses = &Mutex::new(Vec::new());
        let call = self.status_call(PreKeyKind::X25519);
        let view = |answer: Result<Status, CallError>| async move {
            let status = answer?;
            statuses.lock().push(status.clone());
            let epoch = self.transport.epoch().unwrap_or(status.epoch);
            let ids = progress.unexpired(&status);
            let missing = self.run_on_store(move |store| store.missing_secrets(&ids)).await;
            Ok((Status { epoch, ..status }, missing))
        };
        // Fetches may shrink the pool between two answers, so the nodes need only agree on whether it is low.
        let facts = |(status, missing): &(Status, Result<u64, _>)| {
            let Pool { count, signed_prekey, highest_accepted, .. } = status.pool;
            let is_low = self.effective_plan(&status.pool).missing(count) > 0;
            let Status { epoch, seq, registration, account_key_reset, access_key, .. } = *status;
            let of_user = (account_key_reset, access_key, has_older_list(status));
            let missing = missing.as_ref().ok().copied();
            let of_pool = (signed_prekey, highest_accepted, is_low, missing);
            (epoch, seq, registration, of_user, of_pool, progress.is_ahead_of(status))
        };
        let is_expected = |(status, missing): &_| {
            let is_cluster_rolled_back = progress.is_ahead_of(status) || has_older_list(status);
            is_consistent(&state, status) && !is_cluster_rolled_back && matches!(missing, Ok(0))
        };
        let is_same = |one: &_, two: &_| facts(one) == facts(two);
        let asked = self.ask_two_async(&call, view, is_expected, is_same);
        let (answer, kem) = join(asked, self.kem_status(&progress)).await;
        let answer = answer?;
        let (server, missing) = answer.value;
        let reset = if answer.is_agreed {
            server.account_key_reset.map_or(PendingReset::Absent, PendingReset::Shown)
        } else {
            PendingReset::among(&statuses.lock(), known.list())
        };
        if let PendingReset::Shown(reset) = reset {
            self.report_pending_reset(Some(reset)).await?;
        }
        let missing_secrets = missing?;
        let access_keys = statuses.lock().iter().map(|status| status.access_key).collect();
        let mut report = StatusReport {
            kem_pool: None,
            missing_secrets,
            is_cluster_rolled_back: progress.is_ahead_of(&server),
            has_older_list: has_older_list(&server),
            issued: statuses.lock().iter().map(issued_up_to).min().unwrap_or(progress.issued),
            is_agreed: answer.is_agreed,
            reset,
            access_keys,
            server,
        };
        if let Some(KemStatus { pool, lacks_secret, is_agreed }) = kem? {
            let is_cluster_rolled_back = progress.is_ahead_of_kem(&pool);
            report.kem_pool = Some(pool);
            report.is_cluster_rolled_back |= is_cluster_rolled_back;
            report.missing_secrets = missing_secrets.saturating_add(lacks_secret.into());
            // A node that differs only about this pool must not hide what two nodes say about the rest.
            report.is_agreed &= is_agreed || !(lacks_secret || is_cluster_rolled_back);
        }
        Ok(report)
    }

    /// When each device of the own user has last uploaded keys, as one node says.
    pub(crate) async fn last_active(&self) -> Result<BTreeMap<DeviceId, TimestampMs>, CallError> {
        let devices = self.transport.call::<User>(&self.own_user_call()).await?.reply.devices;
        Ok(devices
            .iter()
            .map(|shown| (shown.device, TimestampMs(shown.last_active.0.saturating_mul(1000))))
            .collect())
    }

    /// The user's access key as two nodes show it.
    pub(crate) async fn access_key_on_servers(
        &self,
    ) -> Result<Option<HashedAccessKey>, WriteError> {
        let shown = self.own_status().await?;
        if shown.is_agreed {
            return Ok(shown.server.access_key);
        }
        // This device may be uploading prekeys, so honest nodes can differ about the rest of the status.
        let keys = shown.access_keys.iter().copied();
        let is_confirmed = |key: &_| keys.clone().filter(|other| other == key).count() > 1;
        keys.clone().find(is_confirmed).ok_or(WriteError::Contradicted)
    }

    /// The registration under this device's id, if any. Fails with
    /// [`Replaced`](WriteError::Replaced) when it has another identity key.
    pub(super) async fn own_registration(&self) -> Result<Option<RegistrationId>, WriteError> {
        let device = self.address().device();
        let own = wire::identity(self.identity());
        let view = |answer: Result<User, CallError>| {
            let devices = registered_user(answer)?.map(|user| user.devices).unwrap_or_default();
            let shown = devices.into_iter().find(|shown| shown.device == device);
            Ok(shown.map(|shown| ShownRegistration {
                id: shown.registration,
                is_own: shown.identity_key == own,
            }))
        };
        let is_own = |shown: &Option<ShownRegistration>| shown.is_some_and(|shown| shown.is_own);
        let call = self.own_user_call();
        let answer = self.ask_two(&call, view, is_own, |one, two| one == two).await?;
        match answer.value {
            Some(shown) if shown.is_own => Ok(Some(shown.id)),
            _ if !answer.is_agreed => Err(WriteError::Contradicted),
            Some(_) => Err(WriteError::Replaced),
            None => Ok(None),
        }
    }
}

/// The registration that a node shows under this device's id.
#[derive(Clone, Copy, PartialEq)]
struct ShownRegistration {
    id: RegistrationId,
    /// It has this device's identity key.
    is_own: bool,
}

/// Whether a status is what the device expects.
fn is_consistent(state: &DeviceState, status: &Status) -> bool {
    status.epoch == state.epoch
        && status.seq <= state.seq
        && Some(status.registration) == state.registration
        && status.pool.signed_prekey >= state.current
}
