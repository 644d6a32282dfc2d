//! The package for Node.js and browsers, and the example chat that uses it.

use std::{
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Result, ensure};

use super::{Profile, VERSION, build_with_clippy, copy_folder, copy_licenses, empty_folder};
use crate::{
    compiler::{compiler_for, libraries_of},
    no_std::WASM,
    not_run::NotRun,
    shell::{Run as _, command, is_installed, root, target_dir},
};

const SOURCES: &str = "src/sdk/bindings/typescript";
/// These flags disable the largest parts of SQLite that the key store does not use.
const SQLITE_FLAGS: &str =
    "-USQLITE_ENABLE_FTS5 -USQLITE_ENABLE_RTREE -USQLITE_ENABLE_SESSION -DSQLITE_OMIT_JSON";

pub(crate) fn build(profile: Profile, into: &Path) -> Result<PathBuf> {
    let sources = root().join(SOURCES);
    let built = target_dir().join("wasm");
    cargo("build")?.args(["--profile", profile.name()]).run()?;
    let generated = empty_folder(sources.join("generated"))?;
    let wasm = built.join(WASM).join(profile.folder()).join("oncekey_wasm.wasm");
    super::cargo("run --locked -p oncekey-wasm-bindgen").args([&wasm, &generated]).run()?;

    if !sources.join("node_modules").exists() {
        command("npm ci --no-fund --no-audit").current_dir(&sources).run()?;
    }
    let draft = empty_folder(built.join("package"))?;
    command("npx --no -- tsc --outDir").arg(draft.join("dist")).current_dir(&sources).run()?;
    command("cp oncekey.js oncekey.d.ts oncekey_bg.wasm")
        .arg(draft.join("dist/generated"))
        .current_dir(generated)
        .run()?;
    copy_licenses(&draft, into)?;
    command("cp package.json README.md").arg(&draft).current_dir(&sources).run()?;
    command(&format!("npm pkg set version={VERSION}")).current_dir(&draft).run()?;
    let name = command("npm pack --silent").arg(draft).current_dir(into).read()?;
    Ok(into.join(name))
}

/// Installs the package into `project`, with the example chat in the folder `example`.
pub(crate) fn install(profile: Profile, project: &Path) -> Result<()> {
    copy_folder(Path::new(SOURCES).join("example"), &project.join("example"))?;
    command("npm install --offline --no-audit --no-fund --prefix .")
        .arg(build(profile, project)?)
        .current_dir(project)
        .run()
}

/// The task `chat`.
pub(crate) fn serve_example() -> Result<NotRun> {
    let project = empty_folder("target/chat")?;
    install(Profile::Dev, &project)?;
    command("node example/server.mjs").current_dir(project).run()?;
    Ok(Vec::new())
}

/// The task `wasm`.
pub(crate) fn compile_and_lint() -> Result<NotRun> {
    cargo("build")?.run()?;
    build_with_clippy("oncekey-wasm-bindgen")?;

    // Clippy cannot use the libraries of a second compiler.
    if libraries_of(Path::new("rustc"), WASM).is_none() {
        return Ok(vec![format!("clippy for {WASM}, which rustup has not added")]);
    }
    cargo("clippy")?.args(["--", "-D", "warnings"]).run()?;
    Ok(Vec::new())
}

/// A command of cargo for the library, as WebAssembly.
fn cargo(arguments: &str) -> Result<Command> {
    ensure!(is_installed("clang"), "install clang and llvm, which build SQLite for WebAssembly");
    let rustc = compiler_for(WASM)?;
    let mut cargo = super::cargo(arguments);
    cargo.args(["--locked", "-p", "oncekey-wasm", "--target", WASM]);
    cargo.env("CARGO_TARGET_DIR", target_dir().join("wasm"));
    cargo.env("RUSTC", rustc).env("SQLITE_WASM_RS_FLAGS", SQLITE_FLAGS);
    Ok(cargo)
}
