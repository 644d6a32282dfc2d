//! Small libraries in C, which are preloaded into a node (`LD_PRELOAD`).

use std::{
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context, Result, ensure};

use crate::support::file;

/// Compiles `shim/NAME.c` into the folder `dir`.
pub fn compile(name: &str, dir: &Path) -> Result<PathBuf> {
    let source = file(&format!("tests/harness/shim/{name}.c"));
    let shim = dir.join(name).with_extension("so");

    let compiler = std::env::var("CC").unwrap_or_else(|_| "cc".to_owned());
    let status = Command::new(&compiler)
        .args(["-shared", "-fPIC", "-o"])
        .args([&shim, &source])
        .arg("-ldl")
        .status()
        .with_context(|| format!("{compiler} cannot be run"))?;
    ensure!(status.success(), "{compiler} failed");
    Ok(shim)
}
