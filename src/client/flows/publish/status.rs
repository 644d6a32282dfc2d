//! What the servers hold of this device.

use std::collections::BTreeMap;

use futures_util::future::join;
use oncekey_api::{
    device::{Pool, Status},
    user::User,
};
use oncekey_types::{DeviceId, Epoch, HashedAccessKey, PreKeyKind, RegistrationId, TimestampMs};

use super::{WriteError, kem::KemStatus};
use crate::{
    flows::{
        Client, Flow,
        calls::{is_key_mismatch, is_unregistered, registered_user},
    },
    keystore::KeyStoreError,
    protocol::{PinnedDeviceList, wire},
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
                Err(error) => return Err(self.explain_status_error(error).await),
            };
            self.ensure_not_replaced(&shown.server).await?;
            Ok(shown)
        })
    }

    /// Returns the user's access key. Fails if another installation is registered under this device
    /// id.
    pub(crate) async fn access_key_on_servers(
        &self,
    ) -> Result<Option<HashedAccessKey>, WriteError> {
        let status = match self.read_status().await {
            Ok(status) => status,
            Err(error) => return Err(self.explain_status_error(error).await),
        };
        self.ensure_not_replaced(&status).await?;
        Ok(status.access_key)
    }

    /// Returns [`Replaced`](WriteError::Replaced) if that is the cause of `error`. The servers no
    /// longer have the authentication key of a replaced device, so they refuse its signature.
    async fn explain_status_error(&self, error: WriteError) -> WriteError {
        if !matches!(&error, WriteError::Call(error) if is_key_mismatch(error)) {
            return error;
        }
        match self.own_registration().await {
            Err(WriteError::Replaced) => WriteError::Replaced,
            Ok(_) | Err(_) => error,
        }
    }

    async fn ensure_not_replaced(&self, status: &Status) -> Result<(), WriteError> {
        let own = self.state().await?.registration;
        // An unexpected registration is this device's own if the reply to it was lost or the
        // servers were restored. Its identity key shows whether it is ours.
        let is_unexpected = own.is_some_and(|own| own != status.registration);
        if is_unexpected && self.own_registration().await?.is_none() {
            return Err(WriteError::Replaced);
        }
        Ok(())
    }

    /// Reads what the servers hold under this device's id, and compares it with the key store. It
    /// warns of a pending reset of the account key, and changes nothing else.
    #[doc(hidden)]
    pub async fn status(&self) -> Result<StatusReport, WriteError> {
        let progress = self.run_on_store(|store| store.progress()).await?;
        let known = self.trust(self.user()).await?;
        let (server, kem) = join(self.read_status(), self.kem_status(&progress)).await;
        let server = server?;

        let ids = progress.unexpired(&server);
        let missing_secrets = self.run_on_store(move |store| store.missing_secrets(&ids)).await?;
        let pinned = known.list().map(PinnedDeviceList::seq);
        let is_list_older = server.device_list_seq.is_some_and(|shown| Some(shown) < pinned);
        let mut report = StatusReport {
            kem_pool: None,
            missing_secrets,
            is_cluster_rolled_back: progress.is_ahead_of(&server),
            has_older_list: is_list_older && !known.is_from_before(Some(server.epoch)),
            server,
        };

        if let Some(KemStatus { pool, lacks_secret }) = kem? {
            report.kem_pool = Some(pool);
            report.is_cluster_rolled_back |= progress.is_ahead_of_kem(&pool);
            report.missing_secrets = missing_secrets.saturating_add(lacks_secret.into());
        }
        Ok(report)
    }

    /// Reads the status with the pool for X25519. It warns of a pending reset of the account key at
    /// once, so that no later error hides that.
    pub(super) async fn read_status(&self) -> Result<Status, WriteError> {
        let status = self.get_status(PreKeyKind::X25519).await?;
        // Only the transport checks the operator's signature over an epoch.
        let epoch = self.transport.epoch().unwrap_or(status.epoch);

        if status.account_key_reset.is_some() {
            self.report_pending_reset(status.account_key_reset).await?;
        }
        Ok(Status { epoch, ..status })
    }

    /// When each device of the own user has last uploaded keys, as the servers say.
    pub(crate) async fn last_active(&self) -> Result<BTreeMap<DeviceId, TimestampMs>, CallError> {
        let devices = self.get_own_user().await?.devices;
        Ok(devices
            .iter()
            .map(|shown| (shown.device, TimestampMs(shown.last_active.0.saturating_mul(1000))))
            .collect())
    }

    /// The own user as a node with a quorum shows it. Nothing of it is pinned, and it raises no
    /// trust event.
    pub(super) async fn unchecked_own_user(&self) -> Result<Option<User>, WriteError> {
        match registered_user(self.get_own_user().await)? {
            Some(user) if user.as_of.is_some() => Err(WriteError::NoQuorum),
            user => Ok(user),
        }
    }

    /// The registration under this device's id, if any. Fails with
    /// [`Replaced`](WriteError::Replaced) when it has another identity key.
    pub(super) async fn own_registration(&self) -> Result<Option<RegistrationId>, WriteError> {
        let Some(user) = self.unchecked_own_user().await? else { return Ok(None) };
        let own_key = wire::identity(self.identity());
        match user.devices.iter().find(|shown| shown.device == self.address().device()) {
            Some(shown) if shown.identity_key == own_key => Ok(Some(shown.registration)),
            Some(_) => Err(WriteError::Replaced),
            None => Ok(None),
        }
    }
}
