//! The task `compatibility`, which tests this commit against the last release.

mod breaks;
pub(crate) mod last_release;

use std::{fs, process::Command};

use anyhow::{Context, Result, ensure};

use self::breaks::{Break, INTENDED};
use crate::{
    languages,
    not_run::NotRun,
    packages::{Build, Profile},
    shell::{Run as _, command, root},
    targets::RELEASED_TESTS,
};

pub(crate) fn run() -> Result<NotRun> {
    let changelog = fs::read_to_string(root().join("CHANGELOG.md"))?;
    for intended in INTENDED {
        intended.check_upgrade_step(&changelog, last_release::VERSION)?;
    }

    // Today's wheel comes first, so that the release's wheel finds its dependencies compiled.
    languages::install_python(Build::for_this_machine(Profile::Dev)?)?;
    last_release::build()?;
    languages::install_released_python(&last_release::repository(), &last_release::wheel()?)?;
    check_fixtures()?;

    // A filter that matches nothing passes.
    let listed = tests().args([RELEASED_TESTS, "--list"]).read()?;
    ensure!(listed.contains(RELEASED_TESTS), "no test is in a module {RELEASED_TESTS}");
    let skipped = INTENDED.iter().map(|intended| format!("--skip={}", intended.test));
    tests().arg(RELEASED_TESTS).args(skipped).run()?;
    INTENDED.iter().try_for_each(expect_failure)?;
    Ok(Vec::new())
}

/// `.ci/run` compares the fixtures only with their checksums, which could have changed with them.
fn check_fixtures() -> Result<()> {
    command("git diff --exit-code --stat --no-renames --diff-filter=a")
        .args([last_release::COMMIT, "--", "tests/e2e/fixtures/*/*"])
        .run()
        .context("a released fixture must never change; restore it from git")
}

fn expect_failure(intended: &Break) -> Result<()> {
    let output = tests().args(["--exact", intended.test]).output()?;
    let printed = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    intended.check_failure(output.status.success(), &printed)?;
    println!("{} fails as intended; see \"{}\"", intended.test, intended.upgrade_step);
    Ok(())
}

fn tests() -> Command {
    let mut cargo =
        command("cargo test --locked --workspace --test e2e --test interop --no-fail-fast");
    cargo.args(["--", "--include-ignored", "--test-threads=4"]);
    cargo
}
