//! The task `second-tier`, which runs the tests that `cargo test` leaves out.
//!
//! It asks cargo for the targets, so a new crate or test program is in this tier unless it is in
//! the first.

use std::{fs, process::Command};

use anyhow::{Context, Result};

use crate::{
    not_run::NotRun,
    shell::{Run as _, command, is_root, target_dir},
    targets::{self, Kind, Target},
};

/// These tests mount a file system.
const MOUNTING_TESTS: [&str; 2] = [
    "a_full_disk_stops_the_node_and_not_the_cluster",
    "a_split_waits_until_every_disk_has_room_for_it",
];

pub(crate) fn run() -> Result<NotRun> {
    // No earlier release is at hand, so the test of an upgrade starts from the demo's program. It
    // is copied, because cargo puts the program with the test hooks at the same path.
    let earlier = target_dir().join("debug/oncekey-earlier");
    command("cargo build --locked").run()?;
    fs::copy(target_dir().join("debug/oncekey"), &earlier).context("cannot copy the program")?;

    // `many_users` only writes a backup for cluster/sizing.sh. The languages have a task
    // of their own, which builds their packages first.
    let mut skipped = vec!["backup::verify::tests::many_users", "languages::"];
    let mut not_run = Vec::new();
    if !is_root()? || !cfg!(target_os = "linux") {
        skipped.extend(MOUNTING_TESTS);
        not_run.extend(MOUNTING_TESTS.map(|test| format!("{test}, which needs root on Linux")));
    }

    let mut result = Ok(());
    for mut tests in test_commands()? {
        tests.env("ONCEKEY_EARLIER", &earlier);
        tests.args(skipped.iter().map(|name| format!("--skip={name}")));
        // Browsers, Kubernetes and simulations need more of the machine than other tests.
        tests.arg("--test-threads=4");
        result = result.and(tests.run());
    }
    result.map(|()| not_run)
}

/// The calls of cargo, to which the caller can add options of the test programs.
fn test_commands() -> Result<Vec<Command>> {
    let second_tier = targets::all()?.into_iter().filter(|target| !target.is_first_tier);
    let (libraries, others): (Vec<_>, _) = second_tier.partition(|target| target.kind == Kind::Lib);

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
