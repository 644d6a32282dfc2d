use std::fs;

use oncekey_state_machine::ClusterVersion;
use oncekey_types::Epoch;
use oncekey_x3dh::keys::OperatorKeyPair;
use tempfile::TempDir;

use super::*;
use crate::backup::{
    manifest::tests::{manifest, operator},
    retention::prune,
    verify::tests::write,
};

/// A location with a folder for each day of a month.
struct Month {
    dir: TempDir,
    root: Location,
}

fn on(day: u8) -> String {
    format!("2026-11-{day:02}T020000.000Z")
}

/// A cluster that was restored in this `epoch` from a backup of the cluster `origin`.
fn cluster(id: u64, epoch: u64, origin: Option<u64>) -> Plan {
    Plan {
        cluster: "test".into(),
        cluster_id: format!("{id:016x}"),
        epoch: Epoch(epoch),
        cluster_version: ClusterVersion::FIRST,
        replicas: Vec::new(),
        members: Vec::new(),
        time: None,
        restored_from: origin.map(|origin| BackupId::new(origin, 0)),
        is_drill: false,
    }
}

fn original() -> Plan {
    cluster(1, 0, None)
}

impl Month {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let root = Location::create(dir.path().to_str().unwrap()).unwrap();
        Self { dir, root }
    }

    async fn chain(&self) -> Chain {
        Chain::read(&self.root, operator().public()).await.unwrap()
    }

    /// Writes a backup as release 0.1 does, whose clock shows this `day`.
    async fn put_released(&self, day: u8, cluster: &Plan) {
        write(&self.root.folder(&on(day)), Self::manifest(day, cluster), 1).await;
    }

    async fn put(&self, day: u8, cluster: &Plan) {
        let chain = self.chain().await;
        chain.admit(cluster).await.unwrap();
        let number = Some(chain.next_number());
        let after_ms = chain.latest_unnumbered();
        let backup = BackupId::new(cluster.restored_from.map_or(1, BackupId::lineage), day.into());
        let manifest = Manifest { backup, number, after_ms, ..Self::manifest(day, cluster) };
        write(&self.root.folder(&on(day)), manifest, 1).await;
    }

    fn manifest(day: u8, cluster: &Plan) -> Manifest {
        Manifest {
            backup: BackupId::new(rand::random(), 0),
            cluster_id: cluster.cluster_id.clone(),
            epoch: cluster.epoch,
            taken_ms: TimestampMs(day.into()),
            ..manifest()
        }
    }

    async fn days(&self) -> Vec<u64> {
        self.chain().await.backups.iter().map(|link| link.manifest.taken_ms.0).collect()
    }

    async fn newest(&self) -> Result<String, ChainError> {
        let found = newest(self.root.clone(), operator().public()).await?.to_string();
        Ok(found.rsplit('/').next().unwrap().to_owned())
    }

    async fn prune(&self, cluster: &Plan, keep: usize) -> Vec<u64> {
        prune(&self.root, operator().public(), cluster, keep, None, |_| {}).await.unwrap();
        self.days().await
    }
}

#[tokio::test]
async fn backups_are_in_the_order_in_which_they_were_taken_whatever_the_clocks_showed() {
    let month = Month::new();
    month.put_released(2, &original()).await;
    month.put_released(25, &original()).await;
    for day in [20, 4, 5] {
        month.put(day, &original()).await;
    }
    assert_eq!(month.days().await, [2, 25, 20, 4, 5]);
    assert_eq!(month.newest().await.unwrap(), on(5));
    assert_eq!(month.prune(&original(), 2).await, [4, 5]);

    month.put(6, &original()).await;
    month.put_released(7, &original()).await;
    month.put(8, &original()).await;
    month.put_released(9, &original()).await;
    assert_eq!(month.days().await, [4, 5, 6, 7, 8, 9], "two downgrades");
}

#[tokio::test]
async fn only_the_cluster_of_a_location_and_its_replacement_may_add_to_it() {
    let month = Month::new();
    month.put(1, &original()).await;
    let refusal =
        async |cluster| month.chain().await.admit(&cluster).await.unwrap_err().to_string();
    assert!(refusal(cluster(2, 0, None)).await.contains("was not restored from them"));
    assert!(refusal(cluster(2, 10, Some(9))).await.contains("was not restored from them"));

    let restored = cluster(2, 10, Some(1));
    assert!(refusal(Plan { is_drill: true, ..restored.clone() }).await.contains("is a drill"));
    month.put(2, &restored).await;
    assert!(refusal(original()).await.contains("was replaced"));

    month.put(3, &restored).await;
    assert_eq!(month.prune(&restored, 2).await, [2, 3], "those from before the restore go, too");
}

#[tokio::test]
async fn an_empty_cluster_that_release_0_1_has_saved_does_not_pass_for_the_newest() {
    let month = Month::new();
    month.put_released(1, &original()).await;
    month.put_released(2, &cluster(2, 0, None)).await;
    month.put(3, &cluster(2, 0, None)).await;
    assert!(matches!(month.newest().await, Err(ChainError::TwoClusters(..))));
    assert_eq!(month.prune(&cluster(2, 0, None), 1).await, [1, 3]);
}

#[tokio::test]
async fn the_backups_of_an_unrelated_cluster_are_neither_pruned_nor_taken_for_earlier_ones() {
    let month = Month::new();
    let restored = cluster(2, 10, Some(1));
    month.put(2, &restored).await;
    month.put_released(1, &cluster(7, 0, None)).await;
    month.put(3, &restored).await;
    assert_eq!(month.prune(&restored, 1).await, [1, 3]);

    let chain = month.chain().await;
    assert_eq!(chain.later_than(&chain.backups[0].manifest).count(), 0);
}

#[tokio::test]
async fn no_older_backup_is_taken_in_place_of_one_with_a_bad_manifest() {
    let month = Month::new();
    let forge = async |day| {
        let (_, bytes) = Month::manifest(day, &original())
            .encode(&OperatorKeyPair::from_seed(&[2; 32]))
            .unwrap();
        month.root.folder(&on(day)).write_manifest(bytes).await.unwrap();
    };
    forge(1).await;
    assert!(matches!(
        month.chain().await.admit(&cluster(2, 0, None)).await,
        Err(ChainError::Unknown(_))
    ));
    month.put(2, &original()).await;
    fs::create_dir(month.dir.path().join(on(3))).unwrap();
    fs::create_dir(month.dir.path().join("set-aside")).unwrap();
    assert_eq!(month.newest().await.unwrap(), on(2));

    forge(4).await;
    assert!(matches!(
        month.newest().await,
        Err(ChainError::Unreadable(_, ManifestError::Signature))
    ));
    month.prune(&original(), 1).await;
    assert_eq!(fs::read_dir(month.dir.path()).unwrap().count(), 5, "all others stay");
}

#[tokio::test]
async fn the_last_good_backup_is_not_pruned() {
    let month = Month::new();
    for day in 1..=4 {
        month.put(day, &original()).await;
    }
    fs::write(month.dir.path().join(on(3)).join("users-00000000.backup"), "damaged").unwrap();
    fs::remove_file(month.dir.path().join(on(4)).join("users-00000000.backup")).unwrap();
    assert_eq!(month.prune(&original(), 1).await, [2, 3, 4]);
}
