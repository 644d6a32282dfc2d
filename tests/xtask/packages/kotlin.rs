//! The jar, with its POM and its sources beside it. Editors take the doc comments from the sources.

use std::{
    env,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context, Result, ensure};

use super::{
    Build, VERSION,
    native::{Draft, compile, generate},
};
use crate::shell::{Run as _, command, find, require_all, target_dir};

/// The jar gets one library for each of the `builds`.
pub(crate) fn build(builds: &[Build], into: &Path) -> Result<PathBuf> {
    require_all(&["gradle"])?;
    let mut compiler = compiler(&dependencies()?)?;
    let draft = Draft::new()?;
    let mut libraries = Vec::new();
    for &build in builds {
        let library = compile(build)?;
        let target = build.target;
        draft.add(&format!("{}/{}", target.jna_folder, target.library("oncekey")), &library)?;
        libraries.push(library);
    }
    // The generated code is the same for all targets.
    let sources = generate("kotlin", libraries.first().context("the jar needs a target")?)?;
    compiler.args(["-nowarn", "-module-name", "oncekey", "-d"]).arg(&draft.folder);
    compiler.arg(&sources).run()?;
    draft.add_licenses("META-INF", into)?;

    let cache = target_dir().join("gradle");
    command("gradle pack --quiet --offline --no-daemon --project-dir src/sdk/bindings/kotlin")
        .arg("--project-cache-dir")
        .arg(cache.join("project"))
        // Like the compiler, Gradle ends before the optimiser would pay off.
        .env("JAVA_TOOL_OPTIONS", "-XX:TieredStopAtLevel=1")
        .env("GRADLE_USER_HOME", cache.join("home"))
        .env("ORG_GRADLE_PROJECT_buildFolder", cache.join("build"))
        .env("ORG_GRADLE_PROJECT_version", VERSION)
        .env("ORG_GRADLE_PROJECT_contents", &draft.folder)
        .env("ORG_GRADLE_PROJECT_sources", sources)
        .env("ORG_GRADLE_PROJECT_destination", into)
        .run()?;
    Ok(into.join(format!("oncekey-{VERSION}.jar")))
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
    let compiler =
        find("kotlinc").context("kotlinc is not installed; run `cargo xtask setup-all`")?;
    let lib = compiler.canonicalize()?.with_file_name("../lib");
    ensure!(jna().exists(), "JNA is not installed; run `cargo xtask setup-all`, or set JNA_JAR");
    Ok(vec![jna(), lib.join("kotlin-stdlib.jar"), lib.join("kotlinx-coroutines-core-jvm.jar")])
}
