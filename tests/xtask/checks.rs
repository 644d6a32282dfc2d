//! The tasks that are a few commands each.
//!
//! Cargo builds the dependencies again for every selection of crates and features, which takes minutes. So the tasks
//! use the selections of the README's two commands wherever they can.

use std::fs;

use anyhow::{Context, Result, ensure};

use crate::{
    languages,
    not_run::NotRun,
    setup::ADVISORIES_FETCHED,
    shell::{Run as _, command, is_root, require, root, target_dir},
    soak::PROPERTY_PREFIX,
};

/// This test mounts a file system.
const MOUNTING_TEST: &str = "a_full_disk_stops_the_node_and_not_the_cluster";

pub(crate) fn format() -> Result<NotRun> {
    command("cargo fmt --all --check").run()?;
    command("cargo fmt --all --check --manifest-path src/bindings/Cargo.toml").run()?;
    command("cargo fmt --check --manifest-path tests/openmls/Cargo.toml").run()?;
    Ok(Vec::new())
}

pub(crate) fn lints() -> Result<NotRun> {
    lint_workspace()?;
    // A build of the workspace enables `otlp` and `sled`. Built alone, the programs have no optional features.
    command("cargo clippy --locked -p oncekey-cli -p oncekey-bench -- -D warnings").run()?;
    Ok(Vec::new())
}

pub(crate) fn lint_workspace() -> Result<()> {
    command("cargo clippy --locked --workspace --all-targets")
        .args(["--features", "oncekey-bench/criterion,oncekey-bench/rivals"])
        .args(["--", "-D", "warnings"])
        .run()
}

pub(crate) fn docs() -> Result<NotRun> {
    command("cargo doc --locked --workspace --no-deps").env("RUSTDOCFLAGS", "-D warnings").run()?;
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

/// Builds what has a target folder of its own, so it can run beside the tasks that build the main workspace.
pub(crate) fn prebuild() -> Result<NotRun> {
    command("cargo build --locked --manifest-path tests/openmls/Cargo.toml")
        .args(["--target-dir", "target/openmls"])
        .run()?;
    languages::lint()?;
    Ok(Vec::new())
}

pub(crate) fn typescript() -> Result<NotRun> {
    let compiler = root().join("src/prekeys_js/node_modules/.bin/tsc");
    ensure!(compiler.exists(), "TypeScript is not installed; run `cargo xtask setup`");
    command("npm exec --offline --prefix src/prekeys_js -- tsc --noEmit -p src/prekeys_js")
        .run()?;
    command("npm exec --offline --prefix src/bindings/typescript -- prettier --check")
        .arg("{src,cluster,tests}/**/*.{ts,js,mjs,cjs}")
        .run()
        .context("the format differs; run the same command with `--write` in place of `--check`")?;
    Ok(Vec::new())
}

pub(crate) fn ignored() -> Result<NotRun> {
    // No earlier program is at hand, so the upgrade starts from that of the demo, which has other features than the
    // one that tests run. It is copied, because cargo puts both at the same path.
    let earlier = target_dir().join("debug/oncekey-earlier");
    command("cargo build --locked").run()?;
    fs::copy(target_dir().join("debug/oncekey"), &earlier).context("cannot copy the program")?;

    let mut tests = command("cargo test --locked --workspace --tests --no-fail-fast -- --ignored");
    // Browsers, Kubernetes and simulations need more of the machine than other tests.
    tests.arg("--test-threads=4");
    // It is no test: it writes a backup for cluster/sizing.sh.
    tests.args(["--skip", "many_users"]).env("ONCEKEY_EARLIER", earlier);
    // They have tasks of their own, which build the packages first.
    tests.args(["--skip", "languages::"]);
    // The task `soak-slice` runs the property tests.
    tests.args(["--skip", PROPERTY_PREFIX]);
    let mut not_run = Vec::new();
    if !is_root()? || !cfg!(target_os = "linux") {
        tests.args(["--skip", MOUNTING_TEST]);
        not_run.push(format!("{MOUNTING_TEST}, which needs root on Linux"));
    }
    tests.run()?;
    Ok(not_run)
}

pub(crate) fn openapi() -> Result<NotRun> {
    require(&["schemathesis", "openapi-python-client"])?;
    command("cargo build --locked").run()?;
    command("bash tests/external/python_client.sh").run()?;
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
        ["Cargo.toml", "src/bindings/Cargo.toml"].iter().try_for_each(|manifest| {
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
