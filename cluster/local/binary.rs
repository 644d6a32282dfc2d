//! Finds the program that the nodes run.
//!
//! Cargo builds a program only for the tests of that program's own crate, and it puts the builds with all features at
//! the same path. A test of another crate would therefore run whatever was built last: the server before an edit, or
//! the smaller program of `cargo run -- demo`. So a test process first has cargo build the programs, once. That takes
//! no time after `cargo test --workspace`, because it asks for the same features.

use std::{
    collections::BTreeMap,
    env,
    path::{Path, PathBuf},
    process::{Command, Stdio},
    sync::LazyLock,
};

use anyhow::{Context, Result, anyhow, ensure};
use serde::Deserialize;

/// Names the program, before any guess.
pub const VARIABLE: &str = "ONCEKEY_BIN";

/// What tests run. With `--examples`, cargo also enables the features of dev-dependencies, as it does for tests.
const FOR_TESTS: [&str; 4] = ["--workspace", "--bin", "oncekey", "--examples"];

/// How the variables begin in which cargo describes a crate to its test. The build script of ring watches some of
/// them, so a cargo that inherited them would build ring again, and everything that depends on it.
const CRATE_VARIABLES: [&str; 2] = ["CARGO_PKG_", "CARGO_MANIFEST_"];

/// The paths of programs and examples, by their names.
pub type Programs = BTreeMap<String, PathBuf>;

/// The program `oncekey`: the one that `ONCEKEY_BIN` names, or else a current build if a test asks, or else the one
/// beside the running program.
pub fn find() -> Result<PathBuf> {
    let running = env::current_exe().context("the running program has no path")?;
    let path = match env::var_os(VARIABLE) {
        Some(path) => PathBuf::from(path),
        None if profile_of_test(&running).is_some() => built("oncekey")?,
        None => running.with_file_name("oncekey"),
    };
    ensure!(
        path.is_file(),
        "there is no program at {}; build or install `oncekey` beside this program, or name it in {VARIABLE}",
        path.display(),
    );
    Ok(path)
}

/// A current build of `oncekey` or an example, for the running test.
pub fn built(name: &str) -> Result<PathBuf> {
    static PROGRAMS: LazyLock<Result<Programs>> = LazyLock::new(|| build(&FOR_TESTS));
    let programs = PROGRAMS.as_ref().map_err(|error| anyhow!("{error:#}"))?;
    programs.get(name).cloned().with_context(|| format!("cargo has built no program {name}"))
}

/// Runs `cargo build` with the arguments `selection`, in the profile of the running test.
pub fn build(selection: &[&str]) -> Result<Programs> {
    let running = env::current_exe().context("the running program has no path")?;
    let profile = profile_of_test(&running).context("only a test can build programs")?;
    let mut cargo = Command::new(env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    cargo.args(["build", "--profile", profile, "--message-format", "json-render-diagnostics"]);
    for (name, _) in env::vars_os() {
        if CRATE_VARIABLES.iter().any(|start| name.to_string_lossy().starts_with(start)) {
            cargo.env_remove(name);
        }
    }
    let output =
        cargo.args(selection).stderr(Stdio::inherit()).output().context("cannot run cargo")?;
    ensure!(output.status.success(), "`cargo build {}` failed", selection.join(" "));
    let lines = output.stdout.split(|byte| *byte == b'\n');
    let artifacts = lines.filter_map(|line| serde_json::from_slice::<Artifact>(line).ok());
    Ok(artifacts.map(|artifact| (artifact.target.name, artifact.executable)).collect())
}

/// What cargo says about a program that it has built or found current. Its other messages lack these fields.
#[derive(Deserialize)]
struct Artifact {
    target: Target,
    executable: PathBuf,
}

#[derive(Deserialize)]
struct Target {
    name: String,
}

/// The profile that `program` was built with, if it is a test. Cargo runs tests from `PROFILE/deps`.
fn profile_of_test(program: &Path) -> Option<&str> {
    let deps = program.parent().filter(|folder| folder.ends_with("deps"))?;
    match deps.parent()?.file_name()?.to_str()? {
        "debug" => Some("test"),
        profile => Some(profile),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_test_builds_programs_and_does_so_in_its_own_profile() {
        for (running, profile) in [
            ("/target/debug/deps/e2e-0123456789abcdef", Some("test")),
            ("/target/release/deps/e2e-0123456789abcdef", Some("release")),
            ("/target/release/oncekey-bench", None),
            ("/usr/bin/oncekey-bench", None),
        ] {
            assert_eq!(profile_of_test(Path::new(running)), profile, "{running}");
        }
    }
}
