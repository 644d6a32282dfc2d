//! Which crate may import which: the table in ARCHITECTURE.md holds.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    process::Command,
};

use anyhow::{Result, ensure};
use cargo_metadata::{DependencyKind, MetadataCommand};

use crate::support::file;

/// Libraries that stay behind one crate, so that they can be exchanged.
const FENCED: &[(&str, &[&str])] = &[
    ("openraft", &["raft"]),
    ("lsm-tree", &["storage"]),
    ("sled", &["storage"]),
    // The benchmark has the servers that it compares nodes with, and the harness has a proxy.
    ("axum", &["server", "cli", "bench", "harness"]),
    // The smoke tests only enable a feature for the tests of the client.
    ("rusqlite", &["client", "smoke"]),
    ("object_store", &["admin"]),
];

/// What an application that uses the client library must not have to build, nor one that
/// uses the handshake alone.
const SERVER_ONLY: &[&str] = &[
    "openraft",
    "lsm-tree",
    "sled",
    "axum",
    "prometheus-client",
    "bincode",
    "clap",
    "utoipa",
    "qrcode",
    "oncekey-state-machine",
    "oncekey-storage",
    "oncekey-raft",
    "oncekey-server",
];

/// Crates that the client library may have below it, the build scripts' included.
const CLIENT_CRATES_MAX: usize = 137;

#[test]
fn the_libraries_stay_light() -> Result<()> {
    for (package, most) in [("oncekey-client", CLIENT_CRATES_MAX), ("oncekey-x3dh", 50)] {
        let tree = Command::new(env!("CARGO"))
            .args(["tree", "--locked", "--quiet", "-p", package])
            .args(["-e", "normal,build", "--prefix", "none", "--no-dedupe", "--format", "{p}"])
            .output()?;
        let text = String::from_utf8_lossy(&tree.stdout);
        ensure!(tree.status.success(), "{}", String::from_utf8_lossy(&tree.stderr));
        let names = text.lines().filter_map(|line| line.split_once(' '));
        let crates: BTreeSet<_> = names.collect();
        let names: BTreeSet<_> = crates.iter().map(|(name, _)| *name).collect();
        ensure!(names.contains(package), "no tree of {package} in\n{text}");
        for heavy in SERVER_ONLY {
            ensure!(!names.contains(heavy), "{package} builds {heavy}");
        }
        ensure!(crates.len() <= most, "{package} builds {} crates: {names:?}", crates.len());
    }
    Ok(())
}

/// Crates that the demo may build, the build scripts' included.
const PROGRAM_CRATES_MAX: usize = 346;

#[test]
fn the_demo_stays_light() -> Result<()> {
    let demo = crates_with_features(&["-e", "normal,build"])?;
    ensure!(demo.len() <= PROGRAM_CRATES_MAX, "the demo builds {} crates", demo.len());
    Ok(())
}

#[test]
fn the_first_tier_compiles_no_crate_of_the_demo_again() -> Result<()> {
    let shared = crates_with_features(&["-p", "oncekey-smoke", "-e", "normal,build"])?;
    let first_tier = crates_with_features(&[])?;

    let rebuilt = Vec::from_iter(shared.difference(&first_tier));
    ensure!(
        rebuilt.is_empty(),
        "the tests enable more features of {rebuilt:#?}; enable them in tests/smoke/Cargo.toml"
    );
    Ok(())
}

/// Many crates depend on these, so another feature of one compiles all of those again.
const WIDELY_USED: [&str; 10] = [
    "crossbeam-epoch",
    "libc",
    "num-traits",
    "aws-lc-rs",
    "rustix",
    "serde",
    "serde_json",
    "syn",
    "tokio",
    "zerocopy",
];

#[test]
fn the_second_tier_reuses_the_widely_used_crates() -> Result<()> {
    let first_tier = crates_with_features(&[])?;
    let second_tier = crates_with_features(&["--workspace"])?;

    for rebuilt in first_tier.difference(&second_tier) {
        let name = rebuilt.split(' ').next().unwrap_or_default();
        ensure!(
            !WIDELY_USED.contains(&name),
            "the tests need more features than `{rebuilt}`; enable them in tests/smoke/Cargo.toml"
        );
    }
    Ok(())
}

/// The name, version and features of each crate that cargo builds for `selection`.
pub(super) fn crates_with_features(selection: &[&str]) -> Result<BTreeSet<String>> {
    let tree = Command::new(env!("CARGO"))
        .args(["tree", "--locked", "--quiet", "--prefix", "none", "--format", "{p} {f}"])
        .args(selection)
        .current_dir(file(""))
        .output()?;
    ensure!(tree.status.success(), "{}", String::from_utf8_lossy(&tree.stderr));
    let text = String::from_utf8(tree.stdout)?;
    Ok(text.lines().map(|line| line.trim_end_matches(" (*)").to_owned()).collect())
}

/// Each crate, and what it may import of ours: the rows `folder | crate | what it is | may import`.
fn allowed(text: &str) -> BTreeMap<&str, BTreeSet<&str>> {
    text.lines()
        .filter_map(|line| {
            let cells: Vec<_> = line.split('|').map(str::trim).collect();
            let ["", _, name, _, imports, ""] = cells.as_slice() else { return None };
            let name = name.strip_prefix("`oncekey-")?.strip_suffix('`')?;
            Some((name, imports.split(", ").collect()))
        })
        .collect()
}

#[test]
fn no_crate_imports_more_than_it_may() -> Result<()> {
    let text = fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../../ARCHITECTURE.md"))?;
    let allowed = allowed(&text);
    let metadata = MetadataCommand::new().no_deps().exec()?;
    let mut seen = BTreeSet::new();
    for package in metadata.workspace_packages() {
        let name = package.name.strip_prefix("oncekey-").unwrap_or(&package.name);
        let Some(allowed) = allowed.get(name) else {
            anyhow::bail!("{name} is not in the table");
        };
        seen.insert(name.to_owned());
        for dependency in &package.dependencies {
            // Tests may use what they like, as long as it ships with nothing.
            if dependency.kind == DependencyKind::Development {
                continue;
            }
            if let Some(import) = dependency.name.strip_prefix("oncekey-") {
                ensure!(allowed.contains(import), "{name} may not import {import}");
            }
            for (library, crates) in FENCED {
                ensure!(
                    dependency.name != *library || crates.contains(&name),
                    "{library} belongs to {crates:?}, {name} may not import it"
                );
            }
        }
    }
    let known: BTreeSet<_> = allowed.keys().map(|name| (*name).to_owned()).collect();
    ensure!(seen == known, "the table has {known:?}, the workspace has {seen:?}");
    Ok(())
}
