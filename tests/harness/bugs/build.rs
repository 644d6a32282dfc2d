//! Builds what the layers run, once, from a copy of the source with all bugs planted.

use std::{
    env, fs,
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

use anyhow::{Context, Result, ensure};
use serde::Deserialize;

/// Its head lists the bugs, one to a line: `- name: what it does`.
const PATCH: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/planted.patch");

/// The crates whose tests or programs the layers run.
const CRATES: [&str; 9] = [
    "state-machine",
    "storage",
    "raft",
    "server",
    "trust",
    "client",
    "cli",
    "harness",
    "simulator",
];

pub(super) struct Programs {
    pub(super) tests: Vec<TestProgram>,
    pub(super) simulator: PathBuf,
    /// Its chaos runs the `oncekey` beside it.
    pub(super) harness: PathBuf,
}

/// The tests of one crate, or some of them.
pub(super) struct TestProgram {
    /// The folder of the crate, in which its tests run.
    pub(super) folder: PathBuf,
    pub(super) program: PathBuf,
}

/// What cargo says of something that it has built.
#[derive(Deserialize)]
struct Artifact {
    manifest_path: PathBuf,
    executable: Option<PathBuf>,
    profile: Profile,
}

#[derive(Deserialize)]
struct Profile {
    test: bool,
}

impl Programs {
    /// The build is optimised, because the tests run once for each bug.
    pub(super) fn build(workspace: &Path) -> Result<Self> {
        let planted = workspace.join("target/planted");
        let copy = planted.join("source");
        plant(workspace, &copy)?;
        let packages = CRATES.map(|name| format!("--package=oncekey-{name}"));
        let mut arguments = vec!["build", "--profile", "soak", "--bins", "--tests"];
        arguments.extend(["--features", "oncekey-cli/failpoints,oncekey-cli/sled"]);
        // The simulator needs this feature anyway. But unless it is named here, cargo does not
        // resolve the dependency that it adds to the tests of Raft.
        arguments.extend(["--features", "oncekey-raft/test-util"]);
        arguments.extend(packages.iter().map(String::as_str));
        let built = cargo(&copy, &arguments)?;
        let tests = built.into_iter().filter(|artifact| artifact.profile.test);
        let tests = tests.filter_map(|artifact| {
            let folder = artifact.manifest_path.parent()?.to_owned();
            Some(TestProgram { folder, program: artifact.executable? })
        });
        Ok(Self {
            tests: tests.collect(),
            simulator: planted.join("target/soak/oncekey-simulator"),
            harness: planted.join("target/soak/oncekey-harness"),
        })
    }
}

/// Copies the source of `workspace` to `copy` and plants all bugs there.
fn plant(workspace: &Path, copy: &Path) -> Result<()> {
    if copy.exists() {
        fs::remove_dir_all(copy).with_context(|| format!("cannot remove {}", copy.display()))?;
    }
    let files = git(workspace, &["ls-files", "--cached", "--others", "--exclude-standard"])?;
    for file in files.lines().filter(|file| workspace.join(file).is_file()) {
        let (from, to) = (workspace.join(file), copy.join(file));
        fs::create_dir_all(to.parent().unwrap_or(copy))
            .and_then(|()| fs::copy(&from, &to))
            .with_context(|| format!("cannot copy {} to {}", from.display(), to.display()))?;
    }
    // Below the folder of another repository, `git apply` would skip the files.
    git(copy, &["init", "--quiet"])?;
    git(copy, &["apply", PATCH]).map(drop)
}

fn git(folder: &Path, arguments: &[&str]) -> Result<String> {
    let output = Command::new("git")
        .args(arguments)
        .current_dir(folder)
        .stderr(Stdio::inherit())
        .output()
        .context("cannot run git")?;
    ensure!(output.status.success(), "`git {}` failed", arguments.join(" "));
    String::from_utf8(output.stdout).context("a file name is not UTF-8")
}

fn cargo(workspace: &Path, arguments: &[&str]) -> Result<Vec<Artifact>> {
    let output = Command::new(env::var_os("CARGO").unwrap_or_else(|| "cargo".into()))
        .args(arguments)
        .args(["--message-format", "json-render-diagnostics", "--target-dir", "../target"])
        .current_dir(workspace)
        .stderr(Stdio::inherit())
        .output()
        .context("cannot run cargo")?;
    ensure!(output.status.success(), "`cargo {}` failed", arguments.join(" "));
    let lines = output.stdout.split(|byte| *byte == b'\n');
    Ok(lines.filter_map(|line| serde_json::from_slice(line).ok()).collect())
}
