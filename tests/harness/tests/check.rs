//! `oncekey-harness check` as it is used: its exit codes and its report.
#![expect(clippy::unwrap_used, reason = "a test that cannot set its scene fails")]

use std::{fs, path::Path, process::Command};

/// A key for each of two requests, and a read of the rest.
const GOOD: &str = include_str!("../../fuzz/history.jsonl");

/// Exit code, output and errors.
type Ended = (Option<i32>, String, String);

fn run(history: &Path, arguments: &[&str]) -> Ended {
    let program = env!("CARGO_BIN_EXE_oncekey-harness");
    let output = Command::new(program).arg("check").arg(history).args(arguments).output().unwrap();
    let text = |bytes: Vec<u8>| String::from_utf8(bytes).unwrap();
    (output.status.code(), text(output.stdout), text(output.stderr))
}

fn check(history: &str, arguments: &[&str]) -> Ended {
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(&file, history).unwrap();
    run(file.path(), arguments)
}

#[test]
fn a_good_history_is_exit_code_0() {
    let (code, out, _) = check(GOOD, &["--require", "unique,linearizability"]);
    assert_eq!(code, Some(0), "{out}");
    assert!(out.contains("unique           ok, 2 checked"), "{out}");
}

#[test]
fn a_key_that_was_handed_out_twice_is_exit_code_1_and_the_report_names_the_operations() {
    let doubled =
        GOOD.replace(r#"[2,"BAQEBAQEBAQEBAQEBAQEBA"]}}"#, r#"[1,"AwMDAwMDAwMDAwMDAwMDAw"]}}"#);
    let (code, out, _) = check(&doubled, &[]);
    assert_eq!(code, Some(1), "{out}");
    assert!(out.contains("fetch a by alice (call 1) and to fetch a by carol (call 2)"), "{out}");
}

#[test]
fn what_cannot_be_checked_is_exit_code_2() {
    for (text, arguments, why) in [
        ("nonsense\n", &[][..], "line 1"),
        ("", &[], "empty"),
        (GOOD, &["--min-fetches", "3"], "2 fetches were answered"),
        (GOOD, &["--require", "unique,replicas"], "replicas was not checked"),
        (GOOD, &["--require", "everything"], "possible values: unique"),
    ] {
        let (code, out, error) = check(text, arguments);
        assert_eq!(code, Some(2), "{out}{error}");
        assert!(error.contains(why), "{error} is not about {why}");
    }
    assert_eq!(run(Path::new("/no/such/history"), &[]).0, Some(2));
}

#[test]
fn the_history_in_the_documentation_is_one() {
    let text = include_str!("../../../docs/internals/histories.md");
    let (_, rest) = text.split_once("```json\n").unwrap();
    let (history, _) = rest.split_once("```").unwrap();
    let (code, out, error) = check(history, &["--require", "unique,linearizability"]);
    assert_eq!(code, Some(0), "{out}{error}");
}
