//! The backups of a location, in the order in which they were taken.
//!
//! A location holds the backups of one cluster, and then those of the cluster that is restored in
//! its place. Each manifest has the next number, so no clock decides which backup is the newest.

use std::collections::BTreeSet;

use futures_util::{StreamExt as _, stream};
use oncekey_api::backup::Plan;
use oncekey_types::{BackupId, TimestampMs};
use oncekey_x3dh::keys::OperatorPublic;

use crate::backup::{
    location::{Location, LocationError},
    manifest::{Manifest, ManifestError},
};

const CONCURRENT_READS: usize = 16;

#[derive(Debug, thiserror::Error)]
pub enum ChainError {
    #[error(transparent)]
    Location(#[from] LocationError),
    #[error(
        "cannot tell whether {0} is the newest backup; name the folder of the one that you want"
    )]
    Unreadable(String, #[source] ManifestError),
    #[error("cannot read the newest backup, {0}")]
    Store(String),
    #[error(
        "the location has backups, such as {0}, that are damaged or signed with another key, and do not name this \
         cluster; if their cluster was lost, restore it, and otherwise use another location"
    )]
    Unknown(String),
    #[error(
        "the location has backups of two clusters, of which neither has replaced the other: {0} and {1}; \
         name the folder of the one that you want, and move the other cluster's backups elsewhere"
    )]
    TwoClusters(String, String),
    #[error(
        "the location has the backups of another cluster, up to {newest}, and this one {reason}"
    )]
    OtherCluster { newest: String, reason: &'static str },
}

/// A complete backup that the operator has signed.
pub(crate) struct StoredBackup {
    pub(crate) location: Location,
    pub(crate) manifest: Manifest,
}

pub(crate) struct Chain {
    /// The oldest comes first.
    pub(crate) backups: Vec<StoredBackup>,
    /// The folders without a manifest that this program and this key accept, ordered by name.
    pub(crate) others: Vec<(Location, ManifestError)>,
}

/// Returns `location` if it holds a backup, and otherwise the newest complete backup in its
/// folders. If there is no backup at all, it also returns `location`.
///
/// # Errors
///
/// If the store cannot be read, or it is unclear which backup is the newest.
pub async fn newest(location: Location, operator: &OperatorPublic) -> Result<Location, ChainError> {
    if location.is_complete().await.map_err(LocationError::from)? {
        return Ok(location);
    }
    let Chain { mut backups, others } = Chain::read(&location, operator).await?;
    let newest = backups.pop();

    // Only its name says how old a folder without a valid manifest is.
    let newest_name = newest.as_ref().map(|newest| newest.location.to_string());
    for (folder, error) in others.into_iter().rev() {
        let is_earlier = Some(folder.to_string()) < newest_name;
        match error {
            // Those of an earlier key stay in the location.
            ManifestError::Missing | ManifestError::Signature if is_earlier => {}
            error if is_earlier => tracing::warn!(%error, "skipping {folder}"),
            ManifestError::Missing => tracing::warn!(
                "skipping {folder}, which has no manifest: that backup is running or was cut off"
            ),
            error => return Err(ChainError::Unreadable(folder.to_string(), error)),
        }
    }

    // Release 0.1 has let any cluster write to a location.
    let Some(newest) = newest else { return Ok(location) };
    let Manifest { cluster_id, epoch, .. } = &newest.manifest;
    let is_rival = |other: &&StoredBackup| {
        other.manifest.cluster_id != *cluster_id && other.manifest.epoch >= *epoch
    };
    match backups.iter().rfind(is_rival) {
        Some(rival) => Err(ChainError::TwoClusters(rival.summary(), newest.summary())),
        None => Ok(newest.location),
    }
}

impl Chain {
    pub(crate) async fn read(
        root: &Location,
        operator: &OperatorPublic,
    ) -> Result<Self, ChainError> {
        let read = async |folder: Location| (folder.read_manifest(operator).await, folder);
        let mut manifests =
            stream::iter(root.folders().await?).map(read).buffered(CONCURRENT_READS);

        let mut backups = Vec::new();
        let mut others = Vec::new();
        while let Some((manifest, location)) = manifests.next().await {
            match manifest {
                Ok(manifest) => backups.push(StoredBackup { location, manifest }),
                Err(error) => others.push((location, error)),
            }
        }

        sort(&mut backups);
        Ok(Self { backups, others })
    }

    /// The number of the next backup.
    pub(crate) fn next_number(&self) -> u64 {
        let numbers = self.backups.iter().filter_map(|stored| stored.manifest.number);
        numbers.max().unwrap_or(0).saturating_add(1)
    }

    /// The latest time among the backups without a number; see [`Manifest::after_ms`].
    pub(crate) fn latest_unnumbered(&self) -> Option<TimestampMs> {
        let manifests = self.backups.iter().map(|stored| &stored.manifest);
        manifests
            .filter(|manifest| manifest.number.is_none())
            .map(|manifest| manifest.taken_ms)
            .max()
    }

    /// Refuses a `cluster` that neither continues the chain nor has replaced its cluster.
    pub(crate) async fn admit(&self, cluster: &Plan) -> Result<(), ChainError> {
        let Some(newest) = self.backups.last() else { return self.admit_first(cluster).await };

        // The next number is unknown while a later manifest is out of reach.
        let unread =
            self.others.iter().rfind(|(_, error)| matches!(error, ManifestError::Store(_)));
        if let Some((folder, _)) =
            unread.filter(|(folder, _)| folder.folder_name() > newest.location.folder_name())
        {
            return Err(ChainError::Store(folder.to_string()));
        }

        let manifests = || self.backups.iter().map(|stored| &stored.manifest);
        let highest_epoch = manifests().map(|manifest| manifest.epoch).max().unwrap_or_default();
        let is_known = manifests().any(|manifest| manifest.cluster_id == cluster.cluster_id);

        // A node of release 0.1 does not name its backup.
        let is_descendant =
            |origin: BackupId| manifests().any(|manifest| manifest.has_lineage(origin.lineage()));
        let is_successor =
            cluster.epoch > highest_epoch && cluster.restored_from.is_none_or(is_descendant);

        let reason = match is_known {
            true if cluster.epoch >= highest_epoch => return Ok(()),
            true => "was replaced by it; stop this one, and point the job at the new nodes",
            false if cluster.is_drill => "is a drill; use another location",
            false if is_successor => return Ok(()),
            false => {
                "was not restored from them; if that cluster was lost, restore it, and otherwise use another location"
            }
        };
        Err(ChainError::OtherCluster { newest: newest.summary(), reason })
    }

    /// Without a valid manifest, we can only keep a new, empty cluster from taking over by mistake.
    async fn admit_first(&self, cluster: &Plan) -> Result<(), ChainError> {
        let invalid =
            self.others.iter().rfind(|(_, error)| !matches!(error, ManifestError::Missing));
        let Some((folder, _)) = invalid else { return Ok(()) };

        let manifest = folder.manifest_bytes().await;
        let manifest =
            manifest.map_err(|error| ChainError::Unreadable(folder.to_string(), error))?;
        let is_named = String::from_utf8_lossy(&manifest).contains(&cluster.cluster_id);
        let is_replacement = !cluster.epoch.is_first() && !cluster.is_drill;
        if is_named || is_replacement {
            Ok(())
        } else {
            Err(ChainError::Unknown(folder.to_string()))
        }
    }

    /// The backups of `cluster`, and of the clusters from which it descends.
    pub(crate) fn of_lineage(mut self, cluster: &Plan) -> Vec<StoredBackup> {
        let ancestors = cluster.restored_from.map(|origin| self.clusters_of(origin.lineage()));
        let ancestors = ancestors.unwrap_or_default();
        self.backups.retain(|StoredBackup { manifest, .. }| {
            let is_ancestor =
                manifest.epoch < cluster.epoch && ancestors.contains(&manifest.cluster_id);
            is_ancestor || manifest.cluster_id == cluster.cluster_id
        });
        self.backups
    }

    /// The ids of the clusters that have a backup of this `lineage`.
    fn clusters_of(&self, lineage: u64) -> BTreeSet<String> {
        let manifests = self.backups.iter().map(|stored| &stored.manifest);
        let related = manifests.filter(|manifest| manifest.has_lineage(lineage));
        related.map(|manifest| manifest.cluster_id.clone()).collect()
    }

    /// Whether `later` is a backup of the cluster of `chosen`, or of one that descends from it. A
    /// backup without a number does not tell its lineage, so its epoch must do.
    fn continues(&self, later: &Manifest, chosen: &Manifest) -> bool {
        let lineage = later.backup.lineage();
        let may_descend = later.number.is_none()
            || chosen.has_lineage(lineage)
            || self.clusters_of(lineage).contains(&chosen.cluster_id);
        later.cluster_id == chosen.cluster_id || (later.epoch > chosen.epoch && may_descend)
    }

    /// The backups that may know of erasures which `chosen` lacks, the newest first. `chosen` need
    /// not be in the chain, because its folder may have been renamed.
    pub(crate) fn later_than(&self, chosen: &Manifest) -> impl Iterator<Item = &StoredBackup> {
        let position =
            self.backups.iter().position(|stored| stored.manifest.backup == chosen.backup);
        let is_later =
            move |(place, StoredBackup { manifest, .. }): &(usize, &StoredBackup)| match position {
                // Its replicas may have been behind any other backup.
                _ if chosen.without_quorum => manifest.backup != chosen.backup,
                Some(position) => *place > position,
                None => (manifest.number, manifest.taken_ms) > (chosen.number, chosen.taken_ms),
            };

        let later =
            self.backups.iter().enumerate().rev().filter(is_later).map(|(_, stored)| stored);
        later.filter(|stored| self.continues(&stored.manifest, chosen))
    }
}

impl StoredBackup {
    fn summary(&self) -> String {
        format!(
            "{} with {}",
            self.location,
            oncekey_types::plural(self.manifest.totals.users, "user")
        )
    }
}

/// Orders backups by their numbers. Those of release 0.1 have none, and come first, by their times.
/// But after a downgrade, they follow the backups that have not seen them.
fn sort(backups: &mut [StoredBackup]) {
    let numbered = backups.iter().filter_map(|StoredBackup { manifest, .. }| {
        Some((manifest.number?, manifest.taken_ms.max(manifest.after_ms.unwrap_or_default())))
    });
    let numbered = Vec::from_iter(numbered);

    backups.sort_by_cached_key(
        |StoredBackup { manifest: Manifest { number, taken_ms, .. }, .. }| {
            let earlier =
                numbered.iter().filter(|(_, seen)| seen < taken_ms).map(|(number, _)| *number);
            (number.or_else(|| earlier.max()), number.is_none(), *taken_ms)
        },
    );
}

#[cfg(test)]
mod tests;
