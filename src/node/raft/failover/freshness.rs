//! How stale a replica can be, and whether a leader elsewhere has a quorum.
//!
//! In its replies to pings, the leader sends a *read point*: a log index, and a time at which that
//! index covered every acknowledged write. Once this replica has applied the index, it is known to
//! be current as of that time.

use std::time::Duration;

use tokio::time::Instant;

use crate::liveness::messages::ReadPoint;

/// What the read points of a group's leaders have shown.
#[derive(Clone, Copy, Default)]
pub(crate) struct Freshness {
    /// The state reflects all requests that were answered before this time.
    current_at: Option<Instant>,
    /// The pending read point: a log index, and the time that becomes `current_at` when that entry
    /// is applied.
    next: Option<(u64, Instant)>,
    /// When a leader on another node last had a quorum. A node without a replica knows only this.
    quorum_at: Option<Instant>,
    /// [`ReadPoint::replicated`], as a leader has last reported it.
    replicated: Option<u64>,
}

/// Which leader has sent a read point.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Sender {
    /// The one to which this node sends its requests.
    RoutingLeader,
    /// Any other, which may have been deposed without knowing it.
    OtherLeader,
}

impl Freshness {
    /// Notes the read point that this replica's leader had when it was `asked`. `applied` is the
    /// index of the last entry that the replica has applied.
    pub(crate) fn note_read_point(&mut self, point: ReadPoint, asked: Instant, applied: u64) {
        self.replicated = point.replicated;
        let Some(at) = time_of(point, asked) else { return };

        // Keep the pending read point until its entry is applied. A follower of a busy shard is
        // always a little behind, so if each new read point replaced the pending one, the follower
        // would never reach any. Only a lower one replaces it: the pending entry was then announced
        // but lost in a failover, and a quiet shard may not reach its index again.
        self.note_applied(applied);
        self.next.take_if(|(needed, _)| point.index < *needed);
        self.next.get_or_insert((point.index, at));
        self.note_applied(applied);
    }

    /// Notes whether a leader had a quorum at the time of `point`, which it sent in reply to a ping
    /// at `asked`.
    pub(crate) fn note_quorum(&mut self, point: ReadPoint, asked: Instant, sender: Sender) {
        // A leader that cannot commit counts as having no quorum. But a deposed leader cannot
        // commit either, while its successor may be fine. So we accept that bad news only from the
        // leader to which we send requests.
        if !point.is_stuck {
            self.quorum_at = self.quorum_at.max(time_of(point, asked));
        } else if sender == Sender::RoutingLeader {
            self.quorum_at = None;
        }
    }

    /// The time up to which a replica that has applied the entry `applied` has every acknowledged
    /// write. `None` if it has not caught up with a leader since the node started.
    pub(crate) fn current_at(mut self, applied: u64) -> Option<Instant> {
        self.note_applied(applied);
        self.current_at
    }

    /// Whether a leader on another node has had a quorum in the time `within` before `now`.
    pub(crate) fn has_quorum_elsewhere(&self, now: Instant, within: Duration) -> bool {
        self.quorum_at.is_some_and(|at| now - at <= within)
    }

    /// The last entry that every voter and learner is known to have.
    pub(crate) fn replicated(&self) -> Option<u64> {
        self.replicated
    }

    fn note_applied(&mut self, index: u64) {
        if let Some((_, at)) = self.next.take_if(|(needed, _)| *needed <= index) {
            self.current_at = self.current_at.max(Some(at));
        }
    }
}

/// The earliest time at which the sender of `point` can have had its quorum.
fn time_of(point: ReadPoint, asked: Instant) -> Option<Instant> {
    asked.checked_sub(Duration::from_millis(point.ago_ms))
}
