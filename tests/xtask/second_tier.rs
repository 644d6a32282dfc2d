//! The tasks `second-tier` and `benchmark`, which run our own tests that `cargo test` leaves out.
//!
//! `second-tier` asks cargo for the targets, so it has every new crate or test program that is not
//! in the first tier.

use std::{fs, process::Command};

use anyhow::{Context, Result};

use crate::{
    not_run::NotRun,
    shell::{Run as _, command, is_root, target_dir},
    targets::{self, Kind, RELEASED_TESTS, Target},
};

/// The crates whose tests have tasks of their own.
const OTHER_TASKS: [&str; 2] = ["oncekey-bench", "oncekey-interop"];

/// These tests mount a file system.
const MOUNTING_TESTS: [&str; 2] = [
    "a_full_disk_stops_the_node_and_not_the_cluster",
    "a_split_waits_until_every_disk_has_room_for_it",
];

pub(crate) fn run() -> Result<NotRun> {
    // The last release needs the history, so here the test of an upgrade starts from the demo's
    // program. It is copied, because cargo puts the program with the test hooks at the same path.
    let earlier = target_dir().join("debug/oncekey-earlier");
    command("cargo build --locked").run()?;
    fs::copy(target_dir().join("debug/oncekey"), &earlier).context("cannot copy the program")?;

    // `many_users` only writes a backup for cluster/sizing.sh.
    let mut skipped = vec!["backup::verify::tests::many_users", RELEASED_TESTS];
    let mut not_run = Vec::new();
    if !is_root()? || !cfg!(target_os = "linux") {
        skipped.extend(MOUNTING_TESTS);
        not_run.extend(MOUNTING_TESTS.map(|test| format!("{test}, which needs root on Linux")));
    }

    let mut result = Ok(());
    for mut tests in test_commands()? {
        tests.env("ONCEKEY_EARLIER", &earlier);
        tests.args(skipped.iter().map(|name| format!("--skip={name}")));
        // Clusters and simulations need more of the machine than the tests of the first tier.
        tests.arg("--test-threads=4");
        result = result.and(tests.run());
    }
    result.map(|()| not_run)
}

pub(crate) fn run_benchmark() -> Result<NotRun> {
    command("cargo test --locked --workspace --bin=oncekey-bench --test=bench --no-fail-fast")
        .args(["--", "--include-ignored", "--test-threads=4"])
        .run()?;
    Ok(Vec::new())
}

/// The calls of cargo, to which the caller can add options of the test programs.
fn test_commands() -> Result<Vec<Command>> {
    let mut second_tier = targets::all()?;
    second_tier.retain(|target| !target.is_first_tier && !OTHER_TASKS.contains(&&*target.package));
    let (libraries, others): (Vec<_>, _) =
        second_tier.into_iter().partition(|target| target.kind == Kind::Lib);

    // A build of the whole workspace has the test hooks and the optional features. With `--lib`,
    // it would compile the unit tests of the first tier again.
    let mut workspace = command("cargo test --locked --workspace");
    workspace.args(others.iter().map(Target::option));
    let mut commands = targets::test_commands(&libraries);
    commands.push(workspace);
    for tests in &mut commands {
        tests.args(["--no-fail-fast", "--", "--include-ignored"]);
    }

    // A slow unit test stays beside its code, in a test program of the first tier.
    commands.push(command("cargo test --locked --tests --no-fail-fast -- --ignored"));
    Ok(commands)
}
