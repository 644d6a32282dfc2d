//! Runs commands in the root of the repository.

use std::{
    env,
    ffi::OsStr,
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

use anyhow::{Context, Result, ensure};

/// The Python environment that `setup` creates.
pub(crate) const VENV: &str = "target/venv";

/// The folder into which `setup-all` installs the compiler of Kotlin.
pub(crate) const KOTLIN: &str = "target/kotlin";

/// The folder into which `setup` installs Go.
pub(crate) const GO: &str = "target/go";

/// The folder into which `setup` installs ShellCheck.
pub(crate) const SHELLCHECK: &str = "target/shellcheck";

/// The folder with the configurations of the scripts' linters. `setup` installs its npm packages.
pub(crate) const LINTERS: &str = "tests/xtask/scripts";

/// The folder into which `setup-all` installs Gradle, actionlint, cargo-llvm-cov and mdBook.
pub(crate) const TOOLS: &str = "target/tools";

/// How the variables begin in which `cargo run` describes this crate. If a build script watches one
/// of them, a cargo that inherited them would build its crate again, and everything that depends on
/// it.
const CRATE_VARIABLES: [&str; 2] = ["CARGO_PKG_", "CARGO_MANIFEST_"];

pub(crate) fn root() -> &'static Path {
    let this_crate = Path::new(env!("CARGO_MANIFEST_DIR"));
    this_crate.ancestors().nth(2).unwrap_or(this_crate)
}

/// The folder in which cargo builds.
pub(crate) fn target_dir() -> PathBuf {
    root().join(env::var_os("CARGO_TARGET_DIR").unwrap_or_else(|| "target".into()))
}

/// The command `line`, whose words are separated by spaces. It finds the programs that the setup
/// tasks have installed.
pub(crate) fn command(line: &str) -> Command {
    let mut words = line.split_whitespace();
    let mut command = program(words.next().unwrap_or_default());
    command.args(words);
    command
}

/// Like [`command`], for a program whose path may contain spaces.
pub(crate) fn program(path: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new(path);
    command.current_dir(root());
    if let Ok(path) = env::join_paths(search_path()) {
        command.env("PATH", path);
    }
    for (name, _) in env::vars_os() {
        if CRATE_VARIABLES.iter().any(|start| name.to_string_lossy().starts_with(start)) {
            command.env_remove(name);
        }
    }
    command
}

pub(crate) fn is_installed(program: &str) -> bool {
    find(program).is_some()
}

pub(crate) fn find(program: &str) -> Option<PathBuf> {
    search_path().iter().map(|folder| folder.join(program)).find(|file| file.is_file())
}

/// Fails unless all `programs` are installed.
pub(crate) fn require(programs: &[&str]) -> Result<()> {
    require_from("setup", programs)
}

/// Like [`require`], for the programs that only `.ci/run all` needs.
pub(crate) fn require_all(programs: &[&str]) -> Result<()> {
    require_from("setup-all", programs)
}

/// Like [`require`], for the programs that not even `.ci/run all` needs.
pub(crate) fn require_extra(programs: &[&str]) -> Result<()> {
    require_from("setup-extra", programs)
}

fn require_from(task: &str, programs: &[&str]) -> Result<()> {
    for program in programs {
        ensure!(is_installed(program), "{program} is not installed; run `cargo xtask {task}`");
    }
    Ok(())
}

fn search_path() -> Vec<PathBuf> {
    let mut folders = vec![
        root().join(VENV).join("bin"),
        root().join(GO).join("bin"),
        root().join(SHELLCHECK).join("bin"),
        root().join(TOOLS).join("bin"),
        root().join(KOTLIN).join("libexec/kotlin/bin"),
    ];
    folders.extend(env::split_paths(&env::var_os("PATH").unwrap_or_default()));
    // Debian puts nginx and the tools for file systems there, and leaves it out of the path of
    // users.
    folders.push("/usr/sbin".into());
    folders
}

pub(crate) fn is_root() -> Result<bool> {
    Ok(command("id -u").read()? == "0")
}

/// Two ways to run a command that must succeed.
pub(crate) trait Run {
    /// Prints the command, and runs it.
    fn run(&mut self) -> Result<()>;

    /// Runs the command, and returns its output without the last newline.
    fn read(&mut self) -> Result<String>;
}

impl Run for Command {
    fn run(&mut self) -> Result<()> {
        let line = line_of(self);
        println!("$ {line}");
        let status = self.status().with_context(|| format!("cannot run `{line}`"))?;
        ensure!(status.success(), "`{line}` failed");
        Ok(())
    }

    fn read(&mut self) -> Result<String> {
        let line = line_of(self);
        let output = self.stderr(Stdio::inherit()).output();
        let output = output.with_context(|| format!("cannot run `{line}`"))?;
        ensure!(output.status.success(), "`{line}` failed");
        Ok(String::from_utf8_lossy(&output.stdout).trim_end().to_owned())
    }
}

pub(crate) fn line_of(command: &Command) -> String {
    let words = [command.get_program()].into_iter().chain(command.get_args());
    words.map(OsStr::to_string_lossy).collect::<Vec<_>>().join(" ")
}
