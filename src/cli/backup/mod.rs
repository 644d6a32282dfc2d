//! `oncekey backup`, `oncekey restore` and `oncekey export`.

mod erasures;
pub(crate) mod export;
pub(crate) mod restore;
mod view;

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use clap::{Args, Subcommand, ValueHint};
use oncekey_admin::{
    backup::{self, Location, NextBackup, ReadFrom},
    key_file,
};
use oncekey_cli::{logging, output, runtime};
use oncekey_server::config::LogFormat;
use oncekey_types::{BackupId, ByteString, TimestampMs};
use oncekey_x3dh::keys::{OperatorKeyPair, OperatorPublic};

use self::view::{LOG_FILTER, description, progress, with_progress};
pub(crate) use self::view::{date, now};
use crate::credentials::{Nodes, OperatorKeyArgument, OperatorKeyFile};

const DAY_MS: u64 = 24 * 60 * 60 * 1000;

/// Back up a running cluster, or verify a backup.
///
/// Reads all users through any of the nodes, which keep serving meanwhile, and writes them to a new
/// folder under --to. That can be a local folder or s3://bucket/path. S3 needs a build with the
/// `s3` feature, and takes its credentials, region and endpoint from the usual AWS environment
/// variables.
///
/// A location holds the backups of one cluster, and of those that are restored in its place. Any
/// other cluster is refused. Before the last backup of a cluster, run `oncekey cluster fence`.
///
/// Each backup is signed with the operator key, so that `oncekey restore` detects a forged one.
/// Create the key with `oncekey backup key`, and keep it off the nodes.
///
/// A backup contains no one-time prekeys and no secrets, but it does contain every user name. See
/// docs/operate/backup.md.
#[derive(Debug, Args)]
#[command(
    args_conflicts_with_subcommands = true,
    subcommand_negates_reqs = true,
    after_help = "\
Examples:
  oncekey backup key --out operator.jwk > operator.pub
  oncekey backup --key operator.jwk --to /backups --keep 48
  oncekey backup --admin https://10.0.0.1:9080,https://10.0.0.2:9080 --ca ca.pem \\
    --certificate operator.pem --key operator.jwk --to s3://backups/oncekey
  oncekey backup verify /backups --operator-key operator.pub"
)]
pub(crate) struct Backup {
    #[command(subcommand)]
    command: Option<Command>,
    #[command(flatten)]
    nodes: Nodes,
    /// Where backups are stored: a folder, `file:///path` or `s3://bucket/path`.
    #[arg(long, value_name = "LOCATION", required = true)]
    to: Option<String>,
    #[command(flatten)]
    key: OperatorKeyFile,
    /// Delete the oldest backups in the location until N are left, before and after this backup.
    /// The newest good one always stays. Also delete what remains of backups that were cut off more
    /// than a day ago.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..))]
    keep: Option<u16>,
    /// Back up a cluster that has lost its quorum, by reading the newest replicas that the nodes in
    /// --admin still have. The latest writes may be missing.
    #[arg(long, conflicts_with = "keep")]
    without_quorum: bool,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Generate an operator key and print its public key.
    ///
    /// The operator key signs backups and the epoch of a restored cluster. Use one key for a
    /// cluster and all clusters that are restored from it, and for no others. Give the public key
    /// to the devices (`oncekey device new --operator-key`, or `HttpConfig::with_operator_key` of
    /// the client library).
    Key {
        /// File to write the private key to. If it exists, the command prints that key's public
        /// key, and fails.
        #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath)]
        out: PathBuf,
    },
    /// Verify a backup's signature and the checksum of every file.
    ///
    /// This needs only the operator's public key (--operator-key), but also takes the private one
    /// (--key).
    Verify {
        /// The backup to verify. If the location contains several backups, the newest is used.
        #[arg(value_name = "LOCATION")]
        location: String,
        #[command(flatten)]
        operator: Box<OperatorKeyArgument>,
        #[command(flatten)]
        key: OperatorKeyFile,
    },
}

pub(crate) async fn backup(arguments: &Backup) -> Result<()> {
    logging::start(LOG_FILTER, LogFormat::Text)?;

    match &arguments.command {
        None => take_backup(arguments).await?,
        Some(Command::Key { out }) => create_key(out)?,
        Some(Command::Verify { location, operator, key }) => {
            let operator_key = operator.or_from(key)?;
            let location = backup::newest(Location::open(location)?, &operator_key).await?;
            let verifying = backup::verify(&location, &operator_key, |_| {});
            let verified = with_progress("verifying", &location, verifying).await;
            let verified = verified.with_context(|| location.to_string())?;
            output::line(description(&verified.manifest, &location));
            output::line("the backup is complete and signed with this key");
        }
    }
    Ok(())
}

fn create_key(file: &Path) -> Result<()> {
    let existed = file.exists();
    let seed = if existed { key_file::open(file)? } else { key_file::create(file)? };

    // The shell has already emptied the file that gets the output, so print an old key's too.
    let key = OperatorKeyPair::from_seed(&seed);
    output::line(ByteString(key.public().as_bytes().to_vec()).to_text());
    ensure!(
        !existed,
        "{} already has a key, whose public key was printed; for a new key, name another file",
        file.display()
    );
    Ok(())
}

/// Writes a backup to a new folder under `--to`.
async fn take_backup(arguments: &Backup) -> Result<()> {
    let to = arguments.to.as_deref().context("--to LOCATION is required")?;
    let key = arguments.key.open()?;
    runtime::create_files_private();
    let root = Location::create(to)?;
    let admin = arguments.nodes.open()?;
    let next = NextBackup::begin(&admin, &root, key.public(), now()).await?;

    // A full volume has room again once --keep is lowered. A bucket that refuses to delete must not
    // prevent the backup, and fails the command afterwards.
    if let Some(keep) = arguments.keep
        && let Err(error) = prune(&root, key.public(), &next, keep, None).await
    {
        output::warn(format_args!("warning: {error:#}"));
    }

    let read_from =
        if arguments.without_quorum { ReadFrom::NewestReplica } else { ReadFrom::Quorum };
    let taking = next.take(&admin, &key, read_from, progress());
    let manifest = with_progress("backing up", &next.location, taking).await?;
    output::line(description(&manifest, &next.location));

    if let Some(keep) = arguments.keep {
        // Read the new backup back only if no other will be left.
        let good = (keep > 1).then_some(manifest.backup);
        let pruned = prune(&root, key.public(), &next, keep, good).await;
        pruned.context("the backup is complete, but older ones are left")?;
    }
    Ok(())
}

async fn prune(
    root: &Location,
    operator: &OperatorPublic,
    next: &NextBackup,
    keep: u16,
    good: Option<BackupId>,
) -> Result<()> {
    // A younger backup without a manifest may still be running.
    let a_day_ago = TimestampMs(next.taken_ms.0.saturating_sub(DAY_MS));
    for removed in root.remove_incomplete(a_day_ago).await? {
        output::line(format_args!("removed {removed}, which was cut off"));
    }

    let report = |removed: &Location| output::line(format_args!("removed {removed}"));
    let pruning = backup::prune(root, operator, &next.cluster, keep.into(), good, report);
    Ok(with_progress("verifying", root, pruning).await?)
}
