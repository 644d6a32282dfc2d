//! Finds the program that the nodes run.
//!
//! Cargo builds a program only for the tests of that program's own crate, and it puts builds with
//! different features at the same path. A test of another crate would therefore run whatever was
//! built last, such as the server before an edit. So a test process first has cargo build the
//! programs, once, with the features of its tier.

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

/// The crates that a test selects to build the programs, which decides their features.
const PACKAGES: &[&str] = if cfg!(feature = "second-tier") {
    &["--workspace"]
} else {
    &["--package=oncekey-cli", "--package=oncekey-client", "--package=oncekey-smoke"]
};

/// The prefixes of variables that are meant for the test alone. Build scripts watch some of them,
/// so a cargo that inherited them would compile most crates again.
const TEST_VARIABLES: [&str; 3] = ["CARGO_PKG_", "CARGO_MANIFEST_", "RUSTC_BOOTSTRAP"];

/// The paths of programs and examples, by their names.
type Programs = BTreeMap<String, PathBuf>;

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
    static PROGRAMS: LazyLock<Result<Programs>> = LazyLock::new(build);
    let programs = PROGRAMS.as_ref().map_err(|error| anyhow!("{error:#}"))?;
    programs.get(name).cloned().with_context(|| format!("cargo has built no program {name}"))
}

/// Builds `oncekey` and the examples in the profile of the running test.
fn build() -> Result<Programs> {
    let running = env::current_exe().context("the running program has no path")?;
    let profile = profile_of_test(&running).context("only a test can build programs")?;
    let mut cargo = Command::new(env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    cargo.args(["build", "--profile", profile, "--message-format", "json-render-diagnostics"]);
    cargo.args(PACKAGES).args(["--bin=oncekey", "--examples"]);
    for (name, _) in env::vars_os() {
        if TEST_VARIABLES.iter().any(|start| name.to_string_lossy().starts_with(start)) {
            cargo.env_remove(name);
        }
    }
    let output = cargo.stderr(Stdio::inherit()).output().context("cannot run cargo")?;
    ensure!(output.status.success(), "cargo cannot build the programs that the test runs");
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
