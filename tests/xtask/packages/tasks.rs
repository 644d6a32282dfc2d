//! The tasks that build a package for users, into `target/packages`.

use std::{
    fs,
    path::{Path, PathBuf},
};

use anyhow::Result;

use super::{Build, Profile, Target, kotlin, npm, python, swift};
use crate::{not_run::NotRun, shell::root};

pub(crate) fn wheel(targets: &[String]) -> Result<NotRun> {
    for build in builds(targets)? {
        report(&python::build(build, &destination()?)?)?;
    }
    Ok(Vec::new())
}

pub(crate) fn jar(targets: &[String]) -> Result<NotRun> {
    report(&kotlin::build(&builds(targets)?, &destination()?)?)?;
    Ok(Vec::new())
}

pub(crate) fn swift_package(targets: &[String]) -> Result<NotRun> {
    for build in builds(targets)? {
        report(&swift::build(build, &destination()?)?)?;
    }
    Ok(Vec::new())
}

pub(crate) fn npm_package() -> Result<NotRun> {
    report(&npm::build(Profile::Release, &destination()?)?)?;
    Ok(Vec::new())
}

/// One build for each target that the user has named, or else one for this machine.
fn builds(targets: &[String]) -> Result<Vec<Build>> {
    if targets.is_empty() {
        return Ok(vec![Build::for_this_machine(Profile::Release)?]);
    }
    let build = |triple: &String| Ok(Build::for_target(Profile::Release, Target::named(triple)?));
    targets.iter().map(build).collect()
}

fn destination() -> Result<PathBuf> {
    let folder = root().join("target/packages");
    fs::create_dir_all(&folder)?;
    Ok(folder)
}

fn report(package: &Path) -> Result<()> {
    println!("{} has {} kB", package.display(), package.metadata()?.len() / 1000);
    Ok(())
}
