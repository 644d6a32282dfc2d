//! Builds everything that the soak runs, with one call of cargo.

use std::{
    collections::BTreeSet,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context, Result, ensure};
use serde::Deserialize;

use crate::{
    member::Member,
    shell::{Run as _, command},
};

/// The name of every property test begins with this. A test in `tests/e2e/structure` checks it.
pub(crate) const PROPERTY_PREFIX: &str = "prop_";

pub(super) struct Build {
    /// The folder with `oncekey`, `oncekey-harness` and `oncekey-simulator`.
    pub(super) folder: PathBuf,
    pub(super) test_programs: Vec<TestProgram>,
}

pub(super) struct TestProgram {
    pub(super) path: PathBuf,
    /// Tests expect to run in the folder of their crate.
    pub(super) crate_folder: PathBuf,
}

/// What cargo says about a program that it has built or found current. Its other messages lack these fields.
#[derive(Deserialize)]
struct Artifact {
    manifest_path: PathBuf,
    executable: PathBuf,
    profile: Profile,
}

#[derive(Deserialize)]
struct Profile {
    test: bool,
}

impl Build {
    /// Leaves out the tests of crates that have no property test, because optimising them would take minutes.
    pub(super) fn optimised() -> Result<Self> {
        let mut cargo = command("cargo build --profile soak");
        cargo.args(["--features", "oncekey-cli/failpoints,oncekey-cli/sled"]);
        let mut crates = crates_with_test(PROPERTY_PREFIX)?;
        crates.extend(["oncekey-cli", "oncekey-harness", "oncekey-simulator"].map(str::to_owned));
        cargo.args(crates.iter().flat_map(|name| ["--package", name]));
        Self::run(cargo)
    }

    /// Compiles nothing after `cargo test --workspace`.
    pub(super) fn of_tests() -> Result<Self> {
        Self::run(command("cargo build --profile test --workspace"))
    }

    fn run(mut cargo: Command) -> Result<Self> {
        cargo.args(["--locked", "--bins", "--tests", "--message-format=json-render-diagnostics"]);
        let mut folder = None;
        let mut test_programs = Vec::new();
        for line in cargo.read()?.lines() {
            let Ok(artifact) = serde_json::from_str::<Artifact>(line) else { continue };
            if artifact.profile.test {
                let crate_folder = artifact.manifest_path.with_file_name("");
                test_programs.push(TestProgram { path: artifact.executable, crate_folder });
            } else {
                folder = artifact.executable.parent().map(Path::to_owned);
            }
        }
        Ok(Self { folder: folder.context("cargo has built no program")?, test_programs })
    }
}

/// The names of the crates that have a function whose name begins with `prefix`.
pub(super) fn crates_with_test(prefix: &str) -> Result<BTreeSet<String>> {
    let mut grep = command("git grep --no-index --exclude-standard --files-with-matches -F");
    grep.arg(format!("fn {prefix}")).args(["--", "*.rs"]);
    let output = grep.output().context("cannot run git")?;
    // Git exits with 1 if nothing matches.
    let has_searched = matches!(output.status.code(), Some(0 | 1));
    ensure!(has_searched, "`git grep` failed: {}", String::from_utf8_lossy(&output.stderr));
    let files = String::from_utf8_lossy(&output.stdout);
    Ok(files.lines().filter_map(Member::containing).map(|member| member.name).collect())
}
