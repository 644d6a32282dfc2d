//! Reads this device's status from the servers, and compares it with the key store.

use bytes::Bytes;
use futures_util::future::{OptionFuture, join};
use oncekey_api::{
    device::{Pool, Status},
    path,
    user::User,
};
use oncekey_http::{Call, CallError, Credentials, Method};
use oncekey_trust::protocol::{PinnedDeviceList, wire};
use oncekey_types::{Epoch, PreKeyKind, RegistrationId};

use super::WriteError;
use crate::{
    flows::{
        Core, Directory, Flow,
        calls::{is_key_mismatch, is_unregistered},
    },
    keystore::{KemPreKeyRecord, KeyStoreError},
    protocol::Progress,
};

/// What the server holds, and how it compares with the device.
#[derive(Debug)]
pub struct StatusReport {
    /// The registration, the counters and the pool of this device, as the servers report them.
    pub server: Status,
    /// The pool of one-time KEM prekeys; none if the device [keeps
    /// none](crate::Config::one_time_kem_prekeys).
    pub kem_pool: Option<Pool>,
    /// How many of the one-time prekeys on the servers are unknown to the key store: it has neither
    /// their secrets nor a record of their use. This happens if the key store is an old copy. Of
    /// the KEM prekeys, only the newest is checked.
    pub missing_secrets: u64,
    /// Whether the servers have lost an acknowledged write, or offer a one-time prekey that they
    /// have already handed out. If so, `missing_secrets` is no sign that the key store is an old
    /// copy.
    pub is_cluster_rolled_back: bool,
    /// Whether the servers have an older device list of our user than the pinned one, although they
    /// were not restored from a backup.
    pub(super) has_older_list: bool,
}

impl StatusReport {
    pub(super) fn kem_count(&self) -> u32 {
        self.kem_pool.map_or(0, |pool| pool.count)
    }
}

/// Returns the device's status, or `None` if the key store or the servers say that the device is
/// not registered. Also stores the servers' epoch for later writes.
///
/// `known` is the epoch that the device knew before. If the servers lack the device and are in
/// another epoch, a restore from a backup has lost it, and the error is `Forgotten`.
pub(super) async fn if_registered(
    core: &Core,
    known: Epoch,
) -> Result<Option<StatusReport>, WriteError> {
    if core.state().await?.registration.is_none() {
        return Ok(None);
    }

    match of_this_installation(core).await {
        Ok(shown) => {
            enter_epoch(core, shown.server.epoch).await?;
            Ok(Some(shown))
        }
        Err(WriteError::Call(error)) if is_unregistered(&error) => match core.transport.epoch() {
            Some(epoch) if epoch != known => Err(WriteError::Forgotten),
            _ => Ok(None),
        },
        Err(error) => Err(error),
    }
}

/// Records the cluster's epoch, which all further writes will name. A cluster refuses writes for
/// another epoch, so a wrong value only costs one attempt.
pub(super) async fn enter_epoch(core: &Core, epoch: Epoch) -> Result<(), KeyStoreError> {
    core.save_signed_epoch().await?;
    if core.state().await?.epoch == epoch {
        return Ok(());
    }
    core.run_on_store(move |store| store.enter_epoch(epoch)).await
}

/// Returns the device's status. Fails if another installation is registered under this device id.
pub(super) fn of_this_installation(core: &Core) -> Flow<'_, StatusReport, WriteError> {
    Box::pin(async move {
        let shown = match compare(core).await {
            Ok(shown) => shown,
            Err(error) => return Err(explain_error(core, error).await),
        };
        ensure_not_replaced(core, &shown.server).await?;
        Ok(shown)
    })
}

/// Returns [`Replaced`](WriteError::Replaced) if `error` arose because another installation has
/// registered under this device id, and otherwise returns `error`. A replaced device only sees its
/// signature refused, since the servers no longer have its authentication key.
pub(super) async fn explain_error(core: &Core, error: WriteError) -> WriteError {
    if !matches!(&error, WriteError::Call(error) if is_key_mismatch(error)) {
        return error;
    }
    match own_registration(core).await {
        Err(WriteError::Replaced) => WriteError::Replaced,
        Ok(_) | Err(_) => error,
    }
}

pub(super) async fn ensure_not_replaced(core: &Core, status: &Status) -> Result<(), WriteError> {
    let own = core.state().await?.registration;
    // An unexpected registration id can still be ours, if the reply to our registration was lost or
    // the servers were restored. It is ours if it has our identity key.
    let is_unexpected = own.is_some_and(|own| own != status.registration);
    if is_unexpected && own_registration(core).await?.is_none() {
        return Err(WriteError::Replaced);
    }
    Ok(())
}

/// Reads what the servers hold under this device's id, and compares it with the key store. It
/// warns of a pending reset of the account key, and changes nothing else.
pub(in crate::flows) async fn compare(core: &Core) -> Result<StatusReport, WriteError> {
    // Read the key store before the servers. The status is linearizable, so it must reflect
    // everything that we knew before we asked.
    let progress = core.run_on_store(|store| store.progress()).await?;
    let known = Directory::new(core).trust(core.user()).await?;

    let has_kem_pool = core.config.one_time_kem_prekeys > 0;
    let kem = OptionFuture::from(has_kem_pool.then(|| get(core, PreKeyKind::MlKem1024)));
    let (server, kem) = join(read(core), kem).await;
    let server = server?;

    let ids = progress.unexpired(&server);
    let missing_secrets = core.run_on_store(move |store| store.missing_secrets(&ids)).await?;
    let pinned = known.list().map(PinnedDeviceList::seq);
    let is_list_older = server.device_list_seq.is_some_and(|shown| Some(shown) < pinned);
    let mut report = StatusReport {
        kem_pool: None,
        missing_secrets,
        is_cluster_rolled_back: progress.is_ahead_of(&server),
        has_older_list: is_list_older && !known.predates_restore(Some(server.epoch)),
        server,
    };

    if let Some(Status { pool, .. }) = kem.transpose()? {
        let lacks_secret = lacks_kem_secret(core, &pool, &progress).await?;
        report.kem_pool = Some(pool);
        report.is_cluster_rolled_back |= progress.is_ahead_of_kem(&pool);
        report.missing_secrets = missing_secrets.saturating_add(lacks_secret.into());
    }
    Ok(report)
}

/// Whether the key store neither holds nor has used the newest KEM prekey. The servers do not list
/// the ids in that pool, but checking the newest key is enough: it is handed out last, and an old
/// copy of the key store that lacks any key lacks this one.
async fn lacks_kem_secret(
    core: &Core,
    pool: &Pool,
    progress: &Progress,
) -> Result<bool, KeyStoreError> {
    let Some(newest) = pool.highest_accepted.filter(|_| pool.count > 0) else {
        return Ok(false);
    };
    if newest <= progress.expired {
        return Ok(false);
    }

    let record = core.run_on_store(move |store| store.one_time_kem_prekey(newest)).await?;
    // A used key is not missing: a first message may have used it since the servers responded.
    Ok(matches!(record, KemPreKeyRecord::Gone(_)))
}

/// Whether the KEM pool needs a refill, by this device's threshold or by the servers'.
pub(super) fn is_kem_pool_low(core: &Core, pool: &Pool) -> bool {
    pool.count <= pool.low_watermark.max(kem_watermark(core))
}

/// The count at which the KEM pool is refilled. It is three quarters of the pool, because anonymous
/// fetches get keys only while the pool is more than half full.
pub(super) fn kem_watermark(core: &Core) -> u32 {
    core.config.one_time_kem_prekeys.saturating_mul(3) / 4
}

/// Reads the status with the X25519 pool. If it shows a pending reset of the account key, the trust
/// event is raised right here, so that no later error can hide the warning.
pub(super) async fn read(core: &Core) -> Result<Status, WriteError> {
    let status = get(core, PreKeyKind::X25519).await?;
    // Prefer the epoch that the transport has seen, because only the transport checks that the
    // operator has signed it.
    let epoch = core.transport.epoch().unwrap_or(status.epoch);

    if status.account_key_reset.is_some() {
        Directory::new(core).report_pending_reset(status.account_key_reset).await?;
    }
    Ok(Status { epoch, ..status })
}

/// Reads the status of this device, with its pool of this `kind`. The read is linearizable.
pub(super) async fn get(core: &Core, kind: PreKeyKind) -> Result<Status, CallError> {
    let mut path = path::prekeys(core.user(), core.address().device());
    // The servers assume the default kind if the query names none.
    if kind != PreKeyKind::default() {
        path = format!("{path}?kind={kind}");
    }

    let call = core.signed_call(Method::Get, path, Bytes::new());
    Ok(core.transport.call(&call).await?.reply)
}

/// The registration under this device's id, if any. Fails with
/// [`Replaced`](WriteError::Replaced) when it has another identity key.
pub(super) async fn own_registration(core: &Core) -> Result<Option<RegistrationId>, WriteError> {
    let Some(user) = unchecked_own_user(core).await? else { return Ok(None) };
    let own_key = wire::identity(core.identity());
    match user.devices.iter().find(|shown| shown.device == core.address().device()) {
        Some(shown) if shown.identity_key == own_key => Ok(Some(shown.registration)),
        Some(_) => Err(WriteError::Replaced),
        None => Ok(None),
    }
}

/// Reads this device's own user from a node with a quorum, or returns `None` if the user has no
/// registered device. The reply is not pinned, and raises no trust event.
pub(super) async fn unchecked_own_user(core: &Core) -> Result<Option<User>, WriteError> {
    match get_own_user(core).await {
        Ok(user) if user.as_of.is_some() => Err(WriteError::NoQuorum),
        Err(error) if is_unregistered(&error) => Ok(None),
        user => Ok(Some(user?)),
    }
}

/// Reads this device's own user. The answer is neither checked nor pinned, and may come from a
/// node without a quorum.
pub(super) async fn get_own_user(core: &Core) -> Result<User, CallError> {
    let user = core.user();
    let call = Call::new(Method::Get, path::user(user), Bytes::new(), Credentials::Token);
    Ok(core.transport.call(&call).await?.reply)
}
