//! The bytes that a node sends and stores do not change by accident.
//!
//! The fixtures show that this program reads what earlier ones have written. A rolling upgrade
//! needs more: the earlier program must read what this one writes, and both must write the same
//! records for the same entries.

use std::fmt::Write as _;

use oncekey_fuzz::{PeerExample, TARGETS};
use oncekey_raft::{Protocols, fuzzing::PeerMessage};

/// The seeds of `record` and `snapshot` are the state after the seeds of `entry`.
const FROZEN: [&str; 4] = ["node_file", "entry", "record", "snapshot"];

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

/// Decoding and encoding again would not notice that two fields of one type have changed places. So
/// each example also says in JSON what its bytes mean.
#[test]
fn every_peer_message_has_its_released_bytes() {
    let messages = PeerMessage::all();

    let mut problems = Vec::new();
    for example in PeerExample::all() {
        if let Err(problem) = check(&example, &messages) {
            problems.push(format!("{}\t{}\n  {problem}", example.message, example.json));
        }
    }

    assert!(
        problems.is_empty(),
        "{}\nthe released program must understand these; see \"Change a released format\" in CONTRIBUTING.md",
        problems.join("\n")
    );
}

fn check(example: &PeerExample, messages: &[PeerMessage]) -> Result<(), String> {
    let message = messages.iter().find(|message| message.name == example.message);
    let message = message.ok_or("no message has this name and number")?;

    let encoded = (message.encode)(example.json).map_err(|error| error.to_string())?;
    if encoded != example.bytes {
        let (now, released) = (hex::encode(encoded), hex::encode(&example.bytes));
        return Err(format!("is encoded as {now} instead of {released}"));
    }

    if (message.reencode)(&example.bytes).as_ref() != Some(&example.bytes) {
        return Err("is not decoded to the same value".to_owned());
    }
    Ok(())
}

#[test]
fn every_peer_message_has_an_example() {
    let examples = PeerExample::all();
    let mut missing: Vec<_> = PeerMessage::all().into_iter().map(|message| message.name).collect();
    missing.retain(|name| examples.iter().all(|example| example.message != name));
    assert!(missing.is_empty(), "add {missing:?} to tests/fuzz/peer_messages.txt");
}

#[test]
fn this_program_speaks_the_protocol_of_the_last_release() {
    const RELEASED: u32 = 13;
    let Protocols { oldest, newest } = Protocols::default();
    assert!((oldest..=newest).contains(&RELEASED), "a released node would be refused");
}
