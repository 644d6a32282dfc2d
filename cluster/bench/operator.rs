//! Runs the commands of an operator against a local cluster.

use std::{path::Path, process::Stdio};

use anyhow::{Result, ensure};
use oncekey_cli::output;
use oncekey_local::{Builder, Cluster, binary};
use tokio::process::Command;

/// Starts `nodes`, and restores the newest backup in `folder`, which the operator's `key` has
/// signed.
pub(crate) async fn start_restored(nodes: Builder, folder: &Path, key: &Path) -> Result<Cluster> {
    let mut cluster = nodes.set("cluster.starts_from", "backup").prepare()?;
    for node in cluster.nodes() {
        cluster.launch(node)?;
    }
    cluster.form().await?;

    output::line(format_args!("restoring {}", folder.display()));
    let mut restore = command(&cluster, "restore")?;
    run(restore.arg("--yes").arg("--from").arg(folder).arg("--key").arg(key)).await?;
    cluster.wait_ready().await?;
    Ok(cluster)
}

/// The command `name` of the nodes' own program, which is sent to all nodes of `cluster`.
pub(crate) fn command(cluster: &Cluster, name: &str) -> Result<Command> {
    let admins = Vec::from_iter(cluster.nodes().into_iter().map(|node| cluster.admin(node)));
    let mut program = Command::new(binary::find()?);
    program.args([name, "--admin", &admins.join(",")]);
    if let Some(certs) = cluster.certs() {
        program.arg("--ca").arg(certs.ca()).arg("--certificate").arg(certs.operator());
    }
    program.stdin(Stdio::null()).kill_on_drop(true);
    Ok(program)
}

/// Runs `command`, and fails with its output unless it succeeds.
pub(crate) async fn run(command: &mut Command) -> Result<()> {
    let output = command.output().await?;
    ensure!(
        output.status.success(),
        "{:?} has failed: {}{}",
        command.as_std(),
        String::from_utf8_lossy(&output.stdout),
        String::from_utf8_lossy(&output.stderr)
    );
    Ok(())
}
