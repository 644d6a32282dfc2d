//! `oncekey witness`: cosigns transparency logs (c2sp.org/tlog-witness) after it has checked each
//! new entry.

use std::{
    fs::{self, File},
    net::SocketAddr,
    path::PathBuf,
    time::Duration,
};

use anyhow::{Context as _, Result, ensure};
use clap::{Args, ValueHint};
use oncekey_admin::key_file;
use oncekey_cli::{input::CaArgument, logging, output, runtime, stderr};
use oncekey_http::file;
use oncekey_server::{
    config::LogFormat,
    witness::{CONNECTIONS_MAX, Witness},
};
use oncekey_tlog::{Cosigner, Policy};
use tokio::{task::spawn_blocking, time::timeout};

use crate::{
    credentials::{OperatorKeyArgument, TlogPolicyArgument},
    exit::Usage,
    serve::possible_connections,
};

/// Run a witness: cosign transparency logs, so that servers cannot show different logs to different
/// clients.
///
/// Any C2SP witness (c2sp.org/tlog-witness) with an Ed25519 key works with Oncekey, but this one
/// also checks every new log entry against all earlier ones. Run it on a machine that the operator
/// of the servers does not control. It prints its public key when it starts. If its folder is lost,
/// do not reuse the name: start a new witness, and replace the old one in tlog.policy_file and in
/// clients.
///
/// With --operator-key, the witness automatically follows a cluster that was restored from a backup
/// to its new log. Without that option, it needs a new policy after a restore.
#[derive(Debug, Args)]
#[command(after_help = "\
Example:
  oncekey config tlog node.toml --url https://keys.example.org > policy
  oncekey witness --name witness.example.net --tlog-policy policy --dir witness")]
pub(crate) struct Arguments {
    /// Name of this witness, such as witness.example.net.
    #[arg(long)]
    name: String,
    #[command(flatten)]
    log: TlogPolicyArgument,
    #[command(flatten)]
    ca: CaArgument,
    #[command(flatten)]
    operator: OperatorKeyArgument,
    /// Folder for the witness's private key and the logs that it has cosigned. Created if missing.
    #[arg(long, value_hint = ValueHint::DirPath)]
    dir: PathBuf,
    /// Address to listen on for checkpoints.
    #[arg(long, default_value = "127.0.0.1:7380")]
    listen: SocketAddr,
    /// Exit when the parent process, which has this id, ends.
    #[arg(long, value_name = "PID", hide = true)]
    parent: Option<i32>,
}

/// Prints the public key and serves until it is stopped.
pub(crate) async fn run(arguments: &Arguments) -> Result<()> {
    let Arguments { name, log, ca, operator, dir, listen, parent } = arguments;
    stderr::never_block()?;
    let missing = "the policy file is missing: set --tlog-policy or ONCEKEY_TLOG_POLICY";
    let policy = log.tlog_policy.as_deref().ok_or_else(|| Usage(missing.to_owned()))?;
    if let Some(parent) = parent {
        runtime::die_with(*parent)?;
    }

    // Lock the folder for as long as the witness runs. Two processes with the same key could cosign
    // checkpoints that contradict each other.
    fs::create_dir_all(dir).with_context(|| format!("cannot create {}", dir.display()))?;
    let lock = File::create(dir.join("LOCK"))?;
    lock.try_lock().with_context(|| format!("another process uses {}", dir.display()))?;

    let key = dir.join("key.jwk");
    let is_new = !key.exists();
    let seed = if is_new { key_file::create(&key)? } else { key_file::open(&key)? };
    let cosigner = Cosigner::new(name, &seed)
        .context("--name must be a server name, such as witness.example.net")?;

    let text = file::read_text(policy)?;
    let logs = Policy::of_logs(&text).with_context(|| policy.display().to_string())?;
    ensure!(
        !logs.logs().is_empty(),
        "{} lists no log: it must contain the output of `oncekey config tlog`",
        policy.display()
    );

    let public = cosigner.public().clone();
    let connections_max = possible_connections()?;
    let operator = operator.operator_key.as_ref().map(|key| key.0);
    let witness =
        Witness::start(cosigner, logs.logs(), operator, dir, *listen, ca.file.as_deref()).await?;
    logging::start("info", LogFormat::Text)?;

    // Standard output may be a full pipe, which must not keep the witness from serving. So we print
    // the key on another thread, and wait for at most a second.
    let printing = spawn_blocking(move || output::line(public));
    let _ = timeout(Duration::from_secs(1), printing).await;
    if is_new {
        tracing::warn!("created a new key. If this witness had one, stop it and check --dir");
    }

    tracing::info!(%listen, logs = logs.logs().len(), "serving");
    witness.serve(connections_max.min(CONNECTIONS_MAX)).await;
    Ok(())
}
