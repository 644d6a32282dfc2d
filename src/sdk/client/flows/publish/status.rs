//! Counts this device's keys on the servers, and compares them with the key store. The result is
//! the device's *status*.

use bytes::Bytes;
use oncekey_api::{Code, keys::KeyCounts, path, user::User};
use oncekey_http::{Call, CallError, Credentials, Method};
use oncekey_trust::protocol::{PinnedDeviceList, wire};
use oncekey_types::{Epoch, OneTimePreKeyId, PreKeyKind};

use super::WriteError;
use crate::{
    flows::{
        Core, Directory, Flow,
        calls::{is_key_mismatch, is_refused_with, is_unregistered},
    },
    keystore::KeyStoreError,
};

/// What the server holds, and how it compares with the device.
#[derive(Debug)]
pub struct StatusReport {
    /// The keys of this device, as the servers report them.
    pub server: KeyCounts,
    /// The epoch of their cluster.
    pub epoch: Epoch,
    /// How many of the one-time prekeys on the servers are unknown to the key store: it has neither
    /// their secrets nor a record of their use. This happens if the key store is an old copy.
    pub missing_secrets: u64,
    /// Whether the servers have lost an acknowledged write, or offer a one-time prekey that they
    /// have already handed out. If so, `missing_secrets` is no sign that the key store is an old
    /// copy.
    pub is_cluster_rolled_back: bool,
    /// Whether the servers have an older device list of our user than the pinned one, although they
    /// were not restored from a backup.
    pub(super) has_older_list: bool,
    /// The id up to which all one-time X25519 prekeys have left their pool.
    pub(super) issued: OneTimePreKeyId,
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
    if core.state().await?.registered.is_none() {
        return Ok(None);
    }

    match of_this_installation(core).await {
        Ok(shown) => {
            enter_epoch(core, shown.epoch).await?;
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

/// Returns the device's status. Fails if another installation is registered under this device id,
/// or if the servers have a later write than this key store.
pub(super) fn of_this_installation(core: &Core) -> Flow<'_, StatusReport, WriteError> {
    Box::pin(async move {
        let shown = match compare(core).await {
            Ok(shown) => shown,
            Err(error) => return Err(explain_error(core, error).await),
        };
        check_not_replaced(core, &shown.server)?;

        // Every write, even that of another process, is stored in the key store before it is sent.
        // So a later one is from another copy. This must be noticed before the next write, whose
        // time would hide it.
        if shown.server.last_write > core.state().await?.written() {
            return Err(WriteError::KeyStoreRolledBack);
        }
        Ok(shown)
    })
}

/// Returns [`Replaced`](WriteError::Replaced) if `error` arose because another installation has
/// registered under this device id, and otherwise returns `error`. A replaced device only sees its
/// signature refused, since the servers no longer have its authentication key.
pub(super) async fn explain_error(core: &Core, error: WriteError) -> WriteError {
    let WriteError::Call(refused) = &error else { return error };
    if !is_key_mismatch(refused) && !is_refused_with(refused, &[Code::IdentityKeyChanged]) {
        return error;
    }
    match is_replaced(core).await {
        Ok(true) => WriteError::Replaced,
        Ok(false) | Err(_) => error,
    }
}

pub(super) fn check_not_replaced(core: &Core, counts: &KeyCounts) -> Result<(), WriteError> {
    let is_own = counts.identity_key == wire::identity(core.identity());
    if is_own { Ok(()) } else { Err(WriteError::Replaced) }
}

/// Reads what the servers hold under this device's id, and compares it with the key store. It
/// warns of a pending reset of the account key, and changes nothing else.
pub(in crate::flows) async fn compare(core: &Core) -> Result<StatusReport, WriteError> {
    // Read the key store before the servers. The count is linearizable, so it must reflect
    // everything that we knew before we asked.
    let progress = core.run_on_store(|store| store.progress()).await?;
    let known = Directory::new(core).trust(core.user()).await?;
    let (server, epoch) = count(core).await?;

    let mut missing_secrets = 0u64;
    for kind in [PreKeyKind::X25519, PreKeyKind::MlKem1024] {
        let ids = progress.unexpired(&server.pool(kind));
        let missing = core.run_on_store(move |store| store.missing_secrets(kind, &ids)).await?;
        missing_secrets = missing_secrets.saturating_add(missing);
    }

    let pinned = known.list().map(PinnedDeviceList::seq);
    let is_list_older = server.device_list_seq.is_some_and(|shown| Some(shown) < pinned);
    Ok(StatusReport {
        epoch,
        missing_secrets,
        is_cluster_rolled_back: progress.is_ahead_of(&server, epoch),
        has_older_list: is_list_older && !known.predates_restore(Some(epoch)),
        issued: progress.issued_up_to(&server.pool(PreKeyKind::X25519)),
        server,
    })
}

/// Counts the device's keys linearizably, and returns them with the cluster's epoch. If the reply
/// shows a pending reset of the account key, the trust event is raised right here, so that no later
/// error can hide the warning.
pub(super) async fn count(core: &Core) -> Result<(KeyCounts, Epoch), WriteError> {
    let path = path::keys_with_ids(core.user(), core.address().device());
    let call = core.signed_call(Method::Get, path, Bytes::new());
    let response = core.transport.call::<KeyCounts>(&call).await?;

    // Prefer the epoch that the transport has seen, because only the transport checks that the
    // operator has signed it.
    let epoch = core.transport.epoch().or(response.route.epoch).unwrap_or_default();

    let counts = response.reply;
    if counts.account_key_reset.is_some() {
        Directory::new(core).report_pending_reset(counts.account_key_reset).await?;
    }
    Ok((counts, epoch))
}

/// Whether a device with another identity key is registered under this device's id.
pub(super) async fn is_replaced(core: &Core) -> Result<bool, WriteError> {
    let Some(user) = unchecked_own_user(core).await? else { return Ok(false) };
    let shown = user.devices.iter().find(|shown| shown.device == core.address().device());
    Ok(shown.is_some_and(|shown| shown.identity_key != wire::identity(core.identity())))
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

/// Reads this device's own user. The answer is neither checked nor pinned, so we do not ask for a
/// stale one. Under the first cluster version it may be stale all the same.
pub(super) async fn get_own_user(core: &Core) -> Result<User, CallError> {
    let user = core.user();
    let call = Call::new(Method::Get, path::user(user), Bytes::new(), Credentials::Token);
    Ok(core.transport.call(&call).await?.reply)
}
