//! How the commands show backups and their progress.

use std::{
    pin::pin,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use oncekey_admin::backup::{BackupFile, BackupTotals, Location, Manifest};
use oncekey_api::diagnosis::age;
use oncekey_cli::output;
use oncekey_types::{HashRange, TimestampMs, plural};
use time::OffsetDateTime;
use tokio::time::timeout;

const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);
/// The client of an object store logs each retry at the level `info`.
pub(super) const LOG_FILTER: &str = "warn,object_store::client=info";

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
/// file can take minutes.
pub(super) async fn with_progress<T>(
    label: &str,
    location: &Location,
    work: impl Future<Output = T>,
) -> T {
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

pub(super) fn progress() -> impl FnMut(&BackupFile) {
    let mut copied = Copied::default();
    move |file| output::line(copied.add(file))
}

pub(super) fn description(manifest: &Manifest, location: &Location) -> String {
    let Manifest { backup, cluster, epoch, taken_ms, totals, without_quorum, .. } = manifest;
    let text = format!(
        "backup {backup} of cluster {cluster} in epoch {epoch}, taken at {}, {} ago: {}\n\
         it is in {location}",
        date(*taken_ms),
        age(now().since(*taken_ms).as_secs()),
        amount(totals)
    );
    let warning = "\nit was taken without a quorum and may lack the last writes before the loss";
    format!("{text}\n{}{}", newest_key(totals), if *without_quorum { warning } else { "" })
}

/// Of two backups, the one with the later key is more recent.
fn newest_key(totals: &BackupTotals) -> String {
    match totals.newest_signed_prekey_ms {
        TimestampMs(0) => "it has no device that shows how recent it is".to_owned(),
        newest => format!("its newest device or signed prekey came at {}", date(newest)),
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
        assert!(!newest_key(&empty).contains("1970"));
        let totals =
            BackupTotals { newest_signed_prekey_ms: TimestampMs(1_790_000_000_000), ..empty };
        assert!(newest_key(&totals).ends_with("at 2026-09-21 14:13:20 UTC"));
    }
}
