//! Entries that stay while those of another group come and go.

use super::*;

const QUIET: ShardId = ShardId(1);
const BUSY: ShardId = ShardId(2);

/// Opens a log that writes only in [`Wal::work`].
fn open(disk: &SimDisk) -> Wal {
    Wal::open_without_thread(Arc::new(disk.mount()), options(), |_| (), || ()).unwrap().0
}

fn append_quiet(wal: &Wal, index: u64) {
    wal.append(QUIET, index, vec![payload(index, 20)], Box::new(drop));
}

/// Queues an entry that takes most of a segment, and its purge.
fn append_garbage(wal: &Wal, index: u64, done: Done) {
    wal.append(BUSY, index, vec![payload(index, 500)], Box::new(drop));
    wal.purge(BUSY, index, Bytes::new(), Some(done));
}

/// A log whose next garbage causes the rewrite of its only entry.
fn before_rewrite(disk: &SimDisk) -> Wal {
    let wal = open(disk);
    append_quiet(&wal, 7);
    for index in 0..3 {
        append_garbage(&wal, index, Box::new(drop));
        assert!(wal.work());
    }
    wal
}

#[test]
fn the_log_stays_in_proportion_to_its_live_entries() {
    // 300 entries and as much garbage take 50 segments.
    for (quiet_entries, segments_max) in [(1, 3), (300, 60)] {
        let disk = SimDisk::new();
        let wal = open(&disk);
        for index in 0..600 {
            if index < quiet_entries {
                append_quiet(&wal, index);
            }
            append_garbage(&wal, index, Box::new(drop));
            assert!(wal.work());
            assert!(wal.stats().segments <= segments_max, "{:?}", wal.stats());
        }

        let rewritten = wal.stats().records - 2 * 600 - quiet_entries;
        assert!(rewritten * 49 < 600 * 550, "{rewritten} entries are more than the garbage");
        disk.power_cut(Tear::LoseAll);
        let expected = (0..quiet_entries).map(|index| (index, payload(index, 20)));
        assert_eq!(content(&disk).unwrap()[&QUIET].entries, expected.collect());
    }
}

#[test]
fn a_rewrite_neither_anticipates_nor_undoes_a_queued_truncation() {
    let disk = SimDisk::new();
    let wal = before_rewrite(&disk);
    let replacement = Bytes::from("of a later leader");
    let entries = vec![replacement.clone()];
    let caller = wal.clone();
    let replace = move |_| {
        caller.truncate(QUIET, 7, None);
        caller.append(QUIET, 7, entries, Box::new(drop));
    };
    append_garbage(&wal, 3, Box::new(replace));

    for durable in [payload(7, 20), replacement.clone()] {
        assert!(wal.work());
        assert!(disk.content("0000000000000001.log").is_none(), "the entry was rewritten");
        assert_eq!(wal.read(QUIET, 0..9).unwrap(), [(7, replacement.clone())]);
        let cut = disk.fork();
        cut.power_cut(Tear::LoseAll);
        assert_eq!(content(&cut).unwrap()[&QUIET].entries, [(7, durable)].into());
    }
}

/// Flips a bit of the entry of [`before_rewrite`].
fn damage_entry(disk: &SimDisk, name: &str) {
    let log = disk.content(name).unwrap();
    let entry = log.windows(28).position(|window| window == payload(7, 20)).unwrap();
    disk.flip_bit(name, entry + 10, 0);
}

#[test]
fn a_damaged_entry_does_not_get_a_new_checksum() {
    let disk = SimDisk::new();
    let wal = before_rewrite(&disk);
    damage_entry(&disk, "0000000000000001.log");
    append_garbage(&wal, 3, Box::new(drop));

    assert!(!wal.work());
    assert!(matches!(content(&disk), Err(WalFault::Damaged { segment: 1, .. })));
}

#[test]
fn a_damaged_rewrite_does_not_look_torn_once_the_original_is_gone() {
    let disk = SimDisk::new();
    let wal = before_rewrite(&disk);
    append_garbage(&wal, 3, Box::new(drop));
    assert!(wal.work());
    disk.kill();

    damage_entry(&disk, "0000000000000004.log");
    assert!(matches!(content(&disk), Err(WalFault::Damaged { .. })));
}

#[test]
fn an_entry_can_be_read_while_it_is_rewritten() {
    let wal = before_rewrite(&SimDisk::new());
    let reader = wal.clone();
    let reading = std::thread::spawn(move || {
        while reader.progress() < 3000 {
            assert_eq!(reader.read(QUIET, 0..9).unwrap(), [(7, payload(7, 20))]);
        }
    });

    for index in (3..).take_while(|_| !reading.is_finished()) {
        append_garbage(&wal, index, Box::new(drop));
        assert!(wal.work());
    }
    reading.join().unwrap();
}

#[test]
fn a_request_does_not_wait_until_a_long_log_is_freed() {
    let wal = open(&SimDisk::new());
    for index in 0..100 {
        wal.append(BUSY, index, vec![payload(index, 500)], Box::new(drop));
        assert!(wal.work());
    }

    // This request arrives when the purge is durable, and before any segment is freed.
    let writer = wal.clone();
    wal.purge(BUSY, 99, Bytes::new(), Some(Box::new(move |_| append_quiet(&writer, 0))));
    assert!(wal.work());
    assert!(wal.stats().segments > 50, "{:?}", wal.stats());

    assert!(wal.work());
    assert!(wal.stats().segments <= 3, "{:?}", wal.stats());
}
