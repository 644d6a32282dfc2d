//! The jar, with its POM and its sources beside it. Editors take the doc comments from the sources.

use std::{
    env::{self, consts::ARCH},
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context, Result, ensure};

use super::{
    Profile, VERSION,
    native::{Draft, source},
};
use crate::shell::{Run as _, command, find, require};

pub(crate) fn build(profile: Profile, into: &Path) -> Result<PathBuf> {
    require(&["jar"])?;
    let mut compiler = compiler(&dependencies()?)?;
    let draft = Draft::new(profile)?;
    compiler.args(["-nowarn", "-module-name", "oncekey", "-d"]).arg(&draft.folder);
    compiler.arg(draft.generated.join("oncekey")).run()?;
    // JNA looks for the library in this folder of the class path.
    draft.add_library(&format!("linux-{}", ARCH.replace('_', "-")))?;
    draft.add_licenses("META-INF", into)?;

    let file = |ending| into.join(format!("oncekey-{VERSION}{ending}"));
    fs::write(file(".pom"), source("kotlin/pom.xml")?)?;
    command("jar -cf")
        .arg(file("-sources.jar"))
        .arg("-C")
        .arg(&draft.generated)
        .arg("oncekey")
        .run()?;
    command("jar -cf").arg(file(".jar")).arg("-C").arg(&draft.folder).arg(".").run()?;
    Ok(file(".jar"))
}

pub(crate) fn compiler(class_path: &[PathBuf]) -> Result<Command> {
    // The compiler ends before the JVM's optimiser would pay off.
    let mut compiler = command("kotlinc -J-XX:TieredStopAtLevel=1 -classpath");
    compiler.arg(env::join_paths(class_path)?);
    Ok(compiler)
}

pub(crate) fn jna() -> PathBuf {
    env::var_os("JNA_JAR").map_or("/usr/share/java/jna.jar".into(), PathBuf::from)
}

/// The jars that the POM names. Two of them come with the compiler.
pub(crate) fn dependencies() -> Result<Vec<PathBuf>> {
    let compiler = find("kotlinc").context("kotlinc is not installed; run `cargo xtask setup`")?;
    let lib = compiler.canonicalize()?.with_file_name("../lib");
    ensure!(jna().exists(), "JNA is not installed; run `cargo xtask setup`, or set JNA_JAR");
    Ok(vec![jna(), lib.join("kotlin-stdlib.jar"), lib.join("kotlinx-coroutines-core-jvm.jar")])
}
