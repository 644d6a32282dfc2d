//! Removes old backups.

use oncekey_x3dh::keys::OperatorPublic;

use crate::backup::{location::Location, manifest::Manifest};

/// Removes the oldest backups in the folders of `root` until `keep` are left, and returns their
/// locations.
///
/// A backup counts only if its folder has not been renamed, and it is complete, is signed by
/// `operator`, and is from the same cluster as `newest`. All other folders are left alone, and
/// `newest` itself is never removed.
///
/// # Errors
///
/// If the store cannot be listed, or a file cannot be deleted.
pub async fn prune(
    root: &Location,
    operator: &OperatorPublic,
    newest: &Manifest,
    keep: usize,
) -> Result<Vec<Location>, object_store::Error> {
    let mut others = root.backups(operator).await?;
    others.retain(|(_, other)| {
        other.cluster_id == newest.cluster_id && other.backup != newest.backup
    });

    let surplus = (others.len() + 1).saturating_sub(keep);
    let mut removed = Vec::new();
    for (backup, _) in others.into_iter().take(surplus) {
        backup.remove().await?;
        removed.push(backup);
    }
    Ok(removed)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use oncekey_types::{BackupId, TimestampMs};
    use oncekey_x3dh::keys::OperatorKeyPair;

    use super::*;
    use crate::backup::manifest::tests::{manifest, operator};

    /// Writes the backup number `taken`, of that time, to the folder `name`.
    async fn put(
        root: &Location,
        name: &str,
        cluster: &str,
        taken: u8,
        key: &OperatorKeyPair,
    ) -> Manifest {
        let manifest = Manifest {
            backup: BackupId([taken; 16]),
            cluster_id: cluster.into(),
            taken_ms: TimestampMs(taken.into()),
            ..manifest()
        };
        let (manifest, bytes) = manifest.encode(key).unwrap();
        root.folder(name).write_manifest(bytes).await.unwrap();
        manifest
    }

    /// The name of the folder of a backup from this `day` of a month.
    fn on(day: u8) -> String {
        format!("2026-11-{day:02}T020000.000Z")
    }

    #[tokio::test]
    async fn only_the_oldest_complete_backups_of_the_same_cluster_are_removed() {
        let dir = tempfile::tempdir().unwrap();
        let root = Location::create(dir.path().to_str().unwrap()).unwrap();
        let operator = operator();
        for day in 1..=3 {
            put(&root, &on(day), "c1", day, &operator).await;
        }
        put(&root, &on(11), "c2", 1, &operator).await;
        put(&root, &on(12), "c1", 1, &OperatorKeyPair::from_seed(&[2; 32])).await;
        put(&root, "set-aside", "c1", 1, &operator).await;
        let incomplete = dir.path().join(on(13));
        fs::create_dir(&incomplete).unwrap();
        fs::write(incomplete.join("users-00000000.backup"), "half").unwrap();
        // The clock has been set back since.
        let newest = put(&root, &on(4), "c1", 0, &operator).await;

        let left = || Vec::from_iter((1..=4).filter(|day| dir.path().join(on(*day)).exists()));
        let prune =
            async |keep| prune(&root, operator.public(), &newest, keep).await.unwrap().len();
        assert_eq!((prune(4).await, left()), (0, vec![1, 2, 3, 4]));
        assert_eq!((prune(2).await, left()), (2, vec![3, 4]));
        assert_eq!((prune(0).await, left()), (1, vec![4]));
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 5, "the others stay");
    }

    #[tokio::test]
    async fn the_newest_complete_backup_of_a_place_is_found() {
        let dir = tempfile::tempdir().unwrap();
        let text = dir.path().to_str().unwrap();
        let root = Location::create(text).unwrap();
        assert_eq!(root.clone().newest().await.unwrap().to_string(), text, "there is none");

        put(&root, &on(23), "c1", 1, &operator()).await;
        put(&root, &on(24), "c1", 2, &operator()).await;
        put(&root, "set-aside", "c1", 1, &operator()).await;
        fs::create_dir(dir.path().join(on(25))).unwrap();
        let newest = root.newest().await.unwrap();
        assert_eq!(newest.to_string(), format!("{text}/{}", on(24)));
        assert_eq!(newest.clone().newest().await.unwrap().to_string(), newest.to_string());
    }
}
