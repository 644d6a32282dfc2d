//! The native library and the generated code, which Python, Kotlin and Swift share.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context, Result};

use super::{
    Build, copy_licenses, empty_folder,
    target::{Linker, System},
};
use crate::{
    compiler::compiler_for,
    glibc,
    shell::{Run as _, command, require, require_extra, root, target_dir},
};

/// A command of cargo in the workspace of the bindings.
pub(crate) fn cargo(arguments: &str) -> Command {
    let mut cargo = command(&format!("cargo {arguments}"));
    cargo.current_dir(root().join("src/sdk/bindings")).env("CARGO_TARGET_DIR", built());
    cargo
}

/// Builds a `package` of the bindings with clippy as its compiler. `cargo clippy` would check all
/// dependencies again, while this shares them with the builds of the packages.
pub(crate) fn build_with_clippy(package: &str) -> Result<()> {
    cargo(&format!("rustc --locked -p {package} -- -D warnings"))
        .env("RUSTC_WORKSPACE_WRAPPER", "clippy-driver")
        .run()
}

fn built() -> PathBuf {
    target_dir().join("bindings")
}

/// Compiles the library and packs it as a wheel. Returns the folder that has the wheel and nothing
/// else.
pub(super) fn run_maturin(build: Build) -> Result<PathBuf> {
    require(&["maturin"])?;
    let folder = empty_folder(built().join("wheel"))?;
    let mut maturin = command("maturin build --out");
    maturin.arg(&folder);
    maturin.current_dir(root().join("src/sdk/bindings/python")).env("CARGO_TARGET_DIR", built());
    select(&mut maturin, build)?;
    if build.linker == Linker::Zig {
        require_extra(&["python-zig"])?;
        // maturin fails if the library needs more than this tag promises.
        let tag = format!("manylinux_{}", glibc::OLDEST.replace('.', "_"));
        maturin.args(["--zig", "--compatibility", &tag]);
        // Asked to strip debug information, zig also strips the symbol table, from which UniFFI
        // reads the interface.
        let profile = build.profile.name();
        maturin.arg(format!("--config=profile.{profile}.package.oncekey-facade.strip=false"));
    }
    maturin.run()?;
    Ok(folder)
}

/// Adds the options that cargo and maturin have in common.
fn select(tool: &mut Command, build: Build) -> Result<()> {
    tool.args(["--profile", build.profile.name()]);
    if build.linker != Linker::Host {
        let triple = build.target.triple;
        tool.args(["--target", triple]).env("RUSTC", compiler_for(triple)?);
    }
    Ok(())
}

/// Compiles the library unless that is done, and returns its path.
pub(super) fn compile(build: Build) -> Result<PathBuf> {
    let folder = match build.linker {
        Linker::Host => built(),
        Linker::Cross | Linker::Zig => built().join(build.target.triple),
    };
    let library = folder.join(build.profile.folder()).join(build.target.library("oncekey_facade"));
    if build.linker == Linker::Zig {
        // cargo-zigbuild calls zig through other scripts than maturin, so each would compile
        // everything again.
        run_maturin(build)?;
        glibc::check(&library)?;
        return Ok(library);
    }
    // With the crate type in the manifest, cargo would also build an rlib, and then not optimise at
    // link time.
    let mut rustc = cargo("rustc --locked -p oncekey-facade --features uniffi --crate-type cdylib");
    select(&mut rustc, build)?;
    if build.target.system == System::MacOs {
        // Otherwise, a program that links the library would look for it in the folder of this
        // build.
        rustc.args(["--", "-Clink-arg=-Wl,-install_name,@rpath/liboncekey.dylib"]);
    }
    rustc.run()?;
    Ok(library)
}

/// Generates the code in `language` that calls the `library`, and returns its folder.
pub(super) fn generate(language: &str, library: &Path) -> Result<PathBuf> {
    let folder = empty_folder(built().join("generated").join(language))?;
    cargo("run --locked -p oncekey-generator -- generate")
        .args(["--language", language, "--out-dir"])
        .arg(&folder)
        .arg("--library")
        .arg(library)
        .run()?;
    Ok(folder)
}

/// The files of one package, while they are put together.
pub(super) struct Draft {
    pub(super) folder: PathBuf,
}

impl Draft {
    pub(super) fn new() -> Result<Self> {
        Ok(Self { folder: empty_folder(built().join("draft"))? })
    }

    /// Copies `file` to `path` in the package. A relative `file` is in `src/sdk/bindings`.
    pub(super) fn add(&self, path: &str, file: impl AsRef<Path>) -> Result<()> {
        let from = root().join("src/sdk/bindings").join(file);
        let to = self.folder.join(path);
        fs::create_dir_all(to.parent().unwrap_or(&self.folder))?;
        fs::copy(&from, to).with_context(|| format!("cannot copy {}", from.display()))?;
        Ok(())
    }

    pub(super) fn add_licenses(&self, folder: &str, into: &Path) -> Result<()> {
        copy_licenses(&self.folder.join(folder), into)?;
        self.add(&format!("{folder}/NOTICE"), "NOTICE")
    }
}
