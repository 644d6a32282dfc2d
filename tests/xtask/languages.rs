//! The tasks `python`, `languages` and `swift`. They install each package into an empty project in
//! `target/languages`, with the programs of `tests/interop/languages` and of the package's README,
//! and run the tests that use these projects.

use std::{
    fs,
    path::{Path, PathBuf},
};

use anyhow::{Context, Result, ensure};

use crate::{
    interop,
    not_run::NotRun,
    packages::{
        Build, Profile, build_with_clippy, copy_folder, empty_folder, kotlin, npm, python, swift,
    },
    shell::{Run as _, command, is_installed, require, root},
};

/// The tests that need only Python, and those that need Swift.
const PYTHON_TESTS: &str = "languages::python::";
const SWIFT_TESTS: &str = "languages::swift::";

/// The folder with a project for each language.
const PROJECTS: &str = "target/languages";

/// The node of `oncekey dev` that the READMEs name.
const DEV_NODE: &str = r#""127.0.0.1:8701""#;

pub(crate) fn run_python() -> Result<NotRun> {
    install_python(Build::for_this_machine(Profile::Dev)?)?;
    check_python_types()?;
    interop::run_modules(&[PYTHON_TESTS])?;
    Ok(Vec::new())
}

pub(crate) fn run() -> Result<NotRun> {
    install_all_but_swift(Build::for_this_machine(Profile::Dev)?)?;
    interop::tests().args(["languages::", "--skip", PYTHON_TESTS, "--skip", SWIFT_TESTS]).run()?;
    Ok(Vec::new())
}

/// Runs the tests of both `python` and `languages`, on the `build` of a release.
pub(crate) fn test(build: Build) -> Result<()> {
    install_all_but_swift(build)?;
    check_python_types()?;
    interop::tests().args(["languages::", "--skip", SWIFT_TESTS]).run()
}

pub(crate) fn run_with_swift() -> Result<NotRun> {
    ensure!(
        is_installed("swift"),
        "swift is not installed; install Swift 6, such as Debian 13's swiftlang"
    );
    let build = Build::for_this_machine(Profile::Dev)?;
    install_swift(build)?;
    install_all_but_swift(build)?;
    interop::run_modules(&[SWIFT_TESTS])?;
    Ok(Vec::new())
}

/// The task `bindings`. It has a target folder of its own, so it can run beside the tasks that
/// build the main workspace.
pub(crate) fn lint_native() -> Result<NotRun> {
    build_with_clippy("oncekey-facade --features uniffi")?;
    build_with_clippy("oncekey-generator")?;
    Ok(Vec::new())
}

fn install_all_but_swift(build: Build) -> Result<()> {
    install_python(build)?;
    install_kotlin(build)?;
    install_web(build.profile)
}

pub(crate) fn install_python(build: Build) -> Result<()> {
    let project = empty_folder(Path::new(PROJECTS).join("python"))?;
    let wheel = python::build(build, &project)?;
    install_wheel(root(), &wheel, &project)
}

pub(crate) fn install_released_python(repository: &Path, wheel: &Path) -> Result<()> {
    let project = empty_folder(Path::new(PROJECTS).join("released-python"))?;
    install_wheel(repository, wheel, &project)
}

/// Installs `wheel` into `project`, with the programs that `repository` has for it.
fn install_wheel(repository: &Path, wheel: &Path, project: &Path) -> Result<()> {
    copy_folder(repository.join("tests/interop/languages/python"), project)?;
    let readme = readme_of(repository, "python", r#"os.environ["NODE"]"#)?;
    fs::write(project.join("readme.py"), format!("import os\n{readme}"))?;
    command("python3 -m venv --without-pip venv").current_dir(project).run()?;
    command("pip --python venv install --quiet --no-index").arg(wheel).current_dir(project).run()
}

/// The wheel promises types, so programs that use it must pass a type checker.
fn check_python_types() -> Result<()> {
    require(&["mypy"])?;
    command("mypy --python-executable venv/bin/python readme.py participant.py checks.py")
        .current_dir(root().join(PROJECTS).join("python"))
        .run()
}

fn install_kotlin(build: Build) -> Result<()> {
    let project = project("kotlin")?;
    let mut jars = kotlin::dependencies()?;
    command("cp").args(&jars).arg(&project).run()?;
    jars.push(kotlin::build(&[build], &project)?);
    let readme = readme("kotlin", r#"System.getenv("NODE")"#)?;
    fs::write(project.join("readme.kt"), format!("@file:JvmName(\"readme\")\n{readme}"))?;
    kotlin::compiler(&jars)?.arg(&project).args(["-d", "programs.jar"]).current_dir(&project).run()
}

fn install_swift(build: Build) -> Result<()> {
    let project = project("swift")?;
    let archive = swift::build(build, &project)?;
    let readme = readme("swift", r#"ProcessInfo.processInfo.environment["NODE"]!"#)?;
    fs::write(empty_folder(project.join("readme"))?.join("main.swift"), readme)?;
    command("tar -xf").arg(archive).current_dir(&project).run()?;
    command("swift build").current_dir(&project).run()
}

fn install_web(profile: Profile) -> Result<()> {
    let project = project("web")?;
    fs::write(project.join("readme.mjs"), readme("typescript", "process.env.NODE")?)?;
    npm::install(profile, &project)
}

/// A new folder with only the programs of the tests.
fn project(language: &str) -> Result<PathBuf> {
    let project = empty_folder(Path::new(PROJECTS).join(language))?;
    copy_folder(Path::new("tests/interop/languages").join(language), &project)?;
    Ok(project)
}

/// The program in a README, with the expression `node` in place of the nodes of `oncekey dev`.
pub(crate) fn readme(language: &str, node: &str) -> Result<String> {
    readme_of(root(), language, node)
}

fn readme_of(repository: &Path, language: &str, node: &str) -> Result<String> {
    let text =
        fs::read_to_string(repository.join("src/sdk/bindings").join(language).join("README.md"))?;
    let block = text.split("```").find(|block| block.contains(DEV_NODE));
    let program = block.and_then(|block| block.strip_prefix(language));
    let program = program.with_context(|| format!("the README for {language} has no program"))?;
    Ok(program.replace(DEV_NODE, node))
}
