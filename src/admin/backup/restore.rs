//! Restores a new cluster from a backup.
//!
//! An interrupted restore continues when it is started again. The operator must make sure that the
//! old cluster is stopped.

use oncekey_api::{
    Code,
    backup::{Erasures, Removals, Restore, Restored},
    operator::epoch_statement,
    path,
};
use oncekey_state_machine::{ClusterVersion, snapshot};
use oncekey_types::{Epoch, TimestampMs};
use oncekey_x3dh::keys::OperatorKeyPair;

use crate::{
    backup::{changes::CorrectedBackup, manifest::BackupFile, verify::VerifyError},
    nodes::{Admin, AdminError},
};

#[derive(Debug, thiserror::Error)]
pub enum RestoreError {
    #[error(transparent)]
    Backup(#[from] VerifyError),
    /// The clock is behind the time of the backup, so the new epoch would not be higher.
    #[error(
        "the clock of this machine ({now}) is behind the time of the backup ({taken}): set the \
         clock, or if that time is wrong, name the folder of another backup in --from"
    )]
    Clock { now: TimestampMs, taken: TimestampMs },
    /// A node claims an epoch that no earlier run of this restore can have chosen.
    #[error(
        "a node says that the restore has begun in epoch {0}, which does not fit this backup and this machine's clock: \
         check the clock, and that no other restore is running; otherwise the node is lying, so restore into new nodes"
    )]
    ImplausibleEpoch(Epoch),
    /// An earlier run has finished the restore without some of the erasures.
    #[error(
        "the cluster is already serving, and was restored without some of these erasures; they are not applied, \
         because the names may have new owners by now: see \"After a restore\" in docs/operate/erasure.md"
    )]
    TooLateToErase,
    #[error(
        "the cluster is not new: it has had writes, or a restore of another backup or with other --devices or \
         later erasures; start new nodes with cluster.starts_from = \"backup\""
    )]
    NotNew,
    #[error(transparent)]
    Admin(#[from] AdminError),
}

/// Restores a backup into the new cluster that `admin` reaches, and calls `progress`
/// after each file. The cluster serves only after it has also applied the erasures and removals.
///
/// The cluster gets a new epoch, which is the time `now` in milliseconds. `operator` signs that
/// epoch. Without the signature, devices that know the operator's key refuse the cluster.
///
/// # Errors
///
/// - [`RestoreError::Clock`] or [`RestoreError::ImplausibleEpoch`] if there is no epoch that is
///   safe to sign.
/// - [`RestoreError::Backup`] if a file is unreadable, or has changed since it was verified.
/// - [`RestoreError::NotNew`] if the cluster is in use, or has begun another restore.
/// - [`RestoreError::TooLateToErase`] if an earlier run has finished without some of the erasures.
/// - [`RestoreError::Admin`] if the cluster refuses or does not answer. Calling again continues the
///   restore.
pub async fn restore(
    admin: &Admin,
    corrected: &CorrectedBackup,
    operator: Option<&OperatorKeyPair>,
    now: TimestampMs,
    mut progress: impl FnMut(&BackupFile),
) -> Result<Restored, RestoreError> {
    let CorrectedBackup { backup: verified, later_erasures, erasures, removals, .. } = corrected;
    let manifest = &verified.manifest;

    // A backup without a number has the time of its job's machine, which may have been far ahead.
    let taken = manifest.number.map_or(Epoch::FIRST, |_| Epoch(manifest.taken_ms.0));
    let earliest = taken.max(manifest.epoch);
    if Epoch(now.0) <= earliest {
        return Err(RestoreError::Clock { now, taken: manifest.taken_ms });
    }

    let backup = corrected.restore_id;
    let needed = if removals.is_empty() { ClusterVersion::FIRST } else { ClusterVersion::SECOND };
    let cluster_version = manifest.cluster_version.max(needed);

    // First ask whether an interrupted restore has already chosen an epoch. A request with
    // `Epoch::FIRST` and no signature is only such an inquiry.
    let inquiry = Restore { backup, cluster_version, epoch: Epoch::FIRST, signature: None };
    let begun = admin.post(path::RESTORE, &inquiry).await;
    let begun: Restored = begun.map_err(|error| if_not_new(error, RestoreError::NotNew))?;
    let epoch = choose_epoch(begun.epoch, earliest, now)?;

    // Begin the restore in that epoch, or resume it.
    let signature = operator.map(|key| (*key.sign(&epoch_statement(epoch)).as_bytes()).into());
    let started: Restored =
        admin.post(path::RESTORE, &Restore { epoch, signature, ..inquiry }).await?;
    if started.epoch != epoch {
        return Err(RestoreError::ImplausibleEpoch(started.epoch));
    }

    // Load the users, unless an earlier run has already finished the restore.
    if !started.is_done {
        let records = path::restore_records(backup, epoch);
        for chunk in snapshot::chunks_of(later_erasures.records()) {
            admin.post_bytes(&records, chunk.into()).await?;
        }
        for file in &manifest.files {
            let mut chunks = verified.read_again(file).await?;
            while let Some(chunk) = chunks.next().await? {
                admin.post_bytes(&records, chunk).await?;
            }
            progress(file);
        }
    }

    // Repeat the erasures and removals. If an earlier run has finished, the cluster accepts only
    // those that it has already applied.
    for part in erasures.chunks(Erasures::MAX) {
        let part = Erasures { erasures: part.to_vec() };
        let sent = admin.send(&path::restore_erasures(backup, epoch), &part).await;
        sent.map_err(|error| if_not_new(error, RestoreError::TooLateToErase))?;
    }
    for part in removals.chunks(Erasures::MAX) {
        let part = Removals { removals: part.to_vec() };
        admin.send(&path::restore_removals(backup, epoch), &part).await?;
    }

    // End the restore, so that the cluster begins to serve.
    let end = path::restore_end(backup, epoch);
    Ok(admin.post(&end, &serde_json::json!({})).await?)
}

fn if_not_new(error: AdminError, explained: RestoreError) -> RestoreError {
    match error {
        AdminError::Refused { problem, .. } if problem.code == Code::ClusterNotNew => explained,
        error => error.into(),
    }
}

/// Chooses the only epoch that this run signs. `begun` is the epoch that the cluster reports:
/// `Epoch::FIRST` if no restore has begun, in which case we choose the time `now`, or else the
/// epoch of an interrupted restore, which we keep.
///
/// Clients and witnesses follow the highest epoch that the operator has signed, and never go back.
/// If a lying node made us sign an epoch in the future, they would refuse every honest restore
/// until then. So we accept `begun` only if it lies between the backup and now. For the same
/// reason, the caller signs nothing before the cluster has accepted the restore.
fn choose_epoch(begun: Epoch, earliest: Epoch, now: TimestampMs) -> Result<Epoch, RestoreError> {
    match begun {
        Epoch::FIRST => Ok(Epoch(now.0)),
        _ if earliest < begun && begun <= Epoch(now.0) => Ok(begun),
        _ => Err(RestoreError::ImplausibleEpoch(begun)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_cannot_have_an_epoch_of_the_future_or_of_an_earlier_cluster_signed() {
        let choose = |begun| choose_epoch(begun, Epoch(100), TimestampMs(200)).ok();
        assert_eq!(choose(Epoch::FIRST), Some(Epoch(200)));
        assert_eq!(choose(Epoch(150)), Some(Epoch(150)));
        assert_eq!([100, 201, u64::MAX].map(Epoch).map(choose), [None; 3]);
    }
}
