//! `oncekey backup` and `oncekey restore`.

use std::{
    fs::File,
    io::{self, BufReader, IsTerminal as _},
    path::{Path, PathBuf},
    pin::pin,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use anyhow::{Context, Result, ensure};
use clap::{Args, Subcommand, ValueHint};
use oncekey_admin::{
    backup::{
        self, BackupFile, BackupTotals, ErasurePlan, Location, Manifest, ReadFrom, RecordedErasures,
    },
    key_file,
};
use oncekey_api::diagnosis::age;
use oncekey_cli::{logging, output};
use oncekey_server::config::LogFormat;
use oncekey_types::{ByteString, HashRange, TimestampMs, plural};
use oncekey_x3dh::keys::OperatorKeyPair;
use time::OffsetDateTime;
use tokio::time::timeout;

use crate::credentials::{Nodes, OperatorKeyArgument, OperatorKeyFile};

const DAY_MS: u64 = 24 * 60 * 60 * 1000;
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);
/// The client of an object store logs each retry at the level `info`.
const LOG_FILTER: &str = "warn,object_store::client=info";

/// Back up a running cluster, or verify a backup.
///
/// Reads all users through any of the nodes, which keep serving meanwhile, and writes them to a new
/// folder under --to. That can be a local folder or s3://bucket/path. S3 needs a build with the
/// `s3` feature, and takes its credentials, region and endpoint from the usual AWS environment
/// variables.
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
    /// After a successful backup, delete this cluster's oldest backups in the same location until N
    /// are left. Also delete what remains of backups that were cut off more than a day ago.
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
        /// File to write the private key to. It must not exist yet.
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

/// Restore a backup into a new, empty cluster, for disaster recovery.
///
/// First stop all nodes of the old cluster. Start the new nodes with `starts_from = "backup"` in
/// the `[cluster]` section, so that they serve no clients before the restore, and run
/// `oncekey cluster init`. If you change `cluster.name`, nodes and operators need new certificates
/// (`oncekey certs`). To resume an interrupted restore, run the command again.
///
/// The restored cluster starts a new epoch: it never hands out a one-time prekey of the old
/// cluster, and devices publish new ones when they next connect.
///
/// The backup must be signed with the operator key. A valid signature does not prove that the
/// backup is the newest one, so check its cluster name and date before you confirm. See
/// docs/operate/backup.md.
#[derive(Debug, Args)]
#[command(after_help = "\
Example:
  oncekey restore --from /backups --admin https://10.0.1.1:9080,https://10.0.1.2:9080 \\
    --ca ca.pem --certificate operator.pem --key operator.jwk --erasures erasures.jsonl")]
pub(crate) struct Restore {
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
    /// later is kept. Without this file, users who were erased after the backup was taken come
    /// back. See docs/operate/erasure.md.
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath)]
    erasures: Option<PathBuf>,
    /// Restore without asking for confirmation.
    #[arg(long)]
    yes: bool,
    /// Restore as a disaster recovery drill. The new epoch is not signed, so devices and witnesses
    /// that know the operator key ignore the restored cluster.
    #[arg(long)]
    drill: bool,
}

pub(crate) async fn backup(arguments: &Backup) -> Result<()> {
    logging::start(LOG_FILTER, LogFormat::Text)?;

    match &arguments.command {
        None => take_backup(arguments).await?,
        Some(Command::Key { out }) => {
            let key = OperatorKeyPair::from_seed(&*key_file::create(out)?);
            output::line(ByteString(key.public().as_bytes().to_vec()).to_text());
        }
        Some(Command::Verify { location, operator, key }) => {
            let operator_key = operator.or_from(key)?;
            let location = Location::open(location)?.newest().await?;
            let verifying = backup::verify(&location, &operator_key);
            let verified = with_progress("verifying", &location, verifying).await?;
            describe(&verified.manifest, &location);
            output::line("the backup is complete and signed with this key");
        }
    }
    Ok(())
}

/// Writes a backup to a new folder under `--to`. Old backups are deleted only after that has
/// succeeded.
async fn take_backup(arguments: &Backup) -> Result<()> {
    let to = arguments.to.as_deref().context("--to LOCATION is required")?;
    let key = arguments.key.open()?;
    let root = Location::create(to)?;
    let admin = arguments.nodes.open()?;

    let now = now();
    let location = root.folder(&folder(now));
    let read_from =
        if arguments.without_quorum { ReadFrom::NewestReplica } else { ReadFrom::Quorum };
    let taking = backup::take(&admin, &location, &key, now, read_from, progress());
    let manifest = with_progress("backing up", &location, taking).await?;
    describe(&manifest, &location);

    if let Some(keep) = arguments.keep {
        for removed in backup::prune(&root, key.public(), &manifest, keep.into()).await? {
            output::line(format_args!("removed {removed}"));
        }

        // A younger backup without a manifest may still be running.
        let a_day_ago = TimestampMs(now.0.saturating_sub(DAY_MS));
        for removed in root.remove_incomplete(&folder(a_day_ago)).await? {
            output::line(format_args!("removed {removed}, which was cut off"));
        }
    }
    Ok(())
}

/// Verifies a backup, asks the operator for confirmation, and restores it into the cluster.
pub(crate) async fn restore(arguments: &Restore) -> Result<()> {
    logging::start(LOG_FILTER, LogFormat::Text)?;
    let key = arguments.key.open()?;
    let recorded = arguments.erasures.as_deref().map(read_erasures).transpose()?;
    let location = Location::open(&arguments.from)?.newest().await?;
    let admin = arguments.nodes.open()?;

    // Show the operator what will be restored, before anything is written.
    let verifying = backup::verify(&location, key.public());
    let verified = with_progress("verifying", &location, verifying).await?;
    describe(&verified.manifest, &location);
    let erasures = plan_erasures(recorded, &location, &verified.manifest).await?;
    if !arguments.yes {
        confirm()?;
    }

    let signer = if arguments.drill { None } else { Some(&key) };
    let now = now();
    let restoring = backup::restore(&admin, &verified, &erasures, signer, now, progress());
    let restored = with_progress("restoring", &location, restoring).await?;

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
    output::line(format_args!(
        "A backend must drop its waiting uploads before it uses this cluster, or keys may be handed \
         out twice; see docs/operate/backup.md#what-a-backend-must-do."
    ));
    output::line(format_args!(
        "If you run a transparency log, witnesses and clients with the operator's key follow its new \
         log by themselves. Give the others the output of `oncekey config tlog FILE --url URL --epoch {epoch}`."
    ));
    Ok(())
}

fn read_erasures(path: &Path) -> Result<RecordedErasures> {
    let file = File::open(path).with_context(|| format!("cannot read {}", path.display()))?;
    RecordedErasures::read(BufReader::new(file)).with_context(|| path.display().to_string())
}

/// Works out which erasures to repeat, and prints their number while the operator can still cancel.
async fn plan_erasures(
    recorded: Option<RecordedErasures>,
    location: &Location,
    manifest: &Manifest,
) -> Result<ErasurePlan> {
    let Some(recorded) = recorded else {
        output::line(
            "warning: without --erasures, users who were erased since this backup come back",
        );
        return Ok(ErasurePlan::default());
    };

    let planning = recorded.plan(location, manifest);
    let plan = with_progress("looking for erased users", location, planning).await?;
    output::line(format_args!(
        "users to erase again: {}; users who registered an erased name later, and are kept: {}",
        plan.erased_users, plan.next_owners
    ));
    Ok(plan)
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

/// What a backup or a restore has copied so far.
#[derive(Default)]
struct Copied {
    hashes: u64,
    bytes: u64,
    totals: BackupTotals,
}

impl Copied {
    /// Counts `file`, and returns a line of progress. Each file covers a range of the hashes of
    /// user ids. Users are spread evenly over the hashes, so the share of hashes copied is the
    /// share of the work done, in whichever order the files come.
    fn add(&mut self, file: &BackupFile) -> String {
        self.hashes += file.hashes.width();
        self.bytes += file.bytes;
        self.totals += file.totals;
        let percent = 100 * self.hashes / HashRange::ALL.width();
        format!("{percent:3}%: {}, {}", amount(&self.totals), plural(self.bytes, "byte"))
    }
}

/// Prints at intervals how much `work` has read from `location` or written to it, because a single
/// file can take an hour.
async fn with_progress<T>(label: &str, location: &Location, work: impl Future<Output = T>) -> T {
    let before = location.transferred();
    let mut work = pin!(work);
    loop {
        if let Ok(done) = timeout(PROGRESS_INTERVAL, &mut work).await {
            return done;
        }
        let megabytes = (location.transferred() - before) / 1_000_000;
        output::warn(format_args!("{label}: {megabytes} MB so far"));
    }
}

fn progress() -> impl FnMut(&BackupFile) {
    let mut copied = Copied::default();
    move |file| output::line(copied.add(file))
}

fn describe(manifest: &Manifest, location: &Location) {
    let Manifest { backup, cluster, epoch, taken_ms, totals, without_quorum, .. } = manifest;
    output::line(format_args!(
        "backup {backup} of cluster {cluster} in epoch {epoch}, taken at {}, {} ago: {}\n\
         it is in {location}",
        date(*taken_ms),
        age(now().since(*taken_ms).as_secs()),
        amount(totals)
    ));
    if *without_quorum {
        output::line(warning_without_quorum(totals));
    }
}

fn warning_without_quorum(totals: &BackupTotals) -> String {
    let warning = "it was taken without a quorum and may lack the last writes before the loss";
    match totals.newest_signed_prekey_ms {
        TimestampMs(0) => format!("{warning}; it has no signed prekey that shows how old it is"),
        newest => format!("{warning}; its newest key was uploaded at {}", date(newest)),
    }
}

/// Such as `2026-11-23 02:00:00 UTC`.
pub(crate) fn date(time: TimestampMs) -> String {
    let time = utc(time);
    let (hour, minute, second) = time.to_hms();
    format!("{} {hour:02}:{minute:02}:{second:02} UTC", time.date())
}

fn utc(time: TimestampMs) -> OffsetDateTime {
    let date = OffsetDateTime::from_unix_timestamp_nanos(i128::from(time.0) * 1_000_000);
    date.unwrap_or(OffsetDateTime::UNIX_EPOCH)
}

/// The name of a backup's folder, such as `2026-11-23T020000.123Z`. Names sort by time.
fn folder(taken: TimestampMs) -> String {
    let taken = utc(taken);
    let (hour, minute, second, ms) = taken.time().as_hms_milli();
    format!("{}T{hour:02}{minute:02}{second:02}.{ms:03}Z", taken.date())
}

fn amount(totals: &BackupTotals) -> String {
    let BackupTotals { users, devices, one_time_prekeys, .. } = totals;
    format!(
        "{} with {} (and {}, left out)",
        plural(users, "user"),
        plural(devices, "device"),
        plural(one_time_prekeys, "one-time prekey")
    )
}

pub(crate) fn now() -> TimestampMs {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    TimestampMs(u64::try_from(since.as_millis()).unwrap_or(u64::MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn progress_counts_up_in_the_order_of_a_backup_and_of_a_restore() {
        let quarter = HashRange::ALL.end / 4;
        let file = |place: u64| BackupFile {
            name: String::new(),
            hashes: HashRange { start: place * quarter, end: (place + 1) * quarter },
            bytes: 10,
            sha256: Default::default(),
            totals: BackupTotals { users: 1, devices: 1, ..BackupTotals::default() },
        };
        for order in [[3, 2, 1, 0], [0, 1, 2, 3]] {
            let mut copied = Copied::default();
            let [first, .., last] = order.map(|place| copied.add(&file(place)));
            assert!(first.starts_with(" 25%: 1 user with 1 device ("), "{first}");
            assert!(last.starts_with("100%: 4 users with 4 devices ("), "{last}");
        }
    }

    #[test]
    fn a_backup_without_keys_is_not_dated_to_1970() {
        let empty = BackupTotals::default();
        assert!(!warning_without_quorum(&empty).contains("1970"));
        let totals =
            BackupTotals { newest_signed_prekey_ms: TimestampMs(1_790_000_000_000), ..empty };
        assert!(warning_without_quorum(&totals).ends_with("at 2026-09-21 14:13:20 UTC"));
    }
}
