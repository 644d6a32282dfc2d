//! Schedules the scrubs of this node's replicas. A *scrub* reads all records of a replica to find
//! damage. The replicas are scrubbed one after the other: slowly in the background twice a day, and
//! at once when an operator asks for a *check* of the cluster.

use std::{
    collections::{BTreeMap, VecDeque},
    ops::Range,
    sync::Arc,
    time::Duration,
};

use oncekey_types::ShardId;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::{
    sync::Notify,
    time::{Instant, sleep},
};

use crate::{
    cluster::state::shard_of_group,
    group::raft_group::Group,
    membership::groups::Groups,
    repair::scrub::{self, ScrubPace, ScrubResult},
    requests::quota,
};

/// Time from the start of one scrub to that of the next.
const SCRUB_EVERY: Duration = Duration::from_secs(12 * 60 * 60);
/// The range of the random delay, in seconds, before the first scrub and after an inconclusive one.
/// It is short so that a node that restarts every day is still scrubbed, and random so that nodes
/// that start together do not scrub together.
const FIRST_AFTER_S: Range<u64> = 5 * 60..60 * 60;
/// The number of checks whose ids are remembered.
const CHECKS_MAX: usize = 16;

/// Starts a check on the receiving node unless it knows this `id`, and asks for its progress.
#[derive(Serialize, Deserialize)]
pub(crate) struct Check {
    pub(crate) id: u64,
}

/// The progress of a check on one node.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct CheckProgress {
    pub is_running: bool,
    pub bytes_read: u64,
    /// An estimate of `bytes_read` at the end.
    pub bytes_expected: u64,
    /// The replicas that are done, by their shard. The key of the membership group's replica is
    /// `None`.
    pub replicas: BTreeMap<Option<ShardId>, ScrubResult>,
}

pub(crate) struct Scrubber {
    groups: Arc<Groups>,
    check_ids: Mutex<VecDeque<u64>>,
    /// The last check that an operator has asked for.
    check: Mutex<CheckProgress>,
    check_requested: Notify,
    /// When the last conclusive scrub of all replicas began, or else when the node started.
    scrubbed: Mutex<Instant>,
}

impl Scrubber {
    pub(crate) fn new(groups: Arc<Groups>) -> Self {
        Self {
            groups,
            check_ids: Mutex::default(),
            check: Mutex::default(),
            check_requested: Notify::new(),
            scrubbed: Mutex::new(Instant::now()),
        }
    }

    /// The time since the last conclusive scrub began, or since the node started if there was none.
    pub(crate) fn age(&self) -> Duration {
        self.scrubbed.lock().elapsed()
    }

    /// Answers [`Check`]. An unknown `id` starts a check, or joins the one that is already running.
    pub(crate) fn check(&self, id: u64) -> CheckProgress {
        let mut ids = self.check_ids.lock();
        let mut check = self.check.lock();
        if !ids.contains(&id) {
            ids.push_front(id);
            ids.truncate(CHECKS_MAX);
            if !check.is_running {
                let bytes_expected = self.groups.disk.space().state;
                *check = CheckProgress { is_running: true, bytes_expected, ..Default::default() };
                self.check_requested.notify_one();
            }
        }
        check.clone()
    }

    pub(crate) async fn run(self: Arc<Self>) {
        let soon = || Duration::from_secs(rand::random_range(FIRST_AFTER_S));
        let mut pause = soon();
        loop {
            let in_background = async {
                sleep(pause).await;
                let pace = ScrubPace::Background { began: Instant::now() };
                let progress = Mutex::default();
                tokio::select! {
                    biased;
                    // Give up if the disk gets full. A scrub reads from a point-in-time view, which
                    // would keep the engine from freeing the space of deleted records for hours.
                    () = quota::reserve_reached(&self.groups) => false,
                    is_conclusive = self.scrub_all(pace, &progress) => is_conclusive,
                }
            };

            // An operator's check interrupts the pause or the background scrub.
            let is_conclusive = tokio::select! {
                biased;
                () = self.check_requested.notified() => self.scrub_all(ScrubPace::Urgent, &self.check).await,
                is_conclusive = in_background => is_conclusive,
            };

            pause = if is_conclusive { SCRUB_EVERY.saturating_sub(self.age()) } else { soon() };
        }
    }

    /// Scrubs every replica on this node. Returns whether that was conclusive, which means that
    /// each replica was found to be either intact or damaged.
    async fn scrub_all(&self, pace: ScrubPace, progress: &Mutex<CheckProgress>) -> bool {
        let began = Instant::now();
        let mut is_conclusive = true;
        let groups: Vec<Arc<Group>> = self.groups.all().cloned().collect();
        for group in groups {
            if !group.is_member() {
                continue;
            }

            let result =
                scrub::run(&group, pace, |bytes| progress.lock().bytes_read += bytes).await;
            if let ScrubResult::Inconclusive(reason) = &result {
                tracing::warn!(shard = %group.name(), reason, "the scrub of a replica was inconclusive");
                is_conclusive = false;
            }
            progress.lock().replicas.insert(shard_of_group(group.id), result);
        }

        if is_conclusive {
            *self.scrubbed.lock() = began;
        }

        let mut progress = progress.lock();
        progress.is_running = false;
        tracing::info!(
            bytes = progress.bytes_read,
            seconds = began.elapsed().as_secs(),
            "scrub finished"
        );
        is_conclusive
    }
}
