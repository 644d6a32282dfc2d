//! A power cut at every operation of the disk.

use proptest::prelude::*;

use super::*;

/// Number of torn prefixes to try per crash.
const PREFIXES: usize = 12;
/// Number of random sets of lost sectors to try per crash.
const SEEDS: u64 = 6;

/// The tears to try for `unsynced` bytes.
fn tears(unsynced: usize, first_seed: u64) -> impl Iterator<Item = Tear> {
    let step = (unsynced / PREFIXES).max(1);
    let ends = [1, 7, 39, 40, 41, unsynced.saturating_sub(1)];
    let prefixes =
        (0..unsynced).step_by(step).chain(ends.into_iter().filter(move |n| *n < unsynced));
    [Tear::LoseAll, Tear::KeepAll]
        .into_iter()
        .chain(prefixes.map(Tear::Prefix))
        .chain((first_seed..first_seed + SEEDS).map(Tear::Sectors))
}

/// Runs the script with a crash at this operation; `None` if the script has fewer operations.
fn run_until(operation: u64, script: &[Step]) -> Option<TestLog> {
    let disk = SimDisk::new();
    disk.crash_at(operation);
    let Ok((mut test, _)) = TestLog::open(&disk) else {
        // It crashed while the log was created, so nothing was acknowledged: use an empty model
        // with this disk.
        let (mut test, _) = TestLog::open(&SimDisk::new()).unwrap();
        test.disk = disk;
        return Some(test);
    };
    let crashed = test.run(script).is_err();
    test.wal.shutdown();
    (crashed || disk.operations() > operation).then_some(test)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(1))]

    #[test]
    #[ignore = "slow"]
    fn prop_acknowledged_data_survives_any_power_cut(seed in any::<u32>().no_shrink()) {
        cut_power_at_every_operation(seed.into());
    }
}

fn cut_power_at_every_operation(seed: u64) {
    let script = script();
    let mut cuts = 0;
    for operation in 0.. {
        let Some(test) = run_until(operation, &script) else { break };
        for tear in tears(test.disk.unsynced_bytes(), seed) {
            let disk = test.disk.fork();
            disk.power_cut(tear);
            let context = format!("stopped at operation {operation}, kept {tear:?}");
            let found = content(&disk).unwrap_or_else(|error| panic!("{context}: {error}"));
            assert!(
                test.allows(&found),
                "{context}: found {found:#?}\nacknowledged {:#?}\nsubmitted {:#?}",
                test.acknowledged.content(),
                test.submitted.content(),
            );
            assert_eq!(content(&disk).unwrap(), found, "{context}: opened a second time");
            cuts += 1;
        }
    }
    assert!(cuts > 2000, "only {cuts} cuts: the script is too short to show anything");
}

#[test]
fn a_log_works_normally_after_a_power_cut() {
    let script = script();
    for operation in (0..).step_by(3) {
        let Some(test) = run_until(operation, &script) else { break };
        test.disk.power_cut(Tear::Sectors(operation));
        let context = format!("stopped at operation {operation}");
        let (mut next, recovery) = TestLog::open(&test.disk).unwrap();
        let found = read_content(&next.wal, &recovery);
        for model in [&mut next.acknowledged, &mut next.submitted] {
            let base = if found == test.acknowledged.content() {
                &test.acknowledged
            } else {
                &test.submitted
            };
            *model = base.clone();
        }
        next.run(&script[6..26]).unwrap_or_else(|fault| panic!("{context}: {fault}"));
        next.disk.power_cut(Tear::LoseAll);
        assert_eq!(content(&next.disk).unwrap(), next.acknowledged.content(), "{context}");
    }
}

#[test]
#[ignore = "slow"]
fn a_power_cut_while_opening_loses_nothing() {
    let script = script();
    for operation in (0..).step_by(7) {
        let Some(test) = run_until(operation, &script) else { break };
        test.disk.power_cut(Tear::Sectors(operation));
        let expected = content(&test.disk.fork()).unwrap();
        for later in 0.. {
            let disk = test.disk.fork();
            disk.crash_at(disk.operations() + later);
            if TestLog::open(&disk).is_ok() {
                break;
            }
            for tear in tears(disk.unsynced_bytes(), 0) {
                let disk = disk.fork();
                disk.power_cut(tear);
                let context = format!(
                    "stopped at operation {operation}, then {later} into opening, kept {tear:?}"
                );
                let found = content(&disk).unwrap_or_else(|error| panic!("{context}: {error}"));
                assert_eq!(found, expected, "{context}");
            }
        }
    }
}

#[test]
fn the_script_goes_through_rewrites_and_new_reused_and_oversized_segments() {
    let disk = SimDisk::new();
    let (mut test, _) = TestLog::open(&disk).unwrap();
    test.run(&script()).unwrap();
    test.wal.shutdown();
    let names = disk.names();
    let newest = names.iter().filter_map(|name| match segment::FileName::parse(name) {
        Some(segment::FileName::Segment(id)) => Some(id),
        _ => None,
    });
    assert!(newest.max().unwrap() > 8, "{names:?}");
    assert!(test.wal.stats().segments < 7, "old segments are freed: {names:?}");
    assert_eq!(test.wal.entries(ShardId(4)), Some((1, 3)), "two are from the first segment");
}

/// A follower that catches up submits entries faster than the disk takes them, and learns that they
/// are committed.
#[test]
fn a_committed_position_never_reaches_the_disk_before_the_entries_that_were_submitted_earlier() {
    const GROUP: ShardId = ShardId(1);
    let disk = SimDisk::new();
    let open = |disk: &SimDisk| {
        let options = WalOptions::default();
        Wal::open_without_thread(Arc::new(disk.mount()), options, |_| (), || ()).unwrap()
    };
    let after_a_kill = || {
        let group = open(&disk.fork()).1.groups.remove(&GROUP).unwrap();
        (group.entries, group.committed)
    };

    let (wal, _) = open(&disk);
    let entry = Bytes::from(vec![7; 1 << 20]);
    for index in 0..9 {
        wal.append(GROUP, index, vec![entry.clone()], Box::new(|_| ()));
    }
    let committed = Bytes::from_static(b"up to 8");
    wal.save_committed(GROUP, committed.clone());

    assert!(wal.work());
    assert_eq!(after_a_kill(), (Some((0, 7)), None));
    assert!(wal.work());
    assert_eq!(after_a_kill(), (Some((0, 8)), Some(committed)));
}
