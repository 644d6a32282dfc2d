//! Removes old backups.

use oncekey_api::backup::Plan;
use oncekey_types::BackupId;
use oncekey_x3dh::keys::OperatorPublic;

use crate::backup::{
    chain::{Chain, ChainError, StoredBackup},
    location::{Location, LocationError},
    verify::{VerifyError, verify},
};

#[derive(Debug, thiserror::Error)]
pub enum PruneError {
    #[error(transparent)]
    Chain(#[from] ChainError),
    #[error("cannot check that a good backup would be left")]
    Verify(#[source] VerifyError),
    #[error("cannot remove {0}")]
    Remove(String, #[source] LocationError),
}

/// Removes the oldest backups in the folders of `root` until `keep` are left, and calls `removed`
/// for each.
///
/// A backup counts only if its folder has not been renamed, and it is complete, is signed by
/// `operator`, and is from `cluster` or an ancestor. The newest good backup stays in any
/// case, with all after it. Finding that one means reading it, unless it is known to be `good`.
///
/// # Errors
///
/// If the store cannot be read, or a file cannot be deleted.
pub async fn prune(
    root: &Location,
    operator: &OperatorPublic,
    cluster: &Plan,
    keep: usize,
    good: Option<BackupId>,
    mut removed: impl FnMut(&Location),
) -> Result<(), PruneError> {
    let backups = Chain::read(root, operator).await?.of_lineage(cluster);

    let mut surplus = backups.len().saturating_sub(keep);
    if surplus > 0 {
        surplus = surplus.min(newest_good(&backups, operator, good).await?.unwrap_or(surplus));
    }

    for StoredBackup { location, .. } in &backups[..surplus] {
        location.remove().await.map_err(|error| PruneError::Remove(location.to_string(), error))?;
        removed(location);
    }
    Ok(())
}

/// The position of the newest intact backup, where those that were taken with a quorum come first.
async fn newest_good(
    backups: &[StoredBackup],
    operator: &OperatorPublic,
    good: Option<BackupId>,
) -> Result<Option<usize>, PruneError> {
    let mut candidates = Vec::from_iter(backups.iter().enumerate().rev());
    candidates.sort_by_key(|(_, stored)| stored.manifest.without_quorum);
    for (position, StoredBackup { location, manifest }) in candidates {
        if good == Some(manifest.backup) {
            return Ok(Some(position));
        }
        match verify(location, operator, |_| {}).await {
            Ok(_) => return Ok(Some(position)),
            Err(error) if error.is_damage() => tracing::warn!(%error, "{location} is damaged"),
            Err(error) => return Err(PruneError::Verify(error)),
        }
    }
    Ok(None)
}
