//! Builds what the searches run, and nothing else.

use std::{collections::BTreeSet, path::PathBuf};

use anyhow::Result;
use serde::Deserialize;

use super::options::{Search, targets_with_test};
use crate::{
    shell::{Run as _, command, line_of, target_dir},
    targets::{self, Target},
};

pub(super) struct Build {
    /// The folder with the programs that the searches run.
    pub(super) folder: PathBuf,
    pub(super) test_programs: Vec<TestProgram>,
}

pub(super) struct TestProgram {
    pub(super) path: PathBuf,
    /// Tests expect to run in the folder of their crate.
    pub(super) crate_folder: PathBuf,
    /// The call of cargo that builds and runs this program.
    pub(super) cargo_test: String,
}

/// What cargo says about a program that it has built or found current. Its other messages lack
/// these fields.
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
    /// Optimises the programs. The property tests run as `cargo test` builds them, because
    /// optimising them would take longer than the search.
    pub(super) fn optimised(searches: &[Search]) -> Result<Self> {
        let tests = property_tests(searches)?;
        let mut programs = BTreeSet::new();
        if searches.contains(&Search::Routine) || searches.contains(&Search::Chaos) {
            programs.extend(["oncekey-harness", "oncekey"]);
        }
        if searches.contains(&Search::Simulation) {
            programs.extend(["oncekey-harness", "oncekey-simulator"]);
        }
        // The tests of the harness start real nodes.
        if tests.iter().any(|target| target.package == "oncekey-harness") {
            programs.insert("oncekey");
        }

        if !programs.is_empty() {
            // All searches select the same crates, so that they share the dependencies.
            command("cargo build --locked --profile soak")
                .args(["-p", "oncekey-cli", "-p", "oncekey-harness", "-p", "oncekey-simulator"])
                .args(["--features", "oncekey-cli/failpoints,oncekey-cli/sled"])
                .args(programs.iter().map(|name| format!("--bin={name}")))
                .run()?;
        }
        Ok(Self { folder: target_dir().join("soak"), test_programs: compile(&tests)? })
    }

    /// Uses the programs that the second tier of the tests has built.
    pub(super) fn of_tests() -> Result<Self> {
        // With `--examples`, cargo enables the features of dev-dependencies, as it does for tests.
        command("cargo build --locked --workspace --bin=oncekey --bin=oncekey-harness --examples")
            .run()?;
        Ok(Self { folder: target_dir().join("debug"), test_programs: Vec::new() })
    }
}

fn property_tests(searches: &[Search]) -> Result<Vec<Target>> {
    let mut tests = Vec::new();
    for search in searches {
        if let Search::Properties { filter } = search {
            tests.extend(targets_with_test(filter)?);
        }
    }
    Ok(tests)
}

fn compile(tests: &[Target]) -> Result<Vec<TestProgram>> {
    let mut programs = Vec::new();
    for mut cargo in targets::test_commands(tests) {
        let cargo_test = line_of(&cargo);
        let output = cargo.args(["--no-run", "--message-format=json-render-diagnostics"]).read()?;
        let artifacts = output.lines().flat_map(serde_json::from_str::<Artifact>);
        for artifact in artifacts.filter(|artifact| artifact.profile.test) {
            let crate_folder = artifact.manifest_path.with_file_name("");
            programs.push(TestProgram {
                path: artifact.executable,
                crate_folder,
                cargo_test: cargo_test.clone(),
            });
        }
    }
    Ok(programs)
}
