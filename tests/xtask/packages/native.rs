//! The native library and the generated code, which Python, Kotlin and Swift share.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context, Result, ensure};

use super::{Profile, VERSION, copy_licenses, empty_folder};
use crate::shell::{Run as _, command, root, target_dir};

/// A command of cargo in the workspace of the bindings.
pub(crate) fn cargo(arguments: &str) -> Command {
    let mut cargo = command(&format!("cargo {arguments}"));
    cargo
        .current_dir(root().join("src/bindings"))
        .env("CARGO_TARGET_DIR", target_dir().join("bindings"));
    cargo
}

/// The files of one package, while they are put together.
pub(super) struct Draft {
    pub(super) folder: PathBuf,
    pub(super) generated: PathBuf,
    library: PathBuf,
}

impl Draft {
    /// Compiles the library unless that is done, and generates the code that calls it.
    pub(super) fn new(profile: Profile) -> Result<Self> {
        ensure!(cfg!(target_os = "linux"), "the packages can only be built on Linux so far");
        let built = target_dir().join("bindings").join(profile.folder());
        // With the crate type in the manifest, cargo would also build an rlib, and then not optimise at link time.
        cargo("rustc --locked -p oncekey-facade --features uniffi --crate-type cdylib --profile")
            .arg(profile.name())
            .run()?;
        let library = built.join("liboncekey_facade.so");
        let generated = empty_folder(built.join("generated"))?;
        cargo("run --locked -p oncekey-generator").arg(&library).arg(&generated).run()?;
        Ok(Self { folder: empty_folder(built.join("draft"))?, generated, library })
    }

    pub(super) fn add_library(&self, folder: &str) -> Result<()> {
        let file = self.place(&format!("{folder}/liboncekey.so"))?;
        command("strip -o").arg(file).arg(&self.library).run()
    }

    pub(super) fn add_licenses(&self, folder: &str, into: &Path) -> Result<()> {
        copy_licenses(&self.folder.join(folder), into)?;
        self.add(&format!("{folder}/NOTICE"), &source("NOTICE")?)
    }

    pub(super) fn add_generated(&self, path: &str, name: &str) -> Result<()> {
        self.add(path, &read(&self.generated.join(name))?)
    }

    pub(super) fn add(&self, path: &str, text: &str) -> Result<()> {
        Ok(fs::write(self.place(path)?, text)?)
    }

    fn place(&self, path: &str) -> Result<PathBuf> {
        let file = self.folder.join(path);
        fs::create_dir_all(file.parent().unwrap_or(&self.folder))?;
        Ok(file)
    }
}

/// A file in `src/bindings`, with the version in place of `{version}`.
pub(super) fn source(path: &str) -> Result<String> {
    Ok(read(&root().join("src/bindings").join(path))?.replace("{version}", VERSION))
}

fn read(file: &Path) -> Result<String> {
    fs::read_to_string(file).with_context(|| format!("cannot read {}", file.display()))
}
