//! The behaviour without faults.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use super::*;
use crate::disk::RealDisk;

const GROUP: ShardId = ShardId(1);

fn entry(text: &'static str) -> Bytes {
    Bytes::from_static(text.as_bytes())
}

#[test]
fn an_entry_can_be_read_at_once_and_a_truncated_one_cannot() {
    let (test, _) = TestLog::open(&SimDisk::new()).unwrap();
    let ignore = || -> Done { Box::new(|_| ()) };
    test.wal.append(GROUP, 5, vec![entry("a"), entry("b"), entry("c")], ignore());
    assert_eq!(test.wal.read(GROUP, 6..9).unwrap(), [(6, entry("b")), (7, entry("c"))]);
    test.wal.truncate(GROUP, 6, None);
    test.wal.append(GROUP, 6, vec![entry("d")], ignore());
    assert_eq!(test.wal.read(GROUP, 0..9).unwrap(), [(5, entry("a")), (6, entry("d"))]);
    assert_eq!(test.wal.entries(GROUP), Some((5, 6)));
    test.wal.purge(GROUP, 6, Bytes::new(), None);
    assert_eq!(test.wal.read(GROUP, 0..9).unwrap(), []);
    assert_eq!(test.wal.entries(GROUP), None);
}

#[test]
fn a_limited_read_gives_at_least_one_entry() {
    let (mut test, _) = TestLog::open(&SimDisk::new()).unwrap();
    test.step(&Step::Append { group: 1, count: 5, bytes: 92 }).unwrap();
    let count = |max_bytes| test.wal.read_up_to(GROUP, 0..9, max_bytes).unwrap().len();
    assert_eq!([count(0), count(199), count(200), count(9999)], [1, 1, 2, 5]);
}

#[test]
fn an_invalid_request_is_refused_and_changes_nothing() {
    let (mut test, _) = TestLog::open(&SimDisk::new()).unwrap();
    test.step(&Step::Append { group: 1, count: 2, bytes: 1 }).unwrap();
    let too_long = Bytes::from(vec![0; oncekey_types::limits::WAL_RECORD_MAX_BYTES + 1]);
    for (first, entries) in
        [(3, vec![entry("gap")]), (1, vec![entry("overlap")]), (2, vec![]), (2, vec![too_long])]
    {
        let refused = result_of(|done| test.wal.append(GROUP, first, entries, done)).unwrap_err();
        assert!(matches!(refused, WalFault::Refused(_)), "{refused}");
    }
    assert_eq!(test.wal.entries(GROUP), Some((0, 1)));
    test.step(&Step::Append { group: 1, count: 1, bytes: 1 }).unwrap();
    assert!(test.faults.lock().unwrap().is_empty());
}

#[test]
fn a_closed_log_can_only_be_read() {
    let (mut test, _) = TestLog::open(&SimDisk::new()).unwrap();
    test.step(&Step::Append { group: 1, count: 1, bytes: 1 }).unwrap();
    test.wal.shutdown();
    let refused = test.step(&Step::Vote { group: 1, vote: 1 }).unwrap_err();
    assert!(matches!(refused, WalFault::Closed), "{refused}");
    assert_eq!(test.wal.read(GROUP, 0..9).unwrap().len(), 1);
    assert!(test.faults.lock().unwrap().is_empty());
}

#[test]
fn callbacks_of_a_group_are_called_in_order() {
    let disk = SimDisk::new();
    let options = WalOptions { segment_bytes: 8192, queue_bytes: 500, ..options() };
    let (test, _) = TestLog::open_with(&disk, options).unwrap();
    std::thread::scope(|scope| {
        for group in 0..4 {
            let wal = test.wal.clone();
            scope.spawn(move || {
                let (sender, answers) = mpsc::channel();
                for index in 0..300u64 {
                    let sender = sender.clone();
                    let done = move |result: Result<(), WalFault>| {
                        result.unwrap();
                        sender.send(index).unwrap();
                    };
                    wal.append(ShardId(group), index, vec![payload(index, 20)], Box::new(done));
                }
                drop(sender);
                assert!(answers.iter().eq(0..300), "group {group}");
            });
        }
    });
    disk.power_cut(Tear::LoseAll);
    for (group, found) in content(&disk).unwrap() {
        assert_eq!(found.entries.len(), 300, "{group:?}");
    }
}

#[test]
fn a_done_may_submit_even_when_the_queue_is_full() {
    let options = WalOptions { queue_bytes: 1, ..options() };
    let (test, _) = TestLog::open_with(&SimDisk::new(), options).unwrap();
    let wal = test.wal.clone();
    result_of(|done| {
        let first = move |_| {
            for index in 1..9 {
                wal.append(GROUP, index, vec![entry("x")], Box::new(|_| ()));
            }
            wal.append(GROUP, 9, vec![entry("y")], done);
        };
        test.wal.append(GROUP, 0, vec![entry("w")], Box::new(first));
    })
    .unwrap();
}

#[test]
fn purging_the_entries_of_old_segments_frees_them() {
    let (mut test, _) = TestLog::open(&SimDisk::new()).unwrap();
    for _ in 0..20 {
        test.step(&Step::Append { group: 1, count: 1, bytes: 100 }).unwrap();
        test.step(&Step::Append { group: 2, count: 1, bytes: 100 }).unwrap();
    }
    assert!(test.wal.stats().segments > 3);
    // Segments are freed after the callback, so the log may briefly report nothing to purge.
    let started = Instant::now();
    while test.wal.stats().segments > 1 {
        for (group, last) in test.wal.entries_before(1) {
            result_of(|done| test.wal.purge(group, last, Bytes::new(), Some(done))).unwrap();
        }
        assert!(started.elapsed() < Duration::from_secs(10), "{:?}", test.wal.stats());
        std::thread::yield_now();
    }
    assert!(test.wal.entries_before(1).is_empty());
}

#[test]
fn nothing_is_left_on_disk_of_purged_entries_that_are_erased() {
    let dir = tempfile::tempdir().unwrap();
    let disk = Arc::new(RealDisk::open(dir.path()).unwrap());
    let (wal, _) = Wal::open(disk, options(), |fault| panic!("{fault}")).unwrap();
    let found = |text: &str| {
        let files = std::fs::read_dir(dir.path()).unwrap();
        // A file that is deleted meanwhile has nothing.
        let mut content = files.map(|file| std::fs::read(file.unwrap().path()).unwrap_or_default());
        content.any(|bytes| bytes.windows(text.len()).any(|part| part == text.as_bytes()))
    };
    for index in 0..40 {
        let entries = vec![Bytes::from(format!("alice fetched {index}").repeat(9))];
        result_of(|done| wal.append(GROUP, index, entries, done)).unwrap();
    }
    wal.purge(GROUP, 38, Bytes::new(), None);
    assert!(found("fetched 38"));
    result_of(|done| wal.erase_purged(done)).unwrap();
    assert!(found("fetched 38"), "the last entry is beside it");
    wal.purge(GROUP, 39, Bytes::new(), None);
    result_of(|done| wal.erase_purged(done)).unwrap();
    assert!(!found("fetched"));
}

#[test]
fn a_committed_position_forces_no_sync() {
    let (test, _) = TestLog::open(&SimDisk::new()).unwrap();
    let before = test.disk.operations();
    test.wal.save_committed(GROUP, entry("7"));
    assert_eq!(test.wal.stats().queued_bytes, 0);
    assert_eq!(test.disk.operations(), before);
    test.wal.shutdown();
    assert_eq!(content(&test.disk).unwrap()[&GROUP].committed, Some(entry("7")));
}

#[test]
fn recovery_reports_the_progress_before_the_restart() {
    let disk = SimDisk::new();
    let (mut test, _) = TestLog::open(&disk).unwrap();
    test.run(&script()).unwrap();
    let progress = test.wal.progress();
    disk.power_cut(Tear::LoseAll);
    let (test, recovery) = TestLog::open(&disk).unwrap();
    assert_eq!(recovery.progress, progress);
    assert!(test.wal.progress() > progress, "opening writes a mark");
}

#[test]
fn dropping_the_last_handle_closes_the_log() {
    let disk = Arc::new(SimDisk::new().mount());
    let (wal, _) = Wal::open(disk.clone(), options(), |_| ()).unwrap();
    let calls = Arc::new(AtomicUsize::new(0));
    for index in 0..50 {
        let calls = calls.clone();
        let done = move |result: Result<(), WalFault>| {
            result.unwrap();
            calls.fetch_add(1, Ordering::Relaxed);
        };
        wal.append(GROUP, index, vec![entry("x")], Box::new(done));
    }
    drop(wal);
    assert_eq!(calls.load(Ordering::Relaxed), 50);
    assert_eq!(Arc::strong_count(&disk), 1, "the log has released the disk");
}

#[test]
fn a_log_on_a_real_disk_can_be_reopened() {
    let dir = tempfile::tempdir().unwrap();
    let open = || {
        let disk = RealDisk::open(dir.path()).unwrap();
        Wal::open(Arc::new(disk), options(), |fault| panic!("{fault}")).unwrap()
    };
    let (wal, recovery) = open();
    assert!(recovery.groups.is_empty());
    let mut model = Model::default();
    for step in script() {
        model.apply(&step, &wal).unwrap();
    }
    drop(wal);
    let (wal, recovery) = open();
    assert_eq!(read_content(&wal, &recovery), model.content());
}
