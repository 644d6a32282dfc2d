//! The example of the handshake alone, run as its header says.

use std::{path::Path, process::Stdio};

use anyhow::{Context, Result, ensure};
use oncekey_harness::{Cluster, support::LIMIT};
use oncekey_local::binary;
use tokio::{process::Command, time::timeout};

/// Runs an example, which must succeed, and returns what it printed.
async fn run(cluster: &Cluster, example: &Path) -> Result<String> {
    let mut command = Command::new(example);
    command.args(cluster.endpoints());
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

#[tokio::test]
async fn the_handshake_alone_gives_both_sides_the_same_start_for_a_ratchet() -> Result<()> {
    let cluster = oncekey_harness::builder().start().await?;
    let text = run(&cluster, &binary::built("handshake")?).await?;
    ensure!(text.contains("/1 writes: hello, bob"), "{text}");
    let start = |whose: &str| text.lines().find_map(|line| line.strip_prefix(whose));
    ensure!(
        start("bob starts").is_some() && start("bob starts") == start("alice starts"),
        "{text}"
    );
    cluster.finish().await
}
