//! The last release, as `cargo xtask last-release` has built it.
//!
//! A test that needs it belongs in a module named `released`. The task `compatibility` runs those
//! modules, and the other tasks skip them.

use std::path::PathBuf;

use anyhow::{Context, Result};

use crate::support::file;

/// The program `oncekey` of the release.
pub fn program() -> Result<PathBuf> {
    built("oncekey")
}

/// The folder with the files of the release's commit.
pub fn repository() -> Result<PathBuf> {
    built("repository")
}

fn built(name: &str) -> Result<PathBuf> {
    let path = file("target/released").join(name).canonicalize();
    path.context("the last release is not built; run `cargo xtask last-release`")
}
