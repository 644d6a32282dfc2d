//! The files of the fixtures, and which versions must have them.

use std::{collections::BTreeSet, fs, path::Path, process::Command};

use anyhow::{Context, Result, ensure};

use crate::support::file;

pub(super) const FIXTURES: &str = "tests/e2e/fixtures";
const CHECKSUMS: &str = "SHA256SUMS";
/// What every release writes.
const FILES: [&str; 4] = ["fjall.tar.gz", "sled.tar.gz", "libsignal.json", "typescript.tar.gz"];

/// The versions that have a section in the changelog.
pub(super) fn released_versions() -> Result<Vec<String>> {
    let changelog = fs::read_to_string(file("CHANGELOG.md"))?;
    let headings = changelog.lines().filter_map(|line| line.strip_prefix("## [")?.split_once(']'));
    let versions = headings.map(|(version, _)| version).filter(|version| *version != "Unreleased");

    let versions: Vec<_> = versions.map(str::to_owned).collect();
    ensure!(!versions.is_empty(), "CHANGELOG.md has no heading such as `## [0.1.0]`");
    Ok(versions)
}

/// Logs are allocated ahead, so unpacked fixtures are mostly zeros.
pub(super) fn tar(dir: &Path, archive: &Path, arguments: &[&str]) -> Result<()> {
    let mut tar = Command::new("tar");
    tar.current_dir(dir).args(["--gzip", "--file"]).arg(archive).args(arguments);
    ensure!(tar.status().context("tar cannot be run")?.success(), "{tar:?} failed");
    Ok(())
}

/// A test that opens the fixtures says nothing if one of them was rewritten.
#[test]
fn every_release_has_its_fixtures_and_they_are_unchanged() -> Result<()> {
    let checksums = fs::read_to_string(file(FIXTURES).join(CHECKSUMS))?;
    let listed: BTreeSet<_> =
        checksums.lines().filter_map(|line| line.split_whitespace().nth(1)).collect();
    for version in released_versions()? {
        for name in FILES {
            let path = format!("{version}/{name}");
            ensure!(
                listed.contains(path.as_str()),
                "{CHECKSUMS} lacks {path}; {FIXTURES}/README.md says how to add fixtures"
            );
        }
    }

    let mut check = Command::new("sha256sum");
    check.args(["--check", "--strict", "--quiet", CHECKSUMS]).current_dir(file(FIXTURES));
    let output = check.output().context("sha256sum cannot be run")?;
    ensure!(
        output.status.success(),
        "a released fixture must never change; restore it from git:\n{}",
        String::from_utf8_lossy(&[output.stdout, output.stderr].concat())
    );
    Ok(())
}
