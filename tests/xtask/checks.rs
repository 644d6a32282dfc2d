//! The tasks that are a few commands each.
//!
//! Cargo builds the dependencies again for every selection of crates and features, which takes
//! minutes. So the tasks share their selections wherever they can.

use anyhow::{Context, Result, ensure};

use crate::{
    not_run::NotRun,
    setup::ADVISORIES_FETCHED,
    shell::{Run as _, command, require_all, root},
};

pub(crate) fn format() -> Result<NotRun> {
    command("cargo fmt --all --check").run()?;
    command("cargo fmt --all --check --manifest-path src/sdk/bindings/Cargo.toml").run()?;
    command("cargo fmt --check --manifest-path tests/interop/openmls/client/Cargo.toml").run()?;
    Ok(Vec::new())
}

pub(crate) fn lints() -> Result<NotRun> {
    command("cargo clippy --locked --workspace --all-targets -- -D warnings").run()?;
    Ok(Vec::new())
}

pub(crate) fn docs() -> Result<NotRun> {
    command("cargo doc --locked --workspace --no-deps").env("RUSTDOCFLAGS", "-D warnings").run()?;
    Ok(Vec::new())
}

/// Checks the sets of features that `lints` and `docs` do not see.
pub(crate) fn features() -> Result<NotRun> {
    // A build of the workspace enables `otlp` and `sled`. Built alone, the programs have no
    // optional features.
    command("cargo clippy --locked -p oncekey-cli -p oncekey-bench -- -D warnings").run()?;

    let benchmark = "--locked --workspace --features=oncekey-bench/criterion,oncekey-bench/rivals \
                     --bin=oncekey-bench";
    command(&format!("cargo clippy {benchmark} --bench=apply -- -D warnings")).run()?;
    command(&format!("cargo doc {benchmark} --no-deps"))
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
    require_all(&["actionlint"])?;
    command("actionlint").run()?;
    Ok(Vec::new())
}

pub(crate) fn typescript() -> Result<NotRun> {
    let prettier = root().join("src/sdk/bindings/typescript/node_modules/.bin/prettier");
    ensure!(prettier.exists(), "the npm packages are not installed; run `cargo xtask setup-all`");

    command("npm exec --offline --prefix src/sdk/prekeys_js -- tsc --noEmit -p src/sdk/prekeys_js")
        .run()?;
    command("npm exec --offline --prefix src/sdk/bindings/typescript -- prettier --check")
        .arg("{src,cluster,tests}/**/*.{ts,js,mjs,cjs}")
        .run()
        .context("the format differs; run the same command with `--write` in place of `--check`")?;
    Ok(Vec::new())
}

pub(crate) fn openapi() -> Result<NotRun> {
    require_all(&["schemathesis", "openapi-generator-cli", "java", "go"])?;
    let unformatted = command("gofmt -l deploy tests/interop/scripts").read()?;
    ensure!(unformatted.is_empty(), "the format differs; run `gofmt -w` on {unformatted}");

    command("cargo build --locked").run()?;
    command("python3 -B tests/interop/scripts/generated_clients").run()?;
    command("bash tests/interop/scripts/schemathesis.sh").run()?;
    Ok(Vec::new())
}

pub(crate) fn tlog() -> Result<NotRun> {
    require_all(&["aics-witness", "aics-tlog", "tlog-tiles"])?;
    command("cargo build --locked").run()?;
    command("bash tests/interop/scripts/tlog.sh").run()?;
    Ok(Vec::new())
}

pub(crate) fn dependencies() -> Result<NotRun> {
    require_all(&["cargo-deny"])?;
    let deny = |arguments: &str| {
        ["Cargo.toml", "src/sdk/bindings/Cargo.toml"].iter().try_for_each(|manifest| {
            command(&format!("cargo deny --locked --manifest-path {manifest} {arguments}")).run()
        })
    };
    deny("check bans licenses sources")?;
    if !root().join(ADVISORIES_FETCHED).exists() {
        return Ok(vec![
            "the advisories, whose database `setup-all` could not download".to_owned(),
        ]);
    }
    deny("--offline check advisories")?;
    Ok(Vec::new())
}
