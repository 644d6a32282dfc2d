//! Libraries in `shim`, which are preloaded into a node (`LD_PRELOAD`).

use std::{
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context, Result, ensure};

/// Compiles `shim/NAME.c` into the folder `dir`.
pub(crate) fn compile(name: &str, dir: &Path) -> Result<PathBuf> {
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("shim/{name}.c"));
    let shim = dir.join(format!("{name}.so"));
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
