//! The task `coverage`, which shows the lines that the tests do not run.
//!
//! A node that a test kills writes no counters, so the report understates what the tests with nodes
//! cover. It also leaves out the tests that are marked `#[ignore]`.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result};

use crate::{
    compiler::{compilers, host, libraries_of},
    not_run::NotRun,
    shell::{Run as _, command, require_all, target_dir},
};

/// Runs the tests of the `packages` that the user has named, or else of the workspace.
pub(crate) fn run(packages: &[String]) -> Result<NotRun> {
    require_all(&["cargo-llvm-cov"])?;
    let rustc = compiler_with_llvm_tools()?;
    let folder = target_dir().join("coverage");
    let mut tests = command("cargo llvm-cov --locked --html --output-dir");
    tests.arg(&folder).env("RUSTC", rustc);
    // Tests that build the program must build it into the folder from which the report is made.
    tests.env("CARGO_TARGET_DIR", &folder).env("CARGO_LLVM_COV_TARGET_DIR", &folder);
    tests.args(packages.iter().map(|package| format!("--package={package}")));
    if packages.is_empty() {
        tests.arg("--workspace");
    }
    tests.run()?;
    Ok(Vec::new())
}

/// Only the tools of a compiler's own LLVM can read the counters of its programs.
pub(crate) fn compiler_with_llvm_tools() -> Result<PathBuf> {
    let host = host()?;
    let has_tools = |rustc: &Path| {
        libraries_of(rustc, &host).is_some_and(|folder| folder.join("../bin/llvm-cov").exists())
    };
    let found = compilers().into_iter().find(|rustc| has_tools(rustc));
    found.context("Rust's LLVM tools are not installed; run `cargo xtask setup-extra`")
}
