//! Flipped bits and missing files.

use super::*;

/// A disk with a closed log, and the content of the log.
fn closed_log() -> (SimDisk, BTreeMap<ShardId, ModelGroup>) {
    let disk = SimDisk::new();
    let (mut test, _) = TestLog::open(&disk).unwrap();
    test.run(&script()).unwrap();
    test.wal.shutdown();
    (disk, test.submitted.content())
}

fn segment_names(disk: &SimDisk) -> Vec<String> {
    let mut names = disk.names();
    names.retain(|name| name.ends_with(".log"));
    names
}

#[test]
fn a_flipped_bit_is_detected_or_harmless() {
    let (disk, expected) = closed_log();
    let mut damaged = 0;
    let mut harmless = 0;
    for name in segment_names(&disk) {
        for byte in 0..disk.content(&name).unwrap().len() {
            let disk = disk.fork();
            let bit = u8::try_from(byte % 8).unwrap();
            disk.flip_bit(&name, byte, bit);
            match content(&disk) {
                Ok(found) => {
                    assert_eq!(found, expected, "bit {bit} of byte {byte} of {name} flipped");
                    harmless += 1;
                }
                Err(WalFault::Damaged { .. } | WalFault::Format { .. }) => damaged += 1,
                Err(error) => panic!("bit {bit} of byte {byte} of {name} flipped: {error}"),
            }
        }
    }
    assert!(damaged > 2000, "{damaged} found, {harmless} harmless");
}

#[test]
fn without_a_mark_only_the_last_batch_can_look_torn() {
    let disk = SimDisk::new();
    let (mut test, _) = TestLog::open(&disk).unwrap();
    test.run(&script()).unwrap();
    let prior = test.acknowledged.content();

    // The process is killed at the moment of the acknowledgement. Any later, the log might have
    // rewritten old entries, and that batch would be the last one.
    let killed = disk.clone();
    let saved = result_of(|done| {
        let kill = move |result| {
            killed.kill();
            done(result);
        };
        test.wal.save_vote(ShardId(3), Bytes::from_static(b"last"), Box::new(kill));
    });
    saved.unwrap();
    let intact = content(&disk.fork()).unwrap();
    assert_eq!(intact[&ShardId(3)].vote.as_deref(), Some(&b"last"[..]));

    let newest = segment_names(&disk).pop().unwrap();
    let mut torn = 0;
    for byte in 0..disk.content(&newest).unwrap().len() {
        let disk = disk.fork();
        disk.flip_bit(&newest, byte, 3);
        match content(&disk) {
            Ok(found) if found == prior => torn += 1,
            Ok(found) => assert_eq!(found, intact, "byte {byte} of {newest}"),
            Err(WalFault::Damaged { .. } | WalFault::Format { .. }) => {}
            Err(error) => panic!("byte {byte} of {newest}: {error}"),
        }
    }

    // A header and one record.
    assert!((40..200).contains(&torn), "{torn} bytes of the last batch");
}

#[test]
fn an_idle_log_marks_its_last_batch() {
    let disk = SimDisk::new();
    let options = WalOptions { idle_mark_ms: Some(1), ..options() };
    let (mut test, _) = TestLog::open_with(&disk, options).unwrap();
    let batches = test.wal.stats().batches;
    test.step(&Step::Vote { group: 1, vote: 1 }).unwrap();
    while test.wal.stats().batches < batches + 2 {
        std::thread::yield_now();
    }
    disk.kill();
    let log = disk.content("0000000000000001.log").unwrap();
    let vote = log.windows(9).position(|window| window == [1; 9]).unwrap();
    disk.flip_bit("0000000000000001.log", vote, 0);
    let refused = content(&disk).unwrap_err();
    assert!(matches!(refused, WalFault::Damaged { segment: 1, .. }), "{refused}");
}

#[test]
fn a_missing_segment_is_detected() {
    let (disk, _) = closed_log();
    let names = segment_names(&disk);
    assert!(names.len() > 2, "{names:?}");
    for name in names {
        let disk = disk.fork();
        disk.mount().remove(&name).unwrap();
        let refused = content(&disk).map(drop).unwrap_err();
        assert!(matches!(refused, WalFault::Damaged { .. }), "without {name}: {refused}");
    }
}

#[test]
fn a_damaged_seal_is_detected() {
    // Without purges only the seals show the damage.
    let disk = SimDisk::new();
    let (mut test, _) = TestLog::open(&disk).unwrap();
    for _ in 0..20 {
        test.step(&Step::Append { group: 1, count: 1, bytes: 100 }).unwrap();
    }
    test.wal.shutdown();
    let names = segment_names(&disk);
    for name in &names[..names.len() - 1] {
        let log = disk.content(name).unwrap();
        let id = u64::from_str_radix(&name[..16], 16).unwrap();
        let salt = segment::SegmentHeader::decode(&log, id).unwrap().0.salt;
        let headers = (0..log.len()).step_by(8).filter_map(|at| {
            record::BatchHeader::decode(&log[at..], salt).map(|header| (at, header.kind))
        });
        let (at, kind) = headers.max_by_key(|(at, _)| *at).unwrap();
        assert_eq!(kind, record::BatchKind::Seal, "{name}");
        let disk = disk.fork();
        disk.flip_bit(name, at + 20, 0);
        let refused = content(&disk).map(drop).unwrap_err();
        assert!(matches!(refused, WalFault::Damaged { .. }), "{name}: {refused}");
    }
}

/// A client chooses most bytes of its keys, and these stay in a segment file that is reused.
#[test]
fn an_old_entry_cannot_imitate_a_later_batch() {
    let mut imitations = Vec::new();
    for _ in 0..record::ALIGNMENT {
        // The id of the segment is all that a client could guess.
        let kind = record::BatchKind::Data;
        let header =
            record::BatchHeader { salt: 3, sequence: 1 << 40, body_bytes: 0, records: 0, kind };
        imitations.extend(header.encode());
        // This gives each copy another alignment.
        imitations.push(0);
    }
    let disk = SimDisk::new();
    let options = WalOptions { segment_bytes: 16_000, ..options() };
    let (test, _) = TestLog::open_with(&disk, options).unwrap();
    let group = ShardId(1);
    let append = |index, entry: Vec<u8>| {
        result_of(|done| test.wal.append(group, index, vec![entry.into()], done)).unwrap();
    };
    append(0, [&[0; 8000][..], &imitations].concat());
    append(1, vec![0; 15_000]);
    result_of(|done| test.wal.purge(group, 0, Bytes::from("purged"), Some(done))).unwrap();
    append(2, vec![0; 2000]);
    test.wal.shutdown();

    let reused = disk.content("0000000000000003.log").unwrap();
    assert!(reused.windows(imitations.len()).any(|window| window == imitations));
    assert_eq!(content(&disk).unwrap()[&group].entries.len(), 2);
}

#[test]
fn a_log_of_another_version_is_refused() {
    let disk = SimDisk::new();
    let (test, _) = TestLog::open(&disk).unwrap();
    test.wal.shutdown();
    disk.flip_bit("0000000000000001.log", 8, 0);
    let refused = content(&disk).unwrap_err();
    assert!(matches!(refused, WalFault::Format { found: 3, .. }), "{refused}");
}

#[test]
fn reading_a_damaged_entry_is_an_error() {
    let disk = SimDisk::new();
    let (mut test, _) = TestLog::open(&disk).unwrap();
    test.step(&Step::Append { group: 1, count: 2, bytes: 50 }).unwrap();
    let entries = test.wal.read(ShardId(1), 0..9).unwrap();
    let log = disk.content("0000000000000001.log").unwrap();
    let second = log.windows(58).position(|window| window == entries[1].1).unwrap();
    disk.flip_bit("0000000000000001.log", second + 20, 5);
    assert_eq!(test.wal.read(ShardId(1), 0..1).unwrap(), entries[..1]);
    let refused = test.wal.read(ShardId(1), 0..2).unwrap_err();
    assert!(matches!(refused, WalFault::Damaged { segment: 1, .. }), "{refused}");
    assert!(refused.to_string().contains("must not vote under its old id"), "{refused}");
}
