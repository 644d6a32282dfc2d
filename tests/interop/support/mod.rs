//! What these tests share, above all the other programs that they start.

pub(crate) mod browser;
pub(crate) mod node;
pub(crate) mod orders;
pub(crate) mod postgres;
pub(crate) mod provider;
pub(crate) mod script;

use std::{path::Path, process::Command};

use anyhow::{Result, ensure};
pub(crate) use oncekey_harness::{bob::Bob, nodes, program, shim, support::*, volumes};

/// A command for a `program` of Kubernetes, Helm or SeaweedFS, whose working folder and home is
/// `dir`.
pub(crate) fn server(program: &str, dir: &Path) -> Result<Command> {
    let path = file("target/servers/bin").join(program);
    ensure!(path.is_file(), "{program} is not installed; run `cargo xtask setup-all`");
    let mut command = Command::new(path);
    command.current_dir(dir).env_clear().env("HOME", dir);
    Ok(command)
}
