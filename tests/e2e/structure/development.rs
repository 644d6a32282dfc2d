//! What is there for development and tests stays out of the commands that run in production.

use std::collections::BTreeSet;

use anyhow::{Result, ensure};

use super::{
    import_walls::crates_with_features,
    source::{self, Crate},
};

/// Features that open internals to tests, or let a test kill a node.
const TEST_FEATURES: [&str; 3] = ["conformance", "failpoints", "test-util"];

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
    let release = crates_with_features(&["-p", "oncekey-cli", "--features=full", "-e", "normal"])?;
    let has_jemalloc = release.iter().any(|line| line.starts_with("tikv-jemallocator "));
    ensure!(has_jemalloc, "a release lacks its allocator");

    // The demo shares its build with the first tier, whose tests pause tokio's clock.
    let mut demo = crates_with_features(&["-e", "normal"])?;
    demo.retain(|line| !line.starts_with("tokio "));

    for build in [release, demo] {
        let has_storage = build.iter().any(|line| line.starts_with("oncekey-storage "));
        ensure!(has_storage, "the tree lacks oncekey-storage: {build:#?}");
        for line in build {
            let feature = line.split([' ', ',']).find(|word| TEST_FEATURES.contains(word));
            ensure!(feature.is_none(), "the program is built with a feature for tests: {line}");
        }
    }
    Ok(())
}
