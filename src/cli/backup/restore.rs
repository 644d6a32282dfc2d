//! `oncekey restore`.

use std::{
    io::{self, BufRead, BufReader, IsTerminal as _},
    path::{Path, PathBuf},
};

use anyhow::{Context, Result, ensure};
use clap::{Args, ValueHint};
use oncekey_admin::backup::{
    self, Changes, CorrectedBackup, CurrentDevices, Location, RecordedErasures, RecordsError,
};
use oncekey_cli::{logging, output};
use oncekey_http::file;
use oncekey_server::config::LogFormat;

use super::erasures::{Records, UndoArgument};
use super::view::{LOG_FILTER, description, now, progress, with_progress};
use crate::credentials::{Nodes, OperatorKeyFile};

/// Restore a backup into a new, empty cluster, for disaster recovery.
///
/// First stop all nodes of the old cluster. Start the new nodes with `starts_from = "backup"` in
/// the `[cluster]` section, so that they serve no clients before the restore, and run
/// `oncekey cluster init`. If you change `cluster.name`, nodes and operators need new certificates
/// (`oncekey certs`). To resume an interrupted restore, run it again with the same files.
///
/// The restored cluster starts a new epoch with empty pools, which devices refill when they next
/// connect. A pool's first upload may have keys that the old cluster has handed out, so its keys
/// are only remembered as used, unless it names the new epoch.
///
/// Users who are erased in a later backup of the same location are erased again.
///
/// The backup must be signed with the operator key. A valid signature does not prove that the
/// backup is the newest one, so check its cluster name and date before you confirm. See
/// docs/operate/recovery.md.
#[derive(Debug, Args)]
#[command(after_help = "\
Example:
  oncekey restore --from /backups --admin https://10.0.1.1:9080,https://10.0.1.2:9080 \\
    --ca ca.pem --certificate operator.pem --key operator.jwk \\
    --erasures erasures.jsonl --devices devices.jsonl")]
pub(crate) struct Arguments {
    #[command(flatten)]
    nodes: Nodes,
    /// The backup to restore: a folder, `file:///path` or `s3://bucket/path`. If the location
    /// contains several backups, the newest is used.
    #[arg(long, value_name = "LOCATION")]
    from: String,
    #[command(flatten)]
    key: OperatorKeyFile,
    /// File with the records that `oncekey user erase` has printed, one per line. These users are
    /// erased again before the cluster starts serving; anyone who registered one of their names
    /// later is kept. Without this file, users who were erased after the newest backup was taken
    /// come back. See docs/operate/erasure.md.
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath)]
    erasures: Option<PathBuf>,
    /// File with all devices that your backend has now, one per line, such as
    /// {"user":"bob","device":1,"identity_key":{"kind":"curve25519","key":"BXk2…"}}. All other
    /// devices are left out, and so are those with another identity_key or registration_id. Without
    /// this file, devices that were removed after the backup was taken come back.
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath)]
    devices: Option<PathBuf>,
    #[command(flatten)]
    undo: UndoArgument,
    /// Restore without asking for confirmation.
    #[arg(long)]
    yes: bool,
    /// Restore as a disaster recovery drill. The new epoch is not signed, so devices and witnesses
    /// that know the operator key ignore the restored cluster.
    #[arg(long)]
    drill: bool,
}

/// Verifies a backup, asks the operator for confirmation, and restores it into the cluster.
pub(crate) async fn run(arguments: &Arguments) -> Result<()> {
    logging::start(LOG_FILTER, LogFormat::Text)?;
    let key = arguments.key.open()?;
    let erasures = arguments.erasures.as_deref().map(|path| read(path, RecordedErasures::read));
    let devices = arguments.devices.as_deref().map(|path| read(path, CurrentDevices::read));
    let (erasures, devices) = (erasures.transpose()?, devices.transpose()?);
    let location = backup::newest(Location::open(&arguments.from)?, key.public()).await?;
    let admin = arguments.nodes.open()?;

    let records = if erasures.is_some() { Records::Given } else { Records::Missing };
    let later = arguments.undo.later_erasures(&location, key.public(), records).await?;
    let changes = Changes { recorded_erasures: erasures.unwrap_or_default(), devices, ..later };

    // Show the operator what will be restored, before anything is written.
    let verifying = changes.correct(&location, key.public());
    let corrected = with_progress("verifying", &location, verifying).await;
    let corrected = corrected.with_context(|| location.to_string())?;
    output::line(description(&corrected.backup.manifest, &location));
    show_corrections(arguments, &corrected);
    let devices = corrected.backup.manifest.totals.devices;
    ensure!(
        devices == 0 || corrected.removals.len() as u64 != devices,
        "--devices has none of the backup's devices; check that its names and keys are as they were published"
    );
    if !arguments.yes {
        confirm()?;
    }

    let signer = if arguments.drill { None } else { Some(&key) };
    let now = now();
    let restoring = backup::restore(&admin, &corrected, signer, now, progress());
    let restored = with_progress("restoring", &location, restoring).await?;

    for device in &corrected.missing {
        output::line(format_args!("must register again: {}", serde_json::to_string(device)?));
    }

    let epoch = restored.epoch;
    if arguments.drill {
        output::line(format_args!(
            "the cluster is restored and serves as a drill, in epoch {epoch}. Devices and witnesses with the \
             operator's key ignore it; do not change their configuration."
        ));
        return Ok(());
    }

    output::line(format_args!(
        "the cluster is restored and serves, in epoch {epoch}. Devices refill their pools by themselves: \
         those with an event stream within five minutes, others that are online within six hours, \
         the rest when they come online."
    ));
    output::line(
        "If a backend publishes the keys, see docs/operate/backup.md#what-a-backend-must-do.",
    );
    output::line(format_args!(
        "If you run a transparency log, witnesses and clients with the operator's key follow its new \
         log by themselves. Give the others the output of `oncekey config tlog FILE --url URL --epoch {epoch}`."
    ));
    Ok(())
}

fn read<T>(path: &Path, parse: impl Fn(Box<dyn BufRead>) -> Result<T, RecordsError>) -> Result<T> {
    parse(Box::new(BufReader::new(file::open(path)?))).with_context(|| path.display().to_string())
}

/// Prints what the restore leaves out, while the operator can still cancel.
fn show_corrections(arguments: &Arguments, corrected: &CorrectedBackup) {
    let CorrectedBackup { erased_users, next_owners, unknown_names, removals, missing, .. } =
        corrected;

    if arguments.erasures.is_some() || !erased_users.is_empty() {
        output::line(format_args!(
            "users to erase again: {}; users who registered an erased name later, and are kept: {next_owners}; \
             erased names that the backup lacks: {unknown_names}",
            erased_users.len()
        ));
    }
    if arguments.erasures.is_none() {
        let backup = if arguments.undo.undo_later_erasures { "this" } else { "the newest" };
        output::line(format_args!(
            "warning: without --erasures, users who were erased since {backup} backup come back"
        ));
    }

    if arguments.devices.is_some() {
        output::line(format_args!(
            "devices to leave out: {} of {}; devices that must register again: {}",
            removals.len(),
            corrected.backup.manifest.totals.devices,
            missing.len()
        ));
    } else {
        output::line(
            "warning: without --devices, devices that were removed since this backup come back",
        );
    }
}

/// Asks the operator to confirm the choice of backup, because an outdated one has a valid
/// signature, too.
fn confirm() -> Result<()> {
    ensure!(
        io::stdin().is_terminal(),
        "no terminal to confirm the restore: check the backup, then pass --yes"
    );

    output::line("restore this backup? (yes/no)");
    let mut answer = String::new();
    io::stdin().read_line(&mut answer)?;
    ensure!(answer.trim() == "yes", "nothing was restored");
    Ok(())
}
