//! `oncekey backup` and `oncekey restore`.

use std::{
    fs::File,
    io::{self, BufReader, IsTerminal as _},
    path::{Path, PathBuf},
    time::{SystemTime, UNIX_EPOCH},
};

use anyhow::{Context, Result, ensure};
use clap::{Args, Subcommand, ValueHint};
use oncekey_admin::{
    backup::{self, BackupFile, BackupTotals, ErasurePlan, Location, Manifest, RecordedErasures},
    key_file,
};
use oncekey_cli::{logging, output};
use oncekey_server::config::LogFormat;
use oncekey_types::{ByteString, HashRange, TimestampMs, plural};
use oncekey_x3dh::keys::OperatorKeyPair;
use time::OffsetDateTime;

use crate::{
    credentials::{Nodes, OperatorKeyArgument, OperatorKeyFile},
    exit::Usage,
};

/// Take a backup of a running cluster, or check one.
///
/// The operator's key signs each backup, so `oncekey restore` detects forged ones. `oncekey backup key`
/// creates the key; keep it away from the nodes.
///
/// Reads all users through any of the nodes, while they go on serving, and writes them to a new folder
/// in a place for backups: a folder, or s3://bucket/path (credentials, region and endpoint from the
/// environment variables of the AWS clients; needs a build with the feature `s3`). A backup contains no
/// one-time prekeys and no secrets, but it names every user. See docs/operate/backup.md.
#[derive(Debug, Args)]
#[command(
    args_conflicts_with_subcommands = true,
    subcommand_negates_reqs = true,
    after_help = "\
Examples:
  oncekey backup key --out operator.jwk
  oncekey backup --key operator.jwk --to /backups --keep 48
  oncekey backup --admin https://10.0.0.1:9080,https://10.0.0.2:9080 --ca ca.pem \\
    --token-file operator.jwt --key operator.jwk --to s3://backups/oncekey
  oncekey backup verify /backups --operator-key 11qYAYKxCrfVS_7TyWQHOg7hcvPapiMlrwIaaPcHURo"
)]
pub(crate) struct Backup {
    #[command(subcommand)]
    command: Option<Command>,
    #[command(flatten)]
    nodes: Nodes,
    /// The place for backups: a folder, file://… or s3://bucket/….
    #[arg(long, value_name = "PLACE", required = true)]
    to: Option<String>,
    #[command(flatten)]
    key: OperatorKeyFile,
    /// Then delete the oldest complete backups of this cluster in the same place, until N are left.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..))]
    keep: Option<u16>,
    /// When most disks are lost: back up what the nodes at --admin still have, without a quorum. The
    /// newest writes may be missing.
    #[arg(long, conflicts_with = "keep")]
    without_quorum: bool,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Create an operator's key and print its public key.
    ///
    /// It signs backups, and the epoch of a restored cluster. Use one key for all clusters that serve
    /// the same devices, and for no others. Give the public key to the devices (`oncekey device new
    /// --operator-key`, or `HttpConfig::with_operator_key` of the client library).
    Key {
        /// The private key file to create; it must not exist.
        #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath)]
        out: PathBuf,
    },
    /// Verify a backup: the operator's signature and every file.
    Verify {
        /// The folder of a backup, or a place with several, of which the newest is checked.
        #[arg(value_name = "PLACE")]
        place: String,
        #[command(flatten)]
        operator: OperatorKeyArgument,
    },
}

/// Fill a new cluster from a backup.
///
/// Stop all nodes of the old cluster first. Start the new nodes with `starts_from = "backup"` in the
/// section `cluster`, so that they serve no clients before the restore, and run `oncekey cluster init`.
/// The new cluster has a new epoch: it hands out no one-time prekey of the old one, and devices publish
/// new ones when they next connect.
/// If you change `cluster.name`, the nodes need new peer certificates (`oncekey certs node`).
/// To resume an interrupted restore, run the command again.
///
/// The backup must be signed with the operator's key. The signature does not prove that it is the newest
/// backup: check the cluster and the time before you confirm. See docs/operate/backup.md.
#[derive(Debug, Args)]
#[command(after_help = "\
Example:
  oncekey restore --from /backups --admin https://10.0.1.1:9080,https://10.0.1.2:9080 \\
    --ca ca.pem --token-file operator.jwt --key operator.jwk --erasures erasures.jsonl")]
pub(crate) struct Restore {
    #[command(flatten)]
    nodes: Nodes,
    /// The folder of a backup, or a place with several, of which the newest is restored: a folder,
    /// file://… or s3://bucket/….
    #[arg(long, value_name = "PLACE")]
    from: String,
    #[command(flatten)]
    key: OperatorKeyFile,
    /// The records of all erasures, one in each line; see docs/operate/erasure.md. These users are erased before the
    /// cluster serves, and the next owners of their names stay. Without it, users erased since the backup are back.
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath)]
    erasures: Option<PathBuf>,
    /// Restore without asking for confirmation.
    #[arg(long)]
    yes: bool,
    /// For a trial restore: do not sign the epoch. Devices that have the operator's key then ignore the
    /// new cluster.
    #[arg(long)]
    drill: bool,
}

pub(crate) async fn backup(arguments: &Backup) -> Result<()> {
    logging::start("warn", LogFormat::Text)?;
    match &arguments.command {
        None => {}
        Some(Command::Key { out }) => {
            let key = OperatorKeyPair::from_seed(&*key_file::create(out)?);
            output::line(ByteString(key.public().as_bytes().to_vec()).to_text());
            return Ok(());
        }
        Some(Command::Verify { place, operator }) => {
            let missing =
                "the operator's public key is missing: set --operator-key or ONCEKEY_OPERATOR_KEY";
            let operator_key =
                operator.operator_key.as_ref().ok_or_else(|| Usage(missing.to_owned()))?;
            let location = Location::open(place)?.newest().await?;
            let manifest = backup::verify(&location, &operator_key.0).await?;
            describe(&manifest, &location);
            output::line("the backup is complete and signed with this key");
            return Ok(());
        }
    }
    let to = arguments.to.as_deref().context("--to PLACE is required")?;
    let key = arguments.key.open()?;
    let place = Location::create(to)?;
    let admin = arguments.nodes.open()?;
    let now = now();
    let location = place.folder(&folder(now));
    let is_alone = arguments.without_quorum;
    let manifest = backup::take(&admin, &location, &key, now, is_alone, progress()).await?;
    describe(&manifest, &location);
    if let Some(keep) = arguments.keep {
        for removed in backup::prune(&place, key.public(), &manifest, keep.into()).await? {
            output::line(format_args!("removed {removed}"));
        }
    }
    Ok(())
}

pub(crate) async fn restore(arguments: &Restore) -> Result<()> {
    logging::start("warn", LogFormat::Text)?;
    let key = arguments.key.open()?;
    let recorded = arguments.erasures.as_deref().map(read_erasures).transpose()?;
    let location = Location::open(&arguments.from)?.newest().await?;
    let admin = arguments.nodes.open()?;
    let manifest = backup::verify(&location, key.public()).await?;
    describe(&manifest, &location);
    let erasures = plan_erasures(recorded, &location, &manifest).await?;
    if !arguments.yes {
        confirm()?;
    }
    let signer = (!arguments.drill).then_some(&key);
    let now = now();
    let restored =
        backup::restore(&admin, &location, &manifest, &erasures, signer, now, progress()).await?;
    let epoch = restored.epoch;
    output::line(format_args!(
        "the cluster is restored and serves, in epoch {epoch}. Devices refill their pools by themselves: \
         those with an event stream within five minutes, others that are online within six hours, \
         the rest when they come online."
    ));
    if !arguments.drill {
        output::line(format_args!(
            "If you run a transparency log, witnesses and clients with the operator's key follow its new \
             log by themselves. Give the others the output of `oncekey config tlog --epoch {epoch}`."
        ));
    }
    Ok(())
}

fn read_erasures(path: &Path) -> Result<RecordedErasures> {
    let file = File::open(path).with_context(|| format!("cannot read {}", path.display()))?;
    RecordedErasures::read(BufReader::new(file)).with_context(|| path.display().to_string())
}

/// Also says what will happen, so that the operator can still refuse.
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
    let plan = recorded.plan(location, manifest).await?;
    output::line(format_args!(
        "users to erase again: {}; next owners of erased names, who stay: {}",
        plan.erased_users, plan.next_owners
    ));
    Ok(plan)
}

/// Asks to confirm the backup, as an older one has a valid signature, too.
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
    /// Counts `file`, and returns a line of progress. Hashes spread users evenly, so the share of the hashes is that
    /// of the work, in whichever order the files come.
    fn add(&mut self, file: &BackupFile) -> String {
        self.hashes += file.hashes.width();
        self.bytes += file.bytes;
        self.totals += file.totals;
        let percent = 100 * self.hashes / HashRange::ALL.width();
        format!("{percent:3}%: {}, {}", amount(&self.totals), plural(self.bytes, "byte"))
    }
}

fn progress() -> impl FnMut(&BackupFile) {
    let mut copied = Copied::default();
    move |file| output::line(copied.add(file))
}

fn describe(manifest: &Manifest, location: &Location) {
    let Manifest { backup, cluster, epoch, taken_ms, totals, without_quorum, .. } = manifest;
    output::line(format_args!(
        "backup {backup} of cluster {cluster} in epoch {epoch}, taken at {}, {} h ago: {}\n\
         it is in {location}",
        date(*taken_ms),
        now().since(*taken_ms).as_secs() / 3600,
        amount(totals)
    ));
    if *without_quorum {
        output::line(warning_without_quorum(totals));
    }
}

fn warning_without_quorum(totals: &BackupTotals) -> String {
    let warning = "it was taken without a quorum and may lack the last writes before the loss";
    match totals.newest_signed_prekey {
        TimestampMs(0) => format!("{warning}; it has no signed prekey that shows how old it is"),
        newest => format!("{warning}; its newest key was uploaded at {}", date(newest)),
    }
}

/// Such as `2026-11-23 02:00:00 UTC`.
fn date(time: TimestampMs) -> String {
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
        let totals = BackupTotals { newest_signed_prekey: TimestampMs(1_790_000_000_000), ..empty };
        assert!(warning_without_quorum(&totals).ends_with("at 2026-09-21 14:13:20 UTC"));
    }
}
