//! What is there for development and tests stays out of the commands that run in production.

use std::{collections::BTreeSet, process::Command};

use anyhow::{Result, ensure};

use super::source::{self, Crate};

/// Features that open internals to tests, or let a test kill a node.
const TEST_FEATURES: [&str; 3] = ["conformance", "failpoints", "fuzzing"];

#[test]
fn only_demo_and_dev_start_local_clusters() -> Result<()> {
    let mut users = BTreeSet::new();
    for (_, root) in source::roots()?.iter().filter(|(package, _)| package == "oncekey-cli") {
        for (path, module) in Crate::read(root)?.modules {
            if module.paths.iter().any(|path| path[0] == "oncekey_local") {
                users.insert(path[..path.len().min(2)].join("::"));
            }
        }
    }
    ensure!(
        users.iter().eq(["development::demo", "development::dev"]),
        "in src/cli, {users:?} import oncekey_local"
    );
    Ok(())
}

#[test]
fn the_program_is_built_without_features_for_tests() -> Result<()> {
    let tree = Command::new(env!("CARGO"))
        .args(["tree", "--locked", "--quiet", "-p", "oncekey-cli"])
        .args(["-e", "normal", "--prefix", "none", "--format", "{p} {f}"])
        .output()?;
    ensure!(tree.status.success(), "{}", String::from_utf8_lossy(&tree.stderr));
    let text = String::from_utf8_lossy(&tree.stdout);
    ensure!(text.contains("oncekey-storage "), "the tree lacks oncekey-storage:\n{text}");
    for line in text.lines().filter(|line| line.starts_with("oncekey-")) {
        let feature = line.split([' ', ',']).find(|word| TEST_FEATURES.contains(word));
        ensure!(feature.is_none(), "the program is built with a feature for tests: {line}");
    }
    Ok(())
}
