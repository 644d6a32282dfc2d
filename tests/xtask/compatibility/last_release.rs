//! The task `last-release`, which builds the program and the wheel of the last release from the
//! history, once, into `target/released`.

use std::{
    fs,
    path::{Path, PathBuf},
};

use anyhow::{Context, Result};

use crate::{
    not_run::NotRun,
    packages::empty_folder,
    shell::{Run as _, command, require, root, target_dir},
};

pub(super) const VERSION: &str = "0.1.0";
pub(super) const COMMIT: &str = "4ba8b7437e27acd19cf94693d2791ecf1f489095";

/// The tests look here, too.
const FOLDER: &str = "target/released";

pub(super) fn repository() -> PathBuf {
    root().join(FOLDER).join("repository")
}

pub(super) fn wheel() -> Result<PathBuf> {
    let mut wheels = fs::read_dir(root().join(FOLDER).join("wheel"))?;
    Ok(wheels.next().context("maturin has built no wheel")??.path())
}

pub(crate) fn build() -> Result<NotRun> {
    // This is written last, so a build that was interrupted begins again.
    let stamp = root().join(FOLDER).join("COMMIT");
    if fs::read_to_string(&stamp).is_ok_and(|commit| commit == COMMIT) {
        println!("{FOLDER} already has version {VERSION}");
        return Ok(Vec::new());
    }

    require(&["maturin"])?;
    let folder = empty_folder(FOLDER)?;
    extract(&folder)?;
    build_program(&folder)?;
    build_wheel(&folder)?;
    fs::write(stamp, COMMIT)?;
    Ok(Vec::new())
}

fn extract(folder: &Path) -> Result<()> {
    let archive = folder.join("repository.tar");
    command("git archive --prefix=repository/ --output").arg(&archive).arg(COMMIT).run().context(
        "the history lacks the last release; in a shallow clone, run `git fetch --unshallow`",
    )?;
    command("tar --extract --no-same-owner --file").arg(&archive).current_dir(folder).run()?;
    Ok(fs::remove_file(archive)?)
}

/// This is the program of the README's commands, so it has the dependencies of today's demo.
fn build_program(folder: &Path) -> Result<()> {
    let target = target_with_dependencies_of(&target_dir())?;
    command("cargo build --locked --bin oncekey")
        .current_dir(repository())
        .env("CARGO_TARGET_DIR", &target)
        .env("CARGO_INCREMENTAL", "0")
        .run()?;

    fs::rename(target.join("debug/oncekey"), folder.join("oncekey"))?;
    Ok(fs::remove_dir_all(target)?)
}

fn build_wheel(folder: &Path) -> Result<()> {
    let target = target_with_dependencies_of(&target_dir().join("bindings"))?;
    command("maturin build --profile dev --out")
        .arg(folder.join("wheel"))
        .current_dir(repository().join("src/sdk/bindings/python"))
        .env("CARGO_TARGET_DIR", &target)
        .env("CARGO_INCREMENTAL", "0")
        .run()?;

    Ok(fs::remove_dir_all(target)?)
}

/// A new target folder with a copy of the other people's crates that are compiled in `todays`.
///
/// Two checkouts must not build in one folder. Cargo knows a crate by its path within the
/// workspace, and compares only the times of its files, so it could take the release's crate for
/// today's. The names of all our crates contain `oncekey`, and none of them is copied.
fn target_with_dependencies_of(todays: &Path) -> Result<PathBuf> {
    let target = empty_folder(Path::new(FOLDER).join("target"))?;
    // The other files in `deps` are large programs and their parts.
    for (folder, prefix) in [(".fingerprint", ""), ("build", ""), ("deps", "lib")] {
        let Ok(entries) = fs::read_dir(todays.join("debug").join(folder)) else { continue };
        let mut names = Vec::new();
        for entry in entries {
            names.push(entry?.file_name().to_string_lossy().into_owned());
        }
        names.retain(|name| name.starts_with(prefix) && !name.contains("oncekey"));

        let copy = empty_folder(target.join("debug").join(folder))?;
        if !names.is_empty() {
            // The copies keep their times, from which cargo sees that they are up to date.
            let mut cp = command("cp -pR");
            cp.args(names).arg(copy).current_dir(todays.join("debug").join(folder)).read()?;
        }
    }
    Ok(target)
}
