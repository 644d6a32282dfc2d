//! The workloads, and the experiments on local nodes.

#![expect(clippy::expect_used, reason = "a test may fail where it finds out")]

use std::{
    fs,
    path::Path,
    process::{Command, Stdio},
};

use serde_json::Value;

/// A short benchmark of nodes of its own, which reports to the file `json`.
fn bench(json: &Path) -> Command {
    let mut bench = crate::program();
    bench.args([
        "--data-mb",
        "1",
        "--clients",
        "8",
        "--rate",
        "50",
        "--runs",
        "1",
        "--duration-ms",
        "1000",
    ]);
    bench.arg("--json").arg(json).env_remove("RUST_LOG");
    bench
}

/// The report of `bench` in the file `json`, and what it said.
fn measured(mut bench: Command, json: &Path) -> (Value, String) {
    let _alone = crate::ONE_AT_A_TIME.lock();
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
        (&["--token-key", "issuer.jwk"][..], "--endpoints"),
        (&["--endpoints", endpoint, "--idle"], "cannot be used with"),
        (&["--variant", "A=1"], "must begin with its name"),
        (&["--clients", "0"], "0 is not in"),
    ] {
        let output = Command::new(env!("CARGO_BIN_EXE_oncekey-bench")).args(arguments).output();
        let output = output.expect("the binary runs");
        assert_eq!(output.status.code(), Some(2), "{output:?}");
        assert!(String::from_utf8_lossy(&output.stderr).contains(says), "{output:?}");
    }
}

#[test]
fn a_benchmark_that_could_not_end_well_does_not_begin() {
    let dir = tempfile::tempdir().expect("a folder");
    for (arguments, says) in [
        (["--json", "missing/bench.json"], "cannot write missing/bench.json"),
        (["--workloads", "polls"], "need --profile library"),
        (["--data-mb", "10000000"], "the keys alone need 30000000 MB"),
    ] {
        let mut bench = Command::new(env!("CARGO_BIN_EXE_oncekey-bench"));
        let output = bench.args(arguments).current_dir(&dir).output().expect("the binary runs");
        assert_eq!(output.status.code(), Some(1), "{output:?}");
        assert!(String::from_utf8_lossy(&output.stderr).contains(says), "{output:?}");
    }
}

#[test]
fn the_nodes_and_another_store_get_the_same_work_and_lose_no_key() {
    let dir = tempfile::tempdir().expect("a folder");
    let (json, chart) = (dir.path().join("bench.json"), dir.path().join("chart.svg"));
    let mut bench = bench(&json);
    bench.args(["--profile", "library", "--rivals", "memory", "--chart"]).arg(&chart);
    let resources = dir.path().join("resources.svg");
    bench.arg("--resources").arg(&resources);
    let (report, said) = measured(bench, &json);

    assert_eq!(report["steps"].as_array().map(Vec::len), Some(8), "{report:#}");
    for figure in [
        "/publications/1/per_second",
        "/steps/0/median/upload/p99_ms",
        "/steps/1/median/upload/p99_ms",
        "/steps/0/median/commands_per_entry",
        "/steps/2/median/fetch/p99_ms",
        "/steps/4/median/fetch/p99_ms",
        "/steps/6/median/fetch/p99_ms",
        "/audits/oncekey/delivered",
        "/audits/memory/delivered",
    ] {
        assert!(number(&report, figure) > 0.0, "{figure} in {report:#}");
    }
    for violation in ["delivered_twice", "never_published", "undelivered", "withheld"] {
        assert_eq!(report["audits"]["memory"][violation], 0, "{said}");
    }

    let chart = fs::read_to_string(chart).expect("the chart");
    assert!(chart.contains(">p99 of a fetch<") && chart.contains(">memory<"), "{chart}");

    if cfg!(target_os = "linux") {
        assert!(number(&report, "/publications/0/cost/cpu_us") > 0.0);
        assert!(number(&report, "/steps/1/median/cost/cpu_us") > 0.0);
        assert!(number(&report, "/publications/0/client_cpu_us") >= 0.0);
        assert!(report["publications"][1]["cost"]["write_amplification"].is_null(), "{said}");
        assert!(said.contains("100 million"), "{said}");
        for resource in ["memory_bytes", "disk_bytes", "threads", "descriptors"] {
            assert!(number(&report, &format!("/resources/2/0/{resource}")) > 0.0);
        }
        let resources = fs::read_to_string(resources).expect("the chart");
        assert!(resources.contains(">File descriptors<"), "{resources}");
    }
}

#[test]
fn the_pools_of_a_backend_are_replaced_and_no_key_is_withheld() {
    let dir = tempfile::tempdir().expect("a folder");
    let json = dir.path().join("bench.json");
    let mut bench = crate::program();
    bench.args(["--data-mb", "1", "--clients", "8", "--runs", "1", "--duration-ms", "4000"]);
    bench.args(["--rivals", "memory", "--workloads", "steady-state", "--json"]).arg(&json);
    let (report, said) = measured(bench, &json);

    for figure in ["/steps/0/median/read/p50_ms", "/steps/1/median/upload/p50_ms"] {
        assert!(number(&report, figure) > 0.0, "{figure} in {report:#}");
    }
    for violation in ["delivered_twice", "never_published", "undelivered", "withheld"] {
        assert_eq!(report["audits"]["memory"][violation], 0, "{said}");
    }
}

#[test]
fn idle_nodes_and_an_import_under_load_are_measured() {
    let dir = tempfile::tempdir().expect("a folder");
    let json = dir.path().join("bench.json");
    let mut bench = bench(&json);
    bench.args(["--idle", "--variant", "other TOKIO_WORKER_THREADS=1", "--import", "2"]);
    let (report, _) = measured(bench, &json);

    if cfg!(target_os = "linux") {
        assert!(number(&report, "/idle/other/wakeups") > 0.0);
    }
    for figure in ["/import/per_second", "/import/fetch_during/p99_ms"] {
        assert!(number(&report, figure) > 0.0, "{figure} in {report:#}");
    }
}

#[test]
fn a_cluster_grows_under_load() {
    let dir = tempfile::tempdir().expect("a folder");
    let json = dir.path().join("bench.json");
    let mut bench = bench(&json);
    bench.args(["--grow", "4", "--split", "4", "--workloads", "steady-state"]);
    let (report, _) = measured(bench, &json);

    assert_eq!(report["growth"][0]["nodes"], 4, "{report:#}");
    assert!(number(&report, "/growth/0/splits_s/2") > 0.0);
    assert!(number(&report, "/growth/0/fetch/max_ms") > 0.0);
    assert_eq!(report["steps"][1]["server"], "oncekey-grown");

    // At any size, a fetch needs at most one entry, and each of its three replicas one sync. A log
    // that then stays idle syncs once more.
    for size in ["/counts/0", "/counts/1"] {
        let count = |name| number(&report, &format!("{size}/{name}"));
        assert!((0.1..1.2).contains(&count("entries")), "{report:#}");
        assert!((0.1..7.2).contains(&count("syncs")), "{report:#}");
        assert!(count("idle_requests") > 0.0, "{report:#}");
    }
}
