//! Moves the users of a split to the target shard. Runs on the leader of the source shard.
//!
//! Users move in *rounds*. The source *releases* a range of users, which means that it stops
//! serving them. This task sends their records to the target, which then *adopts* the users and
//! starts to serve them. [`oncekey_state_machine::split`] explains why that is safe.
//!
//! The task stores no progress of its own: it asks the target how far the split has come, and
//! continues from there. So it may end at any moment, and a new leader needs nothing from the old
//! one.
//!
//! Requests for the users of a round wait until it ends, so rounds must be short. We measure the
//! users' records beforehand, and limit their bytes. We do not measure their idempotency records,
//! so we also limit the number of users, and adjust that limit after each round: down if the round
//! was larger than intended, and up if it was smaller.
//!
//! Rounds must not be tiny either, because each takes three round trips whatever its size. So a
//! round is a few times as large as the [`Window`] of bytes in flight, which adapts to the
//! bandwidth and the distance. It is sent in parts, through a [`pipeline`].

use std::{sync::Arc, time::Duration};

use oncekey_state_machine::{
    ApplyFault, Ownership,
    command::{Command, Ingest, Release},
    outcome::Outcome,
    split::{self, Export, PART_BYTES},
};
use oncekey_storage::{failpoint, state::ShardView, threshold::Threshold};
use oncekey_types::{HashRange, LogIndex, NodeId, Split};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use crate::{
    environment::{
        Blocking,
        fault::{BoxError, chain},
        throttle::Throttle,
    },
    group::error::LeaderError,
    replication::{
        comparison::{ChecksumAt, Verdict},
        records::{Records, view_header},
        window::Window,
    },
    requests::routing,
    shard::{handle::Shard, queue::Origin},
    split::{growth::Growth, pipeline},
};

const CHECK_EVERY: Duration = Duration::from_millis(50);
/// Time for the target to commit a part. The part may have to cross a slow link twice: to the
/// target's leader, and from there to its followers.
const TARGET_TIMEOUT: Duration = Duration::from_secs(30);
/// The largest round. Once its users are released, all of them must be sent. At this size they are
/// served again within five seconds, even if the link suddenly slows to a megabyte a second.
static ROUND_MAX_BYTES: Threshold =
    Threshold::new("split round bytes", 4 << 20).lowered_to(ROUND_USUAL_BYTES);
/// The smallest round, unless the link needs longer than [`ROUND_TIME`] for it. Each round flushes
/// the source's memtable, so smaller rounds would make a split crawl on busy nodes.
const ROUND_USUAL_BYTES: usize = 576 << 10;
const ROUND_TIME: Duration = Duration::from_millis(500);
/// The smallest size that a part is cut to, because each part costs the target a commit.
const PART_MIN_BYTES: usize = 24 << 10;
/// The most users in the first round.
const USERS_FIRST: usize = 8;
/// The most users in any round.
static USERS_MAX: Threshold =
    Threshold::new("split round users", 16 * 1024).lowered_to(USERS_FIRST);
/// The longest rest between rounds. The task rests as long as the last round took, to leave the
/// machines to the clients. A round that took longer than this was mostly waiting for the network.
const REST_MAX: Duration = Duration::from_millis(50);
/// Failures are normal for a moment, while leaders change.
const WARN_AFTER: Duration = Duration::from_secs(5);

/// Moves users whenever this node leads the source of a running split. Runs until the node stops.
pub(crate) async fn run(growth: Growth, blocking: Blocking) {
    let mut ticks = growth.groups.pool.ticks.every(CHECK_EVERY);
    let warnings = Throttle::default();
    let mut failing_since = None;

    loop {
        ticks.tick().await;
        let Some(mover) = Mover::if_due(&growth, &blocking) else {
            failing_since = None;
            // Sleep until a split runs. This fails only when the node stops.
            let _ = growth.groups.membership.watch().wait_for(|now| now.split().is_some()).await;
            continue;
        };

        let Split { source, target, .. } = mover.split;
        let result = mover.source.group.unless_replaced(growth.groups.me, mover.move_users()).await;
        let Some(Err(error)) = result else {
            failing_since = None;
            continue;
        };

        let since = *failing_since.get_or_insert_with(Instant::now);
        let error = chain(&*error);
        if since.elapsed() >= WARN_AFTER && warnings.is_due() {
            tracing::warn!(%source, %target, error, "a split is stuck; requests for the users who are moving may fail");
        } else {
            tracing::debug!(%source, %target, error, "a round of a split failed and will be retried");
        }
    }
}

struct Mover<'a> {
    growth: &'a Growth,
    blocking: &'a Blocking,
    split: Split,
    source: &'a Arc<Shard>,
    target: &'a Arc<Shard>,
}

/// The source's records at one moment.
struct View {
    records: Arc<ShardView>,
    checksum: ChecksumAt,
}

/// The result of a round.
struct Exported {
    /// What the target owns afterwards.
    target: Ownership,
    /// See [`Export::cost`].
    cost: usize,
}

impl<'a> Mover<'a> {
    /// Returns a mover if this node leads the source of a split that has work to do.
    fn if_due(growth: &'a Growth, blocking: &'a Blocking) -> Option<Self> {
        let groups = &growth.groups;
        let split = groups.membership.state().split()?;
        let source = groups.shards.get(split.source).filter(|source| source.group.leads())?;
        let mover =
            Self { growth, blocking, split, source, target: groups.shards.get(split.target)? };

        let ownership = groups.metas.ownership(split.source)?;
        // Users who were already released must reach the target, even if no further round may
        // start.
        let has_work = !ownership.released().is_empty() || mover.may_release();
        let is_complete = ownership.kept_from >= split.range.end;
        (!is_complete && has_work).then_some(mover)
    }

    fn may_release(&self) -> bool {
        self.growth.check_may_release(&self.growth.groups.membership.state(), self.split).is_ok()
    }

    /// Runs rounds until all users have moved, or the split must pause.
    async fn move_users(&self) -> Result<(), BoxError> {
        let range = self.split.range;
        let deadline = Instant::now() + TARGET_TIMEOUT;

        // Opening a view flushes the memtable. The first flush can be large, so we do it now,
        // before any user is released and has to wait for it.
        let mut view = self.view().await?;
        let mut users = USERS_FIRST;
        let mut window = Window::between(2 * PART_MIN_BYTES, ROUND_MAX_BYTES.get() / 2);
        let mut round_bytes = window.bytes();
        let mut target =
            routing::read_meta(&self.growth.groups, self.target, deadline).await?.ownership;

        loop {
            let began = Instant::now();
            let adopted = target.owned.end.clamp(range.start, range.end);

            // Choose where this round ends. The previous round's view is recent enough for that,
            // because only the size of the round depends on it. If the split must pause, we release
            // no further users.
            let rest = HashRange { start: adopted, end: range.end };
            let choose = move |view: &ShardView| {
                split::end_of_round(&Records(view), rest, users, round_bytes)
            };
            let to = if self.may_release() { self.read(&view, choose).await? } else { adopted };

            // Tell the source how far the target has come, and have it release the next users. From
            // here on, their requests wait.
            let release = Command::Release(Release { adopted, to });
            let released = self.source.batcher.submit(release, Origin::default()).await;
            let (outcome, _) = released
                .map_err(|error| format!("the source did not commit the release: {error:?}"))?;
            let released = advanced(outcome)?.released();

            // Stop if there is nobody to move, or if the range does not begin where we expect,
            // which means that another leader has taken a step meanwhile.
            if released.is_empty() || released.start != adopted {
                return Ok(());
            }
            failpoint::AFTER_RELEASE.reach();

            // Send the released users from a new view, which has their final records.
            view = self.view().await?;
            let exported = self.export(&view, &mut window).await?;
            target = exported.target;

            // Size the next round. The number of users grows at most fourfold.
            round_bytes = round_size(&window);
            let users_that_fit = users * round_bytes / exported.cost.max(1);
            users = users_that_fit.clamp(1, (4 * users).min(USERS_MAX.get()));
            sleep(began.elapsed().min(REST_MAX)).await;
        }
    }

    /// Sends the users who are released in `view` to the target.
    async fn export(&self, view: &View, window: &mut Window) -> Result<Exported, BoxError> {
        // First have a majority of the source confirm our checksum. If we sent damaged records, all
        // replicas of the target would agree on them, and the damage could never be found.
        let comparison = self.source.group.compare(view.checksum).await;
        if comparison.verdict() != Verdict::Confirmed {
            return Err(format!("no majority confirms the released users: {comparison}").into());
        }

        let index = LogIndex(view.checksum.index);
        let export = self.read(view, move |view| Export::of(&Records(view), index, PART_BYTES));
        let export = export.await?.ok_or("another leader has moved the released users")?;
        let export = Arc::new(Mutex::new(export));

        let read = |bytes| self.read_part(view, Arc::clone(&export), bytes);
        let outcome = pipeline::send(window, read, |part| self.ingest(part)).await?;
        let cost = export.lock().cost();
        Ok(Exported { target: advanced(outcome)?, cost })
    }

    async fn read_part(
        &self,
        view: &View,
        export: Arc<Mutex<Export>>,
        bytes: usize,
    ) -> Result<Ingest, BoxError> {
        export.lock().part_bytes = bytes;
        let part = self.read(view, move |view| export.lock().next_part(&Records(view))).await?;
        Ok(part.ok_or("the export has ended early")?)
    }

    /// Has the target's leader commit one part.
    async fn ingest(&self, part: Arc<Ingest>) -> Result<Outcome, BoxError> {
        let target = self.target;
        let version = self.growth.groups.active_version();
        let command = &|| Command::Ingest(Box::new(Ingest::clone(&part)));
        let attempt = move |leader: NodeId, left: Duration| async move {
            loop {
                let result = if leader == target.group.me {
                    target.batcher.submit(command(), Origin::default()).await
                } else {
                    target.forwarder.submit(leader, Box::new(command()), version, None, left).await
                };
                match result {
                    // Nobody serves the released users until this part is committed, so keep trying
                    // until the deadline even if the leader's queue is full.
                    Err(LeaderError::Overloaded) => sleep(routing::RETRY_PAUSE).await,
                    result => return result,
                }
            }
        };

        let deadline = Instant::now() + TARGET_TIMEOUT;
        let (outcome, _) = routing::ask_leader(target, deadline, attempt).await?.value;
        Ok(outcome)
    }

    /// Opens a consistent view of the source's current records.
    async fn view(&self) -> Result<View, BoxError> {
        let source = Arc::clone(self.source);
        let open = move || -> Result<View, BoxError> {
            let integrity = &source.group.integrity;
            let view = integrity.observe(source.group.store.view())?;
            let header = integrity.observe(view_header(&view))?;
            let checksum = header.checksum_at().ok_or("the source has no state")?;
            Ok(View { records: Arc::new(view), checksum })
        };
        self.blocking.run(open).await?
    }

    /// Runs `read` on a blocking thread.
    async fn read<T: Send + 'static>(
        &self,
        view: &View,
        read: impl FnOnce(&ShardView) -> Result<T, ApplyFault> + Send + 'static,
    ) -> Result<T, BoxError> {
        let view = Arc::clone(&view.records);
        self.source.group.integrity.observe(self.blocking.run(move || read(&view)).await?)
    }
}

/// Returns the size of the next round in bytes. A round should span at least two windows. The
/// window shrinks only after the replies for a whole window of bytes have been late, so a smaller
/// round could end before a slow link is noticed.
fn round_size(window: &Window) -> usize {
    let min_bytes = window.bytes_in(ROUND_TIME).min(ROUND_USUAL_BYTES);
    (window.bytes() * 5 / 2).clamp(min_bytes, ROUND_MAX_BYTES.get())
}

/// Returns what a shard owns after a step of a split, or why it refused the step.
fn advanced(outcome: Outcome) -> Result<Ownership, BoxError> {
    match outcome {
        Outcome::SplitAdvanced(ownership) => Ok(ownership),
        Outcome::Refused(refusal) => Err(refusal.into()),
        _ => Err("the leader's reply is not that of a split".into()),
    }
}
