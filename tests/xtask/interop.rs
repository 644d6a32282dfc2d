//! The tasks `libsignal` and `interop`, which run the tests of `tests/interop`. Those of the
//! packages for other languages have [tasks of their own](crate::languages), which build the
//! packages first.

use std::process::Command;

use anyhow::{Result, ensure};

use crate::{
    not_run::NotRun,
    shell::{Run as _, command},
    targets::RELEASED_TESTS,
};

/// The modules of tests that `.ci/run` keeps: the four calls behind a backend, and our package for
/// apps on libsignal. Nothing else would find a key that these hand out twice or lose.
const LIBSIGNAL: [&str; 2] = ["migration::", "prekeys_js::"];

pub(crate) fn run_libsignal() -> Result<NotRun> {
    run_modules(&LIBSIGNAL)?;
    Ok(Vec::new())
}

/// Runs the tests of `modules`.
pub(crate) fn run_modules(modules: &[&str]) -> Result<()> {
    // A filter that matches nothing passes, so a renamed module would silently leave `.ci/run`.
    let listed = tests().arg("--list").read()?;
    for module in modules {
        let has_tests = listed.lines().any(|test| test.starts_with(module));
        ensure!(has_tests, "tests/interop has no tests in {module}; correct its name in the task");
    }

    tests().args(modules).run()
}

/// Runs the tests that no other task runs, so a new test cannot be left out.
pub(crate) fn run() -> Result<NotRun> {
    // The test of OpenMLS would build this itself, and take the cores from the tests beside it.
    command("cargo build --locked --manifest-path tests/interop/openmls/client/Cargo.toml")
        .args(["--target-dir", "target/openmls"])
        .run()?;

    let skipped = LIBSIGNAL.iter().chain(&["languages::"]);
    tests().args(skipped.map(|module| format!("--skip={module}"))).run()?;
    Ok(Vec::new())
}

/// The call of cargo, to which the caller adds the names of the tests to run or to skip.
pub(crate) fn tests() -> Command {
    let mut cargo = command("cargo test --locked --workspace --test interop -- --include-ignored");
    // Browsers and Kubernetes need more of the machine than other tests.
    cargo.arg("--test-threads=4");
    cargo.arg(format!("--skip={}", RELEASED_TESTS));
    cargo
}
