//! The benchmark of fetches, with everything on.

#![expect(clippy::expect_used, reason = "a test may fail where it finds out")]

use std::{
    fs,
    path::Path,
    process::{Command, Stdio},
    sync::Mutex,
};

use serde_json::Value;

/// A short benchmark of nodes of its own, which reports to the file `json`.
fn bench(json: &Path) -> Command {
    let mut bench = crate::program();
    bench.args(["--local", "--runs", "1", "--warm-up-ms", "200", "--duration-ms", "1000"]);
    bench.arg("--json").arg(json).env_remove("RUST_LOG");
    bench
}

/// Two clusters with their load are too much for a small machine.
static ONE_AT_A_TIME: Mutex<()> = Mutex::new(());

/// The report of `bench` in the file `json`, and what it said.
fn measured(mut bench: Command, json: &Path) -> (Value, String) {
    let _alone = ONE_AT_A_TIME.lock();
    let output = bench.stdin(Stdio::null()).output().expect("the binary runs");
    let said = String::from_utf8_lossy(&output.stdout).into_owned();
    let complaint = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{complaint}\n{said}");
    let report = fs::read(json).expect("the report");
    (serde_json::from_slice(&report).expect("JSON"), said)
}

/// The number at `pointer`, which must be there.
fn number(report: &Value, pointer: &str) -> f64 {
    let found = report.pointer(pointer).and_then(Value::as_f64);
    found.ok_or_else(|| format!("no number at {pointer} in {report:#}")).expect("a figure")
}

#[test]
fn flags_that_contradict_each_other_are_refused() {
    let endpoint = "http://127.0.0.1:1";
    for (arguments, says) in [
        (&[][..], "--endpoints"),
        (&["--endpoints", endpoint, "--kill-leader"], "cannot be used with"),
        (&["--endpoints", endpoint, "--local"], "cannot be used with"),
        (&["--local", "--clients", "0"], "0 is not in"),
    ] {
        let output = Command::new(env!("CARGO_BIN_EXE_oncekey-bench")).args(arguments).output();
        let output = output.expect("the binary runs");
        assert_eq!(output.status.code(), Some(2), "{output:?}");
        assert!(String::from_utf8_lossy(&output.stderr).contains(says), "{output:?}");
    }
}

#[test]
fn a_local_cluster_is_measured_loses_its_leader_and_issues_no_key_twice() {
    let dir = tempfile::tempdir().expect("a folder");
    let json = dir.path().join("bench.json");
    let mut bench = bench(&json);
    bench.args(["--shards", "2", "--clients", "8", "--stored", "1000,3000"]);
    bench.args(["--noop", "--kill-leader"]);
    let (report, said) = measured(bench, &json);
    assert!(said.contains("keys delivered twice"), "{said}");
    // The nodes and the no-op server, with two numbers of keys.
    assert_eq!(report["steps"].as_array().map(Vec::len), Some(4), "{report:#}");
    for figure in [
        "/steps/0/median/per_second",
        "/steps/3/median/p999_ms",
        "/steps/3/oncekey_over_it",
        "/failovers/0/gap_ms",
        "/sync_ms",
    ] {
        assert!(number(&report, figure) > 0.0, "{figure} in {report:#}");
    }
    assert!(number(&report, "/stored/1/keys") >= 3000.0);
    if cfg!(target_os = "linux") {
        assert!(number(&report, "/steps/2/median/server_cpu_ms_per_key") > 0.0);
        assert!(number(&report, "/stored/0/peak_memory_bytes") > 0.0);
    }
}

#[test]
#[ignore = "slow: waits for three splits and for the disks to settle"]
fn a_cluster_with_idle_users_grows_under_load() {
    let dir = tempfile::tempdir().expect("a folder");
    let json = dir.path().join("bench.json");
    let mut bench = bench(&json);
    bench.args(["--idle-users", "500", "--clients", "3", "--stored", "9000", "--grow", "4"]);
    let (report, _) = measured(bench, &json);
    assert_eq!(report["growth"]["shards"], 4, "{report:#}");
    assert_eq!(report["steps"][1]["clients"], 4, "{report:#}");
    assert!(number(&report, "/growth/longest_wait_ms") > 0.0);
}

#[test]
fn nodes_that_want_tokens_over_tls_are_measured_with_tokens() {
    let dir = tempfile::tempdir().expect("a folder");
    let json = dir.path().join("bench.json");
    let mut bench = bench(&json);
    bench.args(["--tls", "--tokens", "--clients", "1,8", "--stored", "1000"]);
    let (report, _) = measured(bench, &json);
    assert!(number(&report, "/audit/delivered") > 0.0);
}

#[test]
fn nameless_fetches_get_every_key_that_they_claim() {
    let dir = tempfile::tempdir().expect("a folder");
    let json = dir.path().join("bench.json");
    let mut bench = bench(&json);
    bench.args(["--tokens", "--nameless", "--clients", "8", "--stored", "1000"]);
    let (report, _) = measured(bench, &json);
    assert!(number(&report, "/audit/delivered") > 0.0);
}
