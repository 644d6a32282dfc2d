//! The task `platforms`, which type-checks the code for systems that we cannot link or run here.

use std::{fs, os::unix::fs::PermissionsExt as _, process::Command};

use anyhow::Result;

use crate::{
    compiler::compiler_for,
    not_run::NotRun,
    packages,
    shell::{Run as _, command, target_dir},
};

const MACOS: &str = "aarch64-apple-darwin";
pub(crate) const TARGETS: [&str; 4] =
    ["aarch64-linux-android", "aarch64-apple-ios", MACOS, "x86_64-pc-windows-msvc"];

/// Creates the archive that it is asked for, empty. The first pattern is for Microsoft's archiver.
const ARCHIVER: &str = r#"#!/bin/sh
for argument; do
  case $argument in -out:*) : >"${argument#-out:}" ;; *.a) : >"$argument" ;; esac
done
"#;

/// Checks the `targets` that the user has named, or else all.
pub(crate) fn run(targets: &[String]) -> Result<NotRun> {
    let named: Vec<_> = targets.iter().map(String::as_str).collect();
    let targets = if named.is_empty() { TARGETS.to_vec() } else { named };
    for target in targets {
        // The facade contains the client library.
        check(packages::cargo("check --locked -p oncekey-facade --features uniffi"), target)?;
        if target == MACOS {
            let mut program = command("cargo check --locked -p oncekey-cli --features jemalloc");
            program.env("CARGO_TARGET_DIR", target_dir().join("cross"));
            check(program, target)?;
        }
    }
    Ok(Vec::new())
}

/// The build scripts of aws-lc, SQLite and jemalloc compile C, which needs the SDK of the target. A
/// type check links nothing, so they get tools that do nothing.
fn check(mut cargo: Command, target: &str) -> Result<()> {
    let stand_ins = target_dir().join("cross/stand-ins");
    let sdk = stand_ins.join("iPhoneOS.sdk");
    fs::create_dir_all(&sdk)?;
    let archiver = stand_ins.join("ar");
    fs::write(&archiver, ARCHIVER)?;
    fs::set_permissions(&archiver, fs::Permissions::from_mode(0o755))?;
    let jemalloc = stand_ins.join("libjemalloc.a");
    fs::write(&jemalloc, "")?;

    cargo.args(["--target", target]).env("RUSTC", compiler_for(target)?);
    cargo.env(format!("CC_{target}"), "true").env(format!("AR_{target}"), archiver);
    cargo.env("JEMALLOC_OVERRIDE", jemalloc);
    // With these, the build scripts do not ask Xcode.
    cargo.env("SDKROOT", sdk);
    cargo.env("IPHONEOS_DEPLOYMENT_TARGET", "15.0").env("MACOSX_DEPLOYMENT_TARGET", "11.0");
    cargo.run()
}
