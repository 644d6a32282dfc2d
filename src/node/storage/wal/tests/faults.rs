//! Failing writes and syncs, and a full disk.

use super::*;

#[test]
#[ignore = "slow"]
fn after_a_failed_operation_nothing_is_retried_and_nothing_acknowledged_is_lost() {
    let script = script();
    let mut faults = 0;
    for operation in 0.. {
        let disk = SimDisk::new();
        disk.fail_at(operation);
        let Ok((mut test, _)) = TestLog::open(&disk) else { continue };
        let failed = test.run(&script);
        test.wal.shutdown();
        if disk.operations() <= operation {
            assert!(failed.is_ok());
            break;
        }
        let context = format!("operation {operation} failed");
        assert_eq!(disk.operations(), operation + 1, "{context}: another operation followed");
        assert_eq!(test.faults.lock().unwrap().len(), 1, "{context}: the node is notified once");
        let later = result_of(|done| test.wal.save_vote(ShardId(1), Bytes::new(), done));
        assert!(later.is_err(), "{context}: a later request is refused");
        // The process is killed, so the log reads from the page cache and must make that durable.
        disk.kill();
        let found = content(&disk).unwrap_or_else(|error| panic!("{context}: {error}"));
        assert!(test.allows(&found), "{context}: found {found:#?}");
        disk.power_cut(Tear::LoseAll);
        assert_eq!(content(&disk).unwrap(), found, "{context}: after a power cut");
        faults += 1;
    }
    assert!(faults > 100, "{faults} faults");
}

#[test]
fn a_failed_log_does_not_return_entries_that_it_could_not_truncate() {
    let disk = SimDisk::new();
    let group = ShardId(1);
    let (wal, _) = Wal::open(Arc::new(disk.mount()), options(), |_| ()).unwrap();
    let append = |index| result_of(|done| wal.append(group, index, vec![Bytes::from("old")], done));
    append(0).unwrap();
    disk.fail_at(disk.operations());
    append(1).unwrap_err();
    wal.truncate(group, 0, None);
    let read = wal.read(group, 0..1);
    assert!(matches!(read, Err(WalFault::Io { .. })), "{read:?}");
}

#[test]
fn the_node_is_notified_of_a_fault_before_any_caller() {
    let disk = SimDisk::new();
    let notified = Arc::new(Mutex::new(Vec::new()));
    let node = notified.clone();
    let on_fault = move |_: &WalFault| node.lock().unwrap().push("node");
    let (wal, _) = Wal::open(Arc::new(disk.mount()), options(), on_fault).unwrap();
    disk.fail_at(disk.operations() + 1);
    let (sender, answered) = mpsc::channel();
    for name in ["first", "second"] {
        let caller = notified.clone();
        let sender = sender.clone();
        let done = move |result: Result<(), WalFault>| {
            caller.lock().unwrap().push(name);
            sender.send(result.is_err()).unwrap();
        };
        wal.save_vote(ShardId(1), Bytes::from_static(b"vote"), Box::new(done));
    }
    assert_eq!([answered.recv(), answered.recv()], [Ok(true), Ok(true)]);
    assert_eq!(*notified.lock().unwrap(), ["node", "first", "second"]);
}

#[test]
fn a_callback_that_panics_stops_the_log_and_all_others_are_called() {
    let (mut test, _) = TestLog::open(&SimDisk::new()).unwrap();
    test.wal.save_vote(ShardId(1), Bytes::new(), Box::new(|_| panic!("planned by the test")));
    // The committer may still write some steps before it stops.
    while test.step(&Step::Vote { group: 1, vote: 1 }).is_ok() {}
    let refused = test.step(&Step::Vote { group: 1, vote: 1 }).unwrap_err();
    assert!(matches!(refused, WalFault::Panicked), "{refused}");
    assert_eq!(test.faults.lock().unwrap().len(), 1);
}

#[test]
fn a_full_disk_stops_the_log_with_a_clear_message_and_loses_nothing() {
    let script = script();
    let mut full = 0;
    for capacity in (500..6000).step_by(250) {
        let disk = SimDisk::new();
        disk.set_capacity(capacity);
        let Ok((mut test, _)) = TestLog::open(&disk) else { continue };
        let Err(fault) = test.run(&script) else { continue };
        let context = format!("capacity {capacity}");
        assert!(matches!(fault, WalFault::DiskFull { .. }), "{context}: {fault}");
        assert!(fault.to_string().contains("no space left"), "{fault}");
        test.wal.shutdown();
        disk.set_capacity(u64::MAX);
        disk.power_cut(Tear::Sectors(capacity));
        let found = content(&disk).unwrap_or_else(|error| panic!("{context}: {error}"));
        assert!(test.allows(&found), "{context}: found {found:#?}");
        full += 1;
    }
    assert!(full > 5, "the disk was full {full} times only");
}
