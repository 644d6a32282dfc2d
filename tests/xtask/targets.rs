//! The test targets of the workspace, their tiers, and how to build some without the others.

use std::{
    collections::BTreeSet,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context, Result};
use serde::Deserialize;

use crate::shell::{Run as _, command, root};

/// Cargo derives the features of all dependencies from the crates that a command selects. The crate
/// of the smoke tests enables those of the README's commands, so a command with this option reuses
/// their build.
pub(crate) const REUSE_BUILD: &str = "--package=oncekey-smoke";

/// The modules of tests that need the last release. Only the task `compatibility` runs them.
pub(crate) const RELEASED_TESTS: &str = "released::";

/// What cargo compiles into one test program.
#[derive(Debug)]
pub(crate) struct Target {
    pub(crate) package: String,
    pub(crate) name: String,
    pub(crate) kind: Kind,
    /// Whether `cargo test` runs it.
    pub(crate) is_first_tier: bool,
    package_folder: PathBuf,
    root_file: PathBuf,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Kind {
    Lib,
    Bin,
    Test,
}

impl Target {
    /// The option of cargo that selects this target within its package.
    pub(crate) fn option(&self) -> String {
        match self.kind {
            Kind::Lib => "--lib".to_owned(),
            Kind::Bin => format!("--bin={}", self.name),
            Kind::Test => format!("--test={}", self.name),
        }
    }

    /// `file` is relative to the root of the repository, and need not exist.
    pub(crate) fn package_has(&self, file: &str) -> bool {
        root().join(file).starts_with(&self.package_folder)
    }

    /// The folder with the modules of this target, or its only file.
    fn sources(&self) -> &Path {
        let has_folder = ["lib.rs", "main.rs"].iter().any(|name| self.root_file.ends_with(name));
        self.root_file.parent().filter(|_| has_folder).unwrap_or(&self.root_file)
    }
}

pub(crate) fn all() -> Result<Vec<Target>> {
    let json = command("cargo metadata --no-deps --format-version 1").read()?;
    let metadata: Metadata = serde_json::from_str(&json).context("cannot read cargo's metadata")?;

    let mut targets = Vec::new();
    for package in metadata.packages {
        let is_default = metadata.workspace_default_members.contains(&package.id);
        for target in package.targets.into_iter().filter(|target| target.test) {
            let kind = match target.kind.first().map(String::as_str) {
                Some("lib") => Kind::Lib,
                Some("bin") => Kind::Bin,
                _ => Kind::Test,
            };
            targets.push(Target {
                package: package.name.clone(),
                name: target.name,
                kind,
                is_first_tier: is_default && target.required_features.is_empty(),
                package_folder: package.manifest_path.with_file_name(""),
                root_file: target.src_path,
            });
        }
    }
    Ok(targets)
}

/// The targets that compile one of the `files`, which are relative to the root of the repository.
pub(crate) fn containing(files: &[&str]) -> Result<Vec<Target>> {
    let mut targets = all()?;

    // The folder of a library also contains its integration tests, so the innermost folder counts.
    let innermost = |file: &&str| {
        let sources = targets.iter().map(Target::sources);
        let enclosing = sources.filter(|sources| root().join(file).starts_with(sources));
        enclosing.max_by_key(|sources| sources.components().count()).map(Path::to_owned)
    };
    let wanted: BTreeSet<_> = files.iter().filter_map(innermost).collect();

    targets.retain(|target| wanted.contains(target.sources()));
    Ok(targets)
}

/// The calls of `cargo test` that build and run only the `targets`.
///
/// Libraries get a call of their own, because `--lib` applies to every package that is selected.
pub(crate) fn test_commands(targets: &[Target]) -> Vec<Command> {
    let (libraries, others): (Vec<_>, _) =
        targets.iter().partition(|target| target.kind == Kind::Lib);

    let test = |targets: Vec<&Target>| {
        let mut options = BTreeSet::from([REUSE_BUILD.to_owned()]);
        options.extend(targets.iter().map(|target| format!("--package={}", target.package)));
        options.extend(targets.iter().map(|target| target.option()));

        let mut cargo = command("cargo test --locked");
        cargo.args(options);
        cargo
    };
    [libraries, others].into_iter().filter(|targets| !targets.is_empty()).map(test).collect()
}

#[derive(Deserialize)]
struct Metadata {
    packages: Vec<PackageMetadata>,
    workspace_default_members: Vec<String>,
}

#[derive(Deserialize)]
struct PackageMetadata {
    id: String,
    name: String,
    manifest_path: PathBuf,
    targets: Vec<TargetMetadata>,
}

#[derive(Deserialize)]
struct TargetMetadata {
    name: String,
    kind: Vec<String>,
    src_path: PathBuf,
    test: bool,
    #[serde(default, rename = "required-features")]
    required_features: Vec<String>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_belongs_to_the_innermost_target() {
        for (file, name, is_first_tier) in [
            ("src/node/raft/shard/batcher.rs", "oncekey_raft", true),
            ("src/node/raft/tests/cluster/split.rs", "cluster", false),
            ("src/cli/shared/logging.rs", "oncekey_cli", true),
            ("tests/harness/tests/damaged.rs", "damaged", false),
        ] {
            let targets = containing(&[file]).unwrap();
            let [target] = &targets[..] else { panic!("{file} is in {targets:?}") };
            assert_eq!(target.name, name);
            assert_eq!(target.is_first_tier, is_first_tier, "{file}");
        }
        assert!(containing(&["src/sdk/bindings/facade/lib.rs"]).unwrap().is_empty());
    }
}
