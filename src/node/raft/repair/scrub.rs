//! Scrubs one replica: reads all its files and records, including those that no request touches.
//!
//! The records are verified against the replica's checksum, and that checksum is compared with
//! those of the voters. So each replica scrubs at its own time and pace, and yet its records are
//! compared with those of the others.

use std::{sync::Arc, time::Duration};

use oncekey_state_machine::VerifiedScan;
use oncekey_storage::{state::ShardView, threshold::Threshold};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};

use crate::{
    environment::fault::{BoxError, chain},
    group::raft_group::Group,
    replication::{
        comparison::Verdict,
        integrity::Condition,
        records::{Records, view_header},
    },
};

/// The bytes of records that are read between two pauses.
static STEP_BYTES: Threshold = Threshold::new("scrub step bytes", 4 << 20).lowered_to(16 << 10);
/// The longest pause. A pause is proportional to the step before it, but a very long step probably
/// means only that the process or the disk had stalled.
const PAUSE_MAX: Duration = Duration::from_secs(10);
/// After this time a background scrub goes on at the urgent pace. A scrub reads from a
/// point-in-time view, which keeps the engine from freeing deleted records. If the scrubs of a
/// large shard took so long that they followed each other without a gap, some view would always be
/// open.
const HURRY_AFTER: Duration = Duration::from_secs(3 * 60 * 60);

/// How much of one thread's time a scrub takes. A busy disk slows each step, and so lengthens the
/// pause after it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ScrubPace {
    /// A tenth of the time, until [`HURRY_AFTER`].
    Background { began: Instant },
    /// Half of the time, because somebody waits for the result.
    Urgent,
}

impl ScrubPace {
    fn pause_after(self, step: Duration) -> Duration {
        let pause = match self {
            Self::Background { began } if began.elapsed() < HURRY_AFTER => 9 * step,
            Self::Background { .. } | Self::Urgent => step,
        };
        pause.min(PAUSE_MAX)
    }
}

/// The result of scrubbing a replica.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum ScrubResult {
    /// Its files and records match their checksums, and a majority of the voters has the same
    /// records.
    Intact,
    /// The replica is damaged for this reason, and its repair has begun.
    Damaged(String),
    /// The scrub could not decide, for this reason.
    Inconclusive(String),
}

/// Scrubs the replica of `group`, and calls `progress` with the bytes that each step has read.
pub(crate) async fn run(group: &Group, pace: ScrubPace, progress: impl Fn(u64)) -> ScrubResult {
    let result = tokio::select! {
        biased;
        reason = group.integrity.damaged() => return ScrubResult::Damaged(reason),
        result = read_everything(group, pace, progress) => result,
    };
    group.integrity.observe(result).unwrap_or_else(|error| match group.integrity.condition() {
        Condition::Damaged(reason) => ScrubResult::Damaged(reason),
        _ => ScrubResult::Inconclusive(chain(&*error)),
    })
}

/// Checks the checksum, the files and the records of one view of the state. Damage in files or
/// records is returned as an error.
async fn read_everything(
    group: &Group,
    pace: ScrubPace,
    progress: impl Fn(u64),
) -> Result<ScrubResult, BoxError> {
    let store = group.store.clone();
    let open = move || -> Result<_, BoxError> {
        let view = store.view()?;
        Ok((view_header(&view)?, view.file_checks(), Arc::new(view)))
    };
    let (header, file_checks, view) = group.blocking.run(open).await??;
    let Some(own) = header.checksum_at() else {
        return Ok(ScrubResult::Inconclusive("the replica has no state".to_owned()));
    };

    // Compare first. After a long scan, the voters would no longer remember their checksums for
    // this entry.
    let comparison = group.compare(own).await;

    for check in file_checks {
        let bytes = paced(group, pace, check).await??;
        progress(bytes);
    }

    let mut remaining = Some(VerifiedScan::new(own.checksum));
    while let Some(scan) = remaining.take() {
        let view = Arc::clone(&view);
        let (bytes, rest) = paced(group, pace, move || read_some(scan, &view)).await??;
        progress(bytes);
        remaining = rest;
    }

    Ok(match comparison.verdict() {
        Verdict::Confirmed => ScrubResult::Intact,
        Verdict::Outvoted | Verdict::Disputed | Verdict::Undecided => {
            ScrubResult::Inconclusive(format!("no majority confirms it: {comparison}"))
        }
    })
}

/// Runs a `step` on a blocking thread, and pauses afterwards.
async fn paced<T: Send + 'static>(
    group: &Group,
    pace: ScrubPace,
    step: impl FnOnce() -> T + Send + 'static,
) -> Result<T, BoxError> {
    let began = Instant::now();
    let result = group.blocking.run(step).await?;
    sleep(pace.pause_after(began.elapsed())).await;
    Ok(result)
}

/// Reads about [`STEP_BYTES`]. Returns how many bytes it has read, and the scan unless that has
/// ended.
fn read_some(
    mut scan: VerifiedScan,
    view: &ShardView,
) -> Result<(u64, Option<VerifiedScan>), BoxError> {
    let mut bytes = 0;
    while bytes < STEP_BYTES.get() as u64 {
        let Some((key, value)) = scan.next(&Records(view))? else { return Ok((bytes, None)) };
        view.confirm_cached(&key, &value);
        bytes += (key.len() + value.len()) as u64;
    }
    Ok((bytes, Some(scan)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_scrub_of_90_gb_at_10_mb_per_second_ends_hours_before_the_next_one() {
        let began = Instant::now();
        let step = Duration::from_secs(1);
        for _ in 0..9000 {
            sleep(step + ScrubPace::Background { began }.pause_after(step)).await;
        }
        assert!(began.elapsed() < Duration::from_secs(8 * 60 * 60));
    }
}
