//! Restores a new cluster from a backup.
//!
//! An interrupted restore continues when it is started again. The operator must make sure that the
//! old cluster is stopped.

use oncekey_api::{
    Code,
    backup::{Erasures, Restore, Restored},
    operator::epoch_statement,
    path,
};
use oncekey_types::{Epoch, TimestampMs};
use oncekey_x3dh::keys::OperatorKeyPair;

use crate::{
    backup::{
        erasures::ErasurePlan,
        location::Location,
        manifest::{BackupFile, Manifest},
        verify::{VerifyError, read_file},
    },
    nodes::{Admin, AdminError},
};

#[derive(Debug, thiserror::Error)]
pub enum RestoreError {
    #[error(transparent)]
    Backup(#[from] VerifyError),
    /// The clock is behind the time of the backup, so the new epoch would not be higher.
    #[error(
        "the clock of this machine ({now}) is behind the time of the backup ({taken}): set the \
         clock"
    )]
    Clock { now: TimestampMs, taken: TimestampMs },
    /// An earlier run has finished the restore without some of the erasures.
    #[error(
        "the cluster serves already, and was restored without some of these erasures; they are not applied, because \
         the names may have new owners by now: see \"After a restore\" in docs/erasure.md"
    )]
    TooLateToErase,
    #[error(transparent)]
    Admin(#[from] AdminError),
}

/// Restores the new cluster of `admin` from the backup at `location`, whose `manifest` the caller
/// has [verified](crate::backup::verify()). The new epoch is the time `now` in milliseconds. `operator`
/// signs the epoch; without a signature, devices that know the operator's key refuse the cluster.
/// Calls `progress` after each file. The cluster serves only after it has applied the `erasures`.
pub async fn restore(
    admin: &Admin,
    location: &Location,
    manifest: &Manifest,
    erasures: &ErasurePlan,
    operator: Option<&OperatorKeyPair>,
    now: TimestampMs,
    mut progress: impl FnMut(&BackupFile),
) -> Result<Restored, RestoreError> {
    let mut epoch = Epoch(now.0);
    if now <= manifest.taken_ms || epoch <= manifest.epoch {
        return Err(RestoreError::Clock { now, taken: manifest.taken_ms });
    }
    let backup = manifest.backup;
    let started = loop {
        let signature = operator.map(|key| (*key.sign(&epoch_statement(epoch)).as_bytes()).into());
        let restore =
            Restore { backup, cluster_version: manifest.cluster_version, epoch, signature };
        let started: Restored = admin.post(path::RESTORE, &restore).await?;
        if started.epoch == epoch {
            break started;
        }
        // A restore that was interrupted continues in its epoch.
        epoch = started.epoch;
    };
    if !started.is_done {
        let records = path::restore_records(backup, epoch);
        for file in &manifest.files {
            let put = async |chunk| Ok::<_, RestoreError>(admin.post_bytes(&records, chunk).await?);
            read_file(location, file, put).await?;
            progress(file);
        }
    }
    // A cluster that serves already accepts only the erasures that it has applied.
    for part in erasures.erasures.chunks(Erasures::MAX) {
        let part = Erasures { erasures: part.to_vec() };
        match admin.erase_again(&path::restore_erasures(backup, epoch), &part).await {
            Err(AdminError::Refused { problem, .. }) if problem.code == Code::ClusterNotNew => {
                return Err(RestoreError::TooLateToErase);
            }
            result => result?,
        }
    }
    let end = path::restore_end(backup, started.epoch);
    Ok(admin.post(&end, &serde_json::json!({})).await?)
}
