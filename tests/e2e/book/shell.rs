//! The reader's terminal: an empty folder, `oncekey` on the search path, and no other environment.

use std::{collections::BTreeMap, env, fs, path::PathBuf, process::Command};

use anyhow::{Context, Result, ensure};
use oncekey_local::{binary, wait};
use tempfile::TempDir;
use tokio::time::timeout;

use crate::support::LIMIT;

pub(super) struct Shell {
    dir: TempDir,
    variables: BTreeMap<&'static str, String>,
}

impl Shell {
    pub(super) fn new() -> Result<Self> {
        let dir = tempfile::tempdir()?;
        let bin = dir.path().join("bin");
        fs::create_dir(&bin)?;
        std::os::unix::fs::symlink(binary::find()?.canonicalize()?, bin.join("oncekey"))?;
        let path = format!("{}:{}", bin.display(), env::var("PATH")?);
        Ok(Self { dir, variables: BTreeMap::from([("PATH", path)]) })
    }

    pub(super) fn export(&mut self, name: &'static str, value: impl Into<String>) {
        self.variables.insert(name, value.into());
    }

    /// A file in the working folder.
    pub(super) fn file(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    pub(super) fn command(&self, script: &str) -> Command {
        let mut command = Command::new("sh");
        command.args(["-eu", "-c", script]);
        command.current_dir(self.dir.path()).env_clear().envs(&self.variables);
        command
    }

    /// Runs `script`, which must succeed, and returns its standard output.
    pub(super) async fn run(&self, script: &str) -> Result<String> {
        let mut command = tokio::process::Command::from(self.command(script));
        command.stdin(std::process::Stdio::null()).kill_on_drop(true);
        let output = timeout(3 * LIMIT, command.output()).await;
        let output = output.with_context(|| format!("{script}\ndid not end"))??;
        let printed = String::from_utf8(output.stdout)?;
        let errors = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.success(), "{script}\nfailed:\n{printed}{errors}");
        Ok(printed)
    }

    /// Runs `script`, which must succeed and print `expected`.
    pub(super) async fn expect(&self, script: &str, expected: &str) -> Result<()> {
        let printed = self.run(script).await?;
        ensure!(printed.contains(expected), "{script}\ndid not print {expected:?}:\n{printed}");
        Ok(())
    }

    /// Repeats `script` until it succeeds.
    pub(super) async fn retry(&self, script: &str) -> Result<String> {
        wait::until(LIMIT, script, async || Ok(self.run(script).await.into())).await
    }
}
