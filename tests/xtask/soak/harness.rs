//! The searches that are commands of `oncekey-harness`. They print their own progress.

use std::{fs, process::Command};

use anyhow::{Context, Result, ensure};
use tempfile::NamedTempFile;

use super::{
    build::Build,
    report::{Conclusion, Verdict},
};
use crate::shell::{line_of, program};

pub(super) fn routine(build: &Build, seed: u64) -> Result<Conclusion> {
    run_on_linux(harness(build).args(["routine", "--seed", &seed.to_string()]))
}

pub(super) fn chaos(build: &Build, arguments: &str) -> Result<Conclusion> {
    run_on_linux(harness(build).arg("chaos").args(arguments.split(' ')))
}

fn run_on_linux(harness: &mut Command) -> Result<Conclusion> {
    if !cfg!(target_os = "linux") {
        return Ok(Conclusion::without_work(Verdict::NotRun, "it needs Linux".to_owned()));
    }
    run(harness)
}

pub(super) fn simulate(build: &Build, arguments: &str) -> Result<Conclusion> {
    run(harness(build).arg("simulate").args(arguments.split(' ')))
}

fn harness(build: &Build) -> Command {
    let mut harness = program(build.folder.join("oncekey-harness"));
    // The report names a commit, so the nodes must be those of this build.
    harness.env_remove("ONCEKEY_BIN");
    harness
}

fn run(harness: &mut Command) -> Result<Conclusion> {
    let line = line_of(harness);
    println!("$ {line}");
    let file = NamedTempFile::new()?;
    let status = harness.arg("--json").arg(file.path()).status();
    let status = status.with_context(|| format!("cannot run `{line}`"))?;
    let conclusion = serde_json::from_slice::<Conclusion>(&fs::read(file.path())?).ok();
    let conclusion =
        conclusion.with_context(|| format!("`{line}` ended without a result ({status})"))?;
    let expected_code = match conclusion.verdict {
        Verdict::Passed => 0,
        Verdict::Inconclusive | Verdict::NotRun => 2,
        Verdict::Failed => return Ok(conclusion),
    };
    ensure!(status.code() == Some(expected_code), "`{line}` failed after its search ({status})");
    Ok(conclusion)
}
