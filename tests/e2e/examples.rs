//! The examples of the client library, run as their headers say.

use std::{path::Path, process::Stdio};

use anyhow::{Context, Result, ensure};
use oncekey_harness::Cluster;
use oncekey_local::binary;
use tokio::{process::Command, time::timeout};

use crate::support::{LIMIT, small};

/// Runs an example, which must succeed, and returns what it printed.
async fn run(cluster: &Cluster, example: &Path, arguments: &[&str]) -> Result<String> {
    let mut command = Command::new(example);
    command.args(arguments).args(cluster.endpoints()).env("ONCEKEY_PASSPHRASE", "correct horse");
    let child = command
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .kill_on_drop(true)
        .spawn()?;
    let output = timeout(LIMIT, child.wait_with_output()).await.context("it does not end")??;
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    let errors = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{example:?}: {}\n{text}\n{errors}", output.status);
    Ok(text)
}

fn has(text: &str, wanted: &str) -> Result<()> {
    ensure!(text.contains(wanted), "no {wanted:?} in\n{text}");
    Ok(())
}

#[tokio::test]
async fn the_examples_do_what_they_say() -> Result<()> {
    let (publish, two_devices) = (binary::built("publish")?, binary::built("two_devices")?);
    let cluster = small().start().await?;
    let folder = tempfile::tempdir()?;
    let folder = folder.path().join("carol").display().to_string();
    has(&run(&cluster, &publish, &[&folder, "carol"]).await?, "registered, number 1")?;
    has(&run(&cluster, &publish, &[&folder, "carol"]).await?, "0 one-time prekeys were added")?;

    let text = run(&cluster, &two_devices, &[]).await?;
    has(&text, "nothing for device 2: ")?;
    has(&text, "device 2 reads: hello, bob")?;
    let number =
        |whose: &str| text.lines().find_map(|line| line.strip_prefix(whose)).map(str::trim);
    ensure!(number("bob's number:").is_some(), "{text}");
    ensure!(number("bob's number:") == number("alice's number:"), "{text}");
    cluster.finish().await
}
