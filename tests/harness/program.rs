//! The program, as an operator runs it.

use std::{
    ffi::OsStr,
    process::{Command, Output},
};

use anyhow::{Result, ensure};
use oncekey_local::binary;

/// Runs `oncekey` with `arguments`, which must succeed, and returns its output.
pub async fn succeeds<A: AsRef<OsStr>>(arguments: &[A]) -> Result<String> {
    let (output, command) = run(arguments).await?;
    let error = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{command}: {error}");
    Ok(String::from_utf8(output.stdout)?)
}

/// Runs `oncekey` with `arguments`, which must fail with an error that contains `why`.
pub async fn fails<A: AsRef<OsStr>>(arguments: &[A], why: &str) -> Result<()> {
    let (output, command) = run(arguments).await?;
    let error = String::from_utf8_lossy(&output.stderr);
    ensure!(!output.status.success(), "{command} succeeds");
    ensure!(error.contains(why), "{command}: not {why:?} but {error}");
    Ok(())
}

async fn run<A: AsRef<OsStr>>(arguments: &[A]) -> Result<(Output, String)> {
    let mut command = Command::new(binary::find()?);
    command.args(arguments);
    // The environment of the tests may have set them.
    for name in ["TOKEN", "TOKEN_FILE", "CA", "ADMIN", "OPERATOR_KEY", "OPERATOR_KEY_FILE"] {
        command.env_remove(format!("ONCEKEY_{name}"));
    }
    let text = format!("{command:?}");
    Ok((tokio::task::spawn_blocking(move || command.output()).await??, text))
}
