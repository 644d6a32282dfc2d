//! `oncekey export`.

use std::io::{self, BufWriter};

use anyhow::{Context as _, Result};
use clap::Args;
use oncekey_admin::backup::{self, ExportError, Exported, Location};
use oncekey_cli::{logging, output};
use oncekey_server::config::LogFormat;
use oncekey_types::plural;

use super::erasures::{Records, UndoArgument};
use super::view::{LOG_FILTER, description, with_progress};
use crate::credentials::{OperatorKeyArgument, OperatorKeyFile};

/// Print the devices of a backup, as the lines that `oncekey import` reads.
///
/// Each line is a device as JSON, with its user, its identity key, its signed and last-resort
/// prekeys, and its device list if it has one. A backup has no one-time prekeys. Users who are
/// erased in a later backup of the same location are left out.
///
/// This needs no cluster, and only the operator's public key (--operator-key), but also takes the
/// private one (--key). The backup is verified first. See docs/operate/import.md.
#[derive(Debug, Args)]
#[command(after_help = "\
Example:
  oncekey export --from /backups --operator-key operator.pub > devices.jsonl")]
pub(crate) struct Arguments {
    /// The backup to export: a folder, `file:///path` or `s3://bucket/path`. If the location
    /// contains several backups, the newest is used.
    #[arg(long, value_name = "LOCATION")]
    from: String,
    #[command(flatten)]
    operator: OperatorKeyArgument,
    #[command(flatten)]
    key: OperatorKeyFile,
    #[command(flatten)]
    undo: UndoArgument,
}

pub(crate) async fn run(arguments: &Arguments) -> Result<()> {
    logging::start(LOG_FILTER, LogFormat::Text)?;
    let operator = arguments.operator.or_from(&arguments.key)?;
    let location = backup::newest(Location::open(&arguments.from)?, &operator).await?;

    let changes = arguments.undo.later_erasures(&location, &operator, Records::Missing).await?;
    let corrected =
        with_progress("verifying", &location, changes.correct(&location, &operator)).await;
    let corrected = corrected.with_context(|| location.to_string())?;
    output::warn(description(&corrected.backup.manifest, &location));
    if !corrected.erased_users.is_empty() {
        let users = plural(corrected.erased_users.len(), "user");
        output::warn(format_args!("leaving out {users} whom a later backup has as erased"));
    }

    let exporting = backup::export(&corrected, BufWriter::with_capacity(1 << 16, io::stdout()));
    let Exported { users, devices } = match with_progress("exporting", &location, exporting).await {
        Err(ExportError::Write(error)) if error.kind() == io::ErrorKind::BrokenPipe => {
            return Ok(());
        }
        exported => exported?,
    };
    output::warn(format_args!(
        "exported {} with {}",
        plural(users, "user"),
        plural(devices, "device")
    ));
    Ok(())
}
