use std::{fs, io, path::PathBuf, time::Duration};

use oncekey_types::{
    DeviceId, InstallationId, NodeId, OneTimePreKeyId, PreKeyKind, SignedPreKeyId,
};
use tempfile::TempDir;

use super::{
    record::{Bundle, Digest, Issue, KILL, Opk, Place, START, Spk},
    *,
};

fn recorder() -> (TempDir, PathBuf, Recorder) {
    let dir = TempDir::new().unwrap();
    let path = dir.path().join("history.jsonl");
    let recorder = Recorder::create(&path, "a test").unwrap();
    (dir, path, recorder)
}

fn fetch(request: &str) -> Call {
    let (user, request) = ("bob".parse().unwrap(), request.parse().unwrap());
    Call::Fetch {
        user,
        request,
        devices: None,
        kinds: vec![PreKeyKind::X25519],
        require_opk: false,
    }
}

/// An answer while node 2 leads.
fn fetched(id: u32) -> Outcome {
    let bundle = Bundle {
        device: DeviceId(1),
        installation: InstallationId(1),
        identity: Digest([1; 16]),
        spk: Spk(SignedPreKeyId(1), Digest([2; 16])),
        kind: PreKeyKind::X25519,
        opk: Issue::Issued(Opk(OneTimePreKeyId(id), Digest([3; 16]))),
    };
    let at = Place { leader: Some("127.0.0.1:8002".to_owned()), ..Place::default() };
    Outcome::Fetched { at, bundles: vec![bundle] }
}

#[test]
fn calls_of_a_client_with_the_same_content_are_one_operation() {
    let (_dir, path, recorder) = recorder();
    let first = recorder.invoke("alice", fetch("a"));
    recorder.complete(first, None, 1, Outcome::Unknown { why: "no reply".to_owned() });
    let again = recorder.invoke("alice", fetch("a"));
    recorder.complete(again, Some("http://127.0.0.1:8001".to_owned()), 2, fetched(7));
    let _unanswered = recorder.invoke("bob", fetch("a"));
    let history = recorder.history().unwrap();
    let [alices, bobs] = &history.operations[..] else { panic!("{history:?}") };
    assert_eq!(alices.answer().unwrap().number, again);
    assert_eq!((alices.invoked(), alices.tries.len()), (alices.tries[0].invoked, 2));
    assert!(history.undecided().map(|operation| &operation.client).eq([&bobs.client]));
    assert!(Recorder::create(&path, "another").is_err(), "a history was overwritten");
}

#[test]
fn an_incomplete_last_line_is_ignored() {
    let (_dir, path, recorder) = recorder();
    let call = recorder.invoke("alice", fetch("a"));
    recorder.complete(call, None, 1, fetched(7));
    let whole = fs::read_to_string(&path).unwrap();
    let last = whole.trim_end().rfind('\n').unwrap() + 1;
    for length in last + 1..whole.len() - 1 {
        let history = History::read(&whole.as_bytes()[..length]).unwrap();
        assert_eq!(history.torn_bytes, Some(length - last));
        assert_eq!(history.undecided().count(), 1, "cut at {length}");
    }
    // Only the line break is missing.
    let history = History::read(&whole.as_bytes()[..whole.len() - 1]).unwrap();
    assert!(history.torn_bytes.is_none() && history.operations[0].answer().is_some());
}

#[test]
fn invalid_histories_are_refused_with_the_line_and_the_reason() {
    let begin = r#"{"begin":{"format":"oncekey-history","version":2,"source":""}}"#;
    let invoke = |number: u64, at: u64| {
        format!(
            r#"{{"invoke":{{"op":{number},"at_ns":{at},"client":"c","call":{{"fetch":{{"user":"u","request":"r"}}}}}}}}"#
        )
    };
    let ended = |number: u64, at: u64, outcome: &str| {
        format!(r#"{{"return":{{"op":{number},"at_ns":{at},"attempts":1,"outcome":{outcome}}}}}"#)
    };
    let unknown = r#"{"unknown":{"why":"lost"}}"#;
    for (lines, why) in [
        (vec![], "the history is empty"),
        (vec![invoke(1, 1)], "line 1: the first record must be `begin`"),
        (vec![begin.replace("oncekey", "jepsen")], "jepsen-history version 2 is not"),
        (vec![begin.replace(":2", ":1")], "version 1 is not"),
        (vec![begin.into(), "{\"invoke\":{\"op\"".into(), invoke(1, 1)], "line 2: EOF"),
        (vec![begin.into(), ended(0, 1, unknown)], "line 2: call 0 ends and has not begun"),
        (vec![begin.into(), invoke(1, 1), invoke(1, 2)], "line 3: call 1 follows a later one"),
        (vec![begin.into(), invoke(1, 5), ended(1, 4, unknown)], "ends before it begins"),
        (vec![begin.into(), invoke(1, 1), ended(1, 2, r#"{"removed":{"at":{}}}"#)], "another kind"),
        (vec![begin.into(), invoke(1, 1).replace("client", "who")], "unknown field"),
        (vec![begin.into(), "x".repeat(2 << 20)], "over the limit"),
    ] {
        let text: String = lines.iter().map(|line| format!("{line}\n")).collect();
        let error = format!("{:#}", History::read(text.as_bytes()).unwrap_err());
        assert!(error.contains(why), "{error} is not about {why}");
    }
}

#[test]
fn a_history_that_cannot_be_written_says_so() {
    struct Full;
    impl io::Write for Full {
        fn write(&mut self, _: &[u8]) -> io::Result<usize> {
            Err(io::ErrorKind::StorageFull.into())
        }
        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }
    let recorder = Recorder::new(Full, || Duration::ZERO, "a test", None);
    assert!(recorder.check().unwrap_err().to_string().contains("incomplete"));
}

#[test]
fn a_leader_that_is_killed_with_fetches_in_flight_is_counted() {
    let (_dir, _, recorder) = recorder();
    for (node, address) in [(1, "127.0.0.1:8001"), (2, "127.0.0.1:8002")] {
        recorder.event(START, Some(NodeId(node)), address);
    }
    let before = recorder.invoke("alice", fetch("a"));
    recorder.complete(before, None, 1, fetched(7));
    recorder.event(KILL, Some(NodeId(2)), "");
    let first = recorder.invoke("alice", fetch("b"));
    let second = recorder.invoke("carol", fetch("b"));
    recorder.event(KILL, Some(NodeId(1)), "");
    recorder.event(KILL, Some(NodeId(2)), "");
    recorder.complete(first, None, 2, fetched(8));
    recorder.complete(second, None, 1, fetched(9));
    let summary = recorder.history().unwrap().summary();
    assert_eq!(summary.leaders_killed_in_flight, 1);
    assert_eq!((summary.fetches_answered, summary.fetches_retried), (3, 1));
    assert_eq!(summary.events[KILL], 3);
}
