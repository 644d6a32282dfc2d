//! The bytes that a node sends and stores do not change by accident.
//!
//! The fixtures show that this program reads what earlier ones have written. A rolling upgrade
//! needs more: the earlier program must read what this one writes, and both must write the same
//! records for the same entries.

use std::fmt::Write as _;

use oncekey_fuzz::TARGETS;

/// The seeds of `record` and `snapshot` are the state after the seeds of `entry`.
const FROZEN: [&str; 5] = ["peer_frame", "node_file", "entry", "record", "snapshot"];

/// `UPDATE_EXPECT=1` writes the file again. Do that only for new seeds, or if an update of `rand`
/// has changed the keys in them. CONTRIBUTING.md says how to change a format.
#[test]
fn the_seeds_have_the_bytes_of_the_last_release() {
    let mut checksums = String::new();
    for target in TARGETS.iter().filter(|target| FROZEN.contains(&target.name)) {
        for seed in (target.seeds)() {
            let checksum = crc32fast::hash(&seed);
            writeln!(checksums, "{} {} {checksum:08x}", target.name, seed.len()).unwrap();
        }
    }

    expect_test::expect_file!["frozen.txt"].assert_eq(&checksums);
}
