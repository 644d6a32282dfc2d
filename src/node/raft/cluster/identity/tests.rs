use oncekey_storage::disk::{SimDisk, Tear};

use super::*;

fn try_open(disk: &SimDisk, cluster: &str, node: u64) -> Option<Identity> {
    let mount = Arc::new(disk.mount());
    Identity::open(Path::new("data"), mount, cluster, NodeId(node)).ok()
}

fn open(disk: &SimDisk) -> Identity {
    try_open(disk, "test", 1).unwrap()
}

#[test]
fn a_node_with_another_disk_is_refused_even_after_a_restart() {
    let disk = SimDisk::new();
    open(&disk).check_peer(NodeId(2), Incarnation(7), first_run(9)).unwrap();
    let identity = open(&disk);
    assert!(identity.check_peer(NodeId(2), Incarnation(7), first_run(9)).is_ok());
    assert!(matches!(
        identity.check_peer(NodeId(2), Incarnation(8), first_run(9)),
        Err(PeerError::IncarnationMismatch(_))
    ));
}

#[test]
fn a_folder_serves_one_node_of_one_cluster() {
    let disk = SimDisk::new();
    open(&disk);
    assert!(try_open(&disk, "other", 1).is_none());
    assert!(try_open(&disk, "test", 2).is_none());
}

#[test]
fn a_new_disk_keeps_the_next_id_of_its_place() {
    let disk = SimDisk::new();
    let first = open(&disk);
    let next = first.with_next_id().unwrap();
    assert_eq!((next.node, next.incarnation), (NodeId(1001), first.incarnation));
    assert_eq!(open(&disk).node, NodeId(1001));
    assert!(try_open(&disk, "test", 2).is_none());
}

#[test]
fn a_folder_of_another_format_is_refused_in_a_line() {
    let disk = SimDisk::new();
    let first = open(&disk);
    for version in [VERSION - 1, VERSION + 1] {
        let other = IdentityFile { version, ..first.record.read().clone() };
        write(&disk.mount(), &other).unwrap();
        let mount = Arc::new(disk.mount());
        let opened = Identity::open(Path::new("/data"), mount, "test", NodeId(1));
        let line = opened.err().unwrap().to_string();
        assert!(line.contains("the data folder has format") && !line.contains('\n'), "{line}");
    }
}

#[test]
fn a_peer_is_known_after_a_power_cut_at_any_moment() {
    for operation in 0.. {
        let disk = SimDisk::new();
        let identity = open(&disk);
        let incarnation = identity.incarnation;
        disk.crash_at(disk.operations() + operation);
        let stored = identity.check_peer(NodeId(2), Incarnation(7), first_run(9)).is_ok();
        disk.power_cut(Tear::LoseAll);
        let again = open(&disk);
        assert_eq!(again.incarnation, incarnation, "cut at operation {operation}");
        if stored {
            assert_eq!(again.known_peers(), [NodeId(2)], "cut at operation {operation}");
            return;
        }
        again.check_peer(NodeId(2), Incarnation(7), first_run(9)).unwrap();
    }
}

fn first_run(written: u64) -> LogProgress {
    LogProgress { run: 1, at_start: 3, written }
}

#[test]
fn a_node_whose_disk_was_rolled_back_is_refused() {
    let disk = SimDisk::new();
    let identity = open(&disk);
    identity.check_peer(NodeId(2), Incarnation(7), first_run(3)).unwrap();
    identity.note_progress(NodeId(2), first_run(12));
    let check = |identity: &Identity, at_start| {
        let progress = LogProgress { run: 2, at_start, written: 20 };
        identity.check_peer(NodeId(2), Incarnation(7), progress)
    };
    assert!(matches!(check(&identity, 11), Err(PeerError::DiskRolledBack { .. })));

    identity.save_progress().unwrap();
    let again = open(&disk);
    assert!(matches!(check(&again, 11), Err(PeerError::DiskRolledBack { .. })), "after a restart");
    assert!(check(&again, 12).is_ok());
}

#[test]
fn a_report_that_arrives_late_is_no_old_disk() {
    let disk = SimDisk::new();
    let identity = open(&disk);
    identity.check_peer(NodeId(2), Incarnation(7), first_run(3)).unwrap();
    identity.note_progress(NodeId(2), first_run(12));
    identity.check_peer(NodeId(2), Incarnation(7), first_run(5)).unwrap();

    // The other node restarts in the meantime and remembers the reports.
    identity.save_progress().unwrap();
    open(&disk).check_peer(NodeId(2), Incarnation(7), first_run(5)).unwrap();
}

#[test]
fn a_disk_stays_excluded() {
    let disk = SimDisk::new();
    let identity = open(&disk);
    assert_eq!(identity.excluded(), None);
    identity.exclude(Exclusion::DiskRolledBack).unwrap();
    assert_eq!(open(&disk).excluded(), Some(Exclusion::DiskRolledBack));
}

#[test]
fn no_flipped_bit_changes_what_is_read_from_the_file() {
    let disk = Arc::new(oncekey_storage::disk::SimDisk::default().mount());
    let path = Path::new(FILE);
    Identity::open(path, disk.clone(), "test", NodeId(1)).unwrap();
    let intact = small_file::read(&*disk, FILE).unwrap();
    for bit in 0..8 * intact.len() {
        let mut bytes = intact.clone();
        bytes[bit / 8] ^= 1 << (bit % 8);
        if let Ok(record) = parse(path, &bytes, "test", NodeId(1)) {
            assert_eq!(serde_json::to_vec_pretty(&record).unwrap(), intact, "bit {bit}");
        }
    }
}
