//! The tasks that are a few commands each.
//!
//! Cargo builds the dependencies again for every selection of crates and features, which takes
//! minutes. So the tasks share their selections wherever they can.

use anyhow::{Context, Result, ensure};

use crate::{
    languages,
    not_run::NotRun,
    setup::ADVISORIES_FETCHED,
    shell::{Run as _, command, require, root},
};

/// The lints and the documentation select the same features, so they check the dependencies once.
const WORKSPACE: [&str; 2] =
    ["--workspace", "--features=oncekey-bench/criterion,oncekey-bench/rivals"];

pub(crate) fn format() -> Result<NotRun> {
    command("cargo fmt --all --check").run()?;
    command("cargo fmt --all --check --manifest-path src/sdk/bindings/Cargo.toml").run()?;
    command("cargo fmt --check --manifest-path tests/openmls/Cargo.toml").run()?;
    Ok(Vec::new())
}

pub(crate) fn lints() -> Result<NotRun> {
    command("cargo clippy --locked --all-targets")
        .args(WORKSPACE)
        .args(["--", "-D", "warnings"])
        .run()?;
    // A build of the workspace enables `otlp` and `sled`. Built alone, the programs have no
    // optional features.
    command("cargo clippy --locked -p oncekey-cli -p oncekey-bench -- -D warnings").run()?;
    Ok(Vec::new())
}

pub(crate) fn docs() -> Result<NotRun> {
    command("cargo doc --locked --no-deps")
        .args(WORKSPACE)
        .env("RUSTDOCFLAGS", "-D warnings")
        .run()?;
    Ok(Vec::new())
}

pub(crate) fn planted() -> Result<NotRun> {
    command("git apply --check tests/harness/planted.patch")
        .run()
        .context("the code around a planted bug has changed; adapt the patch")?;
    Ok(Vec::new())
}

pub(crate) fn workflows() -> Result<NotRun> {
    require(&["actionlint"])?;
    command("actionlint").run()?;
    Ok(Vec::new())
}

/// Builds what has a target folder of its own, so it can run beside the tasks that build the main
/// workspace.
pub(crate) fn prebuild() -> Result<NotRun> {
    command("cargo build --locked --manifest-path tests/openmls/Cargo.toml")
        .args(["--target-dir", "target/openmls"])
        .run()?;
    languages::lint()?;
    Ok(Vec::new())
}

pub(crate) fn typescript() -> Result<NotRun> {
    let compiler = root().join("src/sdk/prekeys_js/node_modules/.bin/tsc");
    ensure!(compiler.exists(), "TypeScript is not installed; run `cargo xtask setup`");
    command("npm exec --offline --prefix src/sdk/prekeys_js -- tsc --noEmit -p src/sdk/prekeys_js")
        .run()?;
    command("npm exec --offline --prefix src/sdk/bindings/typescript -- prettier --check")
        .arg("{src,cluster,tests}/**/*.{ts,js,mjs,cjs}")
        .run()
        .context("the format differs; run the same command with `--write` in place of `--check`")?;
    Ok(Vec::new())
}

pub(crate) fn openapi() -> Result<NotRun> {
    require(&["schemathesis", "openapi-generator-cli", "java", "go"])?;
    let unformatted = command("gofmt -l deploy tests/external").read()?;
    ensure!(unformatted.is_empty(), "the format differs; run `gofmt -w` on {unformatted}");

    command("cargo build --locked").run()?;
    command("python3 -B tests/external/generated_clients").run()?;
    command("bash tests/external/schemathesis.sh").run()?;
    Ok(Vec::new())
}

pub(crate) fn tlog() -> Result<NotRun> {
    require(&["aics-witness", "aics-tlog", "tlog-tiles"])?;
    command("cargo build --locked").run()?;
    command("bash tests/external/tlog.sh").run()?;
    Ok(Vec::new())
}

pub(crate) fn dependencies() -> Result<NotRun> {
    require(&["cargo-deny"])?;
    let deny = |arguments: &str| {
        ["Cargo.toml", "src/sdk/bindings/Cargo.toml"].iter().try_for_each(|manifest| {
            command(&format!("cargo deny --locked --manifest-path {manifest} {arguments}")).run()
        })
    };
    deny("check bans licenses sources")?;
    if !root().join(ADVISORIES_FETCHED).exists() {
        return Ok(vec!["the advisories, whose database `setup` could not download".to_owned()]);
    }
    deny("--offline check advisories")?;
    Ok(Vec::new())
}
