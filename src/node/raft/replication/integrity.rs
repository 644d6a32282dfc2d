//! What a node knows about the integrity of its replicas (ADR 24).
//!
//! Each replica keeps a checksum of its state, and compares it with the voters' checksums after the
//! same entry. The rules are:
//!
//! - A replica that is known to be damaged serves nothing. The only exception is a backup that is
//!   taken without a quorum.
//! - A replica hands out one-time prekeys only after a majority has confirmed its checksum, and
//!   stops when that checksum is disputed.
//! - Snapshots, splits and backups verify what they copy.
//! - A replica is repaired only if it has found the damage itself, or a majority agrees on another
//!   checksum.
//!
//! To enforce this, every error in reading or writing a replica's state goes to
//! [`Integrity::report`], which tells damage from a fault of the node. Everything that answers from
//! the state or copies it checks the [`Condition`] first.
//!
//! After a restart a replica is unconfirmed, so a divergence is found again before the replica can
//! hand out a key. If the replica was damaged, its header says so, and all its records are verified
//! before it starts (`node/recovery.rs`).

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    error::Error,
    iter,
    sync::Arc,
    time::Duration,
};

use oncekey_state_machine::{ApplyFault, Checksum};
use oncekey_storage::{state::EngineError, threshold::Threshold};
use oncekey_types::{NodeId, ShardId};
use parking_lot::Mutex;
use tokio::{
    sync::{Notify, watch},
    time::{Instant, timeout},
};

use crate::{
    cluster::state::group_name,
    environment::fault::{BoxError, Fault, FaultSink, chain},
    replication::comparison::{APPLY_WAIT, ChecksumAt, ChecksumReply, Comparison, Origin, Verdict},
};

/// The number of entries whose checksums a replica remembers. A replica that lags by more is
/// compared when it has caught up.
static HISTORY_ENTRIES: Threshold =
    Threshold::new("checksum history entries", 16 * 1024).lowered_to(256);
/// How long a request waits for the replica's first comparison. After that it is refused, and its
/// sender looks for the leader again.
const CONFIRMATION_WAIT: Duration = Duration::from_secs(1);

/// How far the state of a replica can be trusted.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Condition {
    /// No majority has agreed with the state since it was loaded. It answers only stale reads.
    Unconfirmed,
    /// A majority of the voters has had the same checksum, and nothing has contradicted the state
    /// since.
    Confirmed,
    /// Other voters differ or are damaged, and no checksum has a majority. The state answers only
    /// stale reads, and nothing of it is deleted.
    Disputed,
    /// The state is damaged for this reason. It is neither read nor changed until a snapshot has
    /// replaced it.
    Damaged(String),
    /// The state was outdated, and was deleted to make room for a snapshot. It is treated like a
    /// damaged state, but nothing is wrong with the machine.
    Deleted,
}

impl Condition {
    fn damage(&self) -> Option<&str> {
        match self {
            Self::Damaged(reason) => Some(reason),
            Self::Deleted => Some("its state was deleted to make room for a snapshot"),
            Self::Unconfirmed | Self::Confirmed | Self::Disputed => None,
        }
    }
}

/// The [`Integrity`] of each group. It is kept outside the groups, because other nodes ask for
/// checksums before the groups have started.
pub(crate) struct IntegrityRegistry {
    faults: FaultSink,
    groups: Mutex<BTreeMap<ShardId, Arc<Integrity>>>,
}

impl IntegrityRegistry {
    pub(crate) fn new(faults: FaultSink) -> Self {
        Self { faults, groups: Mutex::default() }
    }

    pub(crate) fn of(&self, group: ShardId) -> Arc<Integrity> {
        let new = || Arc::new(Integrity::new(group, self.faults.clone()));
        Arc::clone(self.groups.lock().entry(group).or_insert_with(new))
    }
}

/// The condition of one replica, and its recent checksums.
pub(crate) struct Integrity {
    group: ShardId,
    faults: FaultSink,
    condition: watch::Sender<Condition>,
    /// The checksums after the last entries, oldest first.
    history: watch::Sender<VecDeque<ChecksumAt>>,
    /// Where the state comes from. It is saved in the state's header with the next applied entry.
    origin: Mutex<Origin>,
    /// The voters that had another checksum when they last answered, unless a majority has agreed
    /// since.
    dissenters: Mutex<BTreeSet<NodeId>>,
    /// Notified when there is a reason to compare the same checksum again.
    challenged: Notify,
    last_repair: Mutex<Option<(Instant, String)>>,
}

impl Integrity {
    pub(crate) fn new(group: ShardId, faults: FaultSink) -> Self {
        Self {
            group,
            faults,
            condition: watch::Sender::new(Condition::Unconfirmed),
            history: watch::Sender::default(),
            origin: Mutex::default(),
            dissenters: Mutex::default(),
            challenged: Notify::new(),
            last_repair: Mutex::default(),
        }
    }

    pub(crate) fn condition(&self) -> Condition {
        self.condition.borrow().clone()
    }

    pub(crate) fn origin(&self) -> Origin {
        *self.origin.lock()
    }

    pub(crate) fn is_confirmed(&self) -> bool {
        *self.condition.borrow() == Condition::Confirmed
    }

    pub(crate) fn is_damaged(&self) -> bool {
        self.condition.borrow().damage().is_some()
    }

    /// Whether the replica's log and records must be kept, because a repair or the operator may
    /// need them.
    pub(crate) fn forbids_deleting(&self) -> bool {
        !matches!(*self.condition.borrow(), Condition::Unconfirmed | Condition::Confirmed)
    }

    /// Fails unless another node may copy the state.
    pub(crate) fn check_may_copy(&self) -> Result<(), &'static str> {
        if self.is_damaged() {
            return Err("its replica is damaged");
        }
        // A copy of a disputed state would count as another vote for its checksum.
        if self.has_dissenters() {
            return Err("its replica differs from another one, and no majority decides");
        }
        Ok(())
    }

    pub(crate) fn has_dissenters(&self) -> bool {
        !self.dissenters.lock().is_empty()
    }

    /// When the state was last repaired, and what was wrong with it.
    pub(crate) fn last_repair(&self) -> Option<(Instant, String)> {
        self.last_repair.lock().clone()
    }

    /// Whether this node may answer from this state. Waits a moment for the first comparison.
    pub(crate) async fn may_serve(&self) -> bool {
        if *self.condition.borrow() == Condition::Unconfirmed {
            let mut conditions = self.condition.subscribe();
            let compared = conditions.wait_for(|condition| *condition != Condition::Unconfirmed);
            let _ = timeout(CONFIRMATION_WAIT, compared).await;
        }
        self.is_confirmed()
    }

    /// Waits until the state is damaged, and returns the reason.
    pub(crate) async fn damaged(&self) -> String {
        let mut conditions = self.condition.subscribe();
        loop {
            if let Some(reason) = conditions.borrow_and_update().damage() {
                return reason.to_owned();
            }
            // This cannot fail, because `self` owns the sender.
            let _ = conditions.changed().await;
        }
    }

    /// Waits until the state is not damaged.
    pub(crate) async fn intact(&self) {
        let _ = self.condition.subscribe().wait_for(|condition| condition.damage().is_none()).await;
    }

    /// Classifies an `error` from reading or writing the state, and acts on it. Damage marks the
    /// replica for repair. An expired view is harmless, and is ignored.
    ///
    /// # Errors
    ///
    /// Anything else, such as a full disk, is raised as a [`Fault`] and stops the node.
    pub(crate) fn report(&self, error: &(dyn Error + 'static)) -> Result<(), Fault> {
        let causes = || iter::successors(Some(error), |error| (**error).source());
        let of_engine = causes().find_map(|cause| cause.downcast_ref::<EngineError>());

        match of_engine {
            Some(EngineError::ViewExpired) => {}
            Some(EngineError::Damaged(reason)) => self.mark_damaged(reason),
            // The engine has returned records that the state machine cannot have written.
            None if causes().any(|cause| cause.is::<ApplyFault>()) => {
                self.mark_damaged(&chain(error))
            }
            Some(_) | None => {
                let fault = Fault::new(format!(
                    "shard {}: {}; see docs/operate/runbook.md#node-does-not-start",
                    group_name(self.group),
                    chain(error)
                ));
                self.faults.raise(&fault);
                return Err(fault);
            }
        }
        Ok(())
    }

    /// [Reports](Self::report) the error in `result`, if there is one, and returns `result`.
    pub(crate) fn observe<T>(&self, result: Result<T, impl Into<BoxError>>) -> Result<T, BoxError> {
        let result: Result<T, BoxError> = result.map_err(Into::into);
        if let Err(error) = &result {
            // If the error is a fault, `report` has already raised it, which stops the node.
            let _ = self.report(&**error);
        }
        result
    }

    pub(crate) fn mark_damaged(&self, reason: &str) {
        let previous = self.change_unless_damaged(Condition::Damaged(reason.to_owned()));
        if previous.is_some() {
            tracing::error!(
                shard = %group_name(self.group),
                reason,
                "a replica is damaged, and serves nobody until it is repaired; see docs/operate/runbook.md#replica-damaged"
            );
        }
    }

    pub(crate) fn mark_deleted(&self) {
        self.change_unless_damaged(Condition::Deleted);
    }

    /// Notes that the state has been replaced, and that the new state has every entry that Raft
    /// considers applied. The replica is unconfirmed until its next comparison.
    pub(crate) fn mark_replaced(&self) {
        self.dissenters.lock().clear();
        self.challenged.notify_one();

        let previous = self.condition.send_replace(Condition::Unconfirmed);
        if let Condition::Damaged(reason) = previous {
            tracing::warn!(shard = %group_name(self.group), reason, "a damaged replica is repaired");
            *self.last_repair.lock() = Some((Instant::now(), reason));
        }
    }

    /// Acts on the `comparison` of this replica's checksum `own` with those of the voters.
    pub(crate) fn conclude(&self, own: ChecksumAt, comparison: &Comparison) {
        // A snapshot may have replaced the state meanwhile.
        if self.checksum_at(own.index) != Some(own.checksum) {
            return;
        }

        comparison.update_dissenters(&mut self.dissenters.lock());
        if comparison.is_corroborated() {
            *self.origin.lock() = Origin::Independent;
        }

        let shard = group_name(self.group);
        match comparison.verdict() {
            Verdict::Confirmed => {
                let previous = self.change_unless_damaged(Condition::Confirmed);
                if previous == Some(Condition::Disputed) {
                    tracing::info!(%shard, "a majority of the replicas agrees again");
                }
            }
            Verdict::Outvoted => self.mark_damaged(&format!(
                "its checksum after entry {} differs from that of the majority",
                own.index
            )),
            Verdict::Disputed => {
                let previous = self.change_unless_damaged(Condition::Disputed);
                if previous.is_some() {
                    // This comparison may have come from a scrub or a backup, which compare only
                    // once. So wake the task in `repair/compare.rs`, which goes on until the
                    // dispute is settled.
                    self.challenged.notify_one();
                    tracing::error!(
                        %shard,
                        index = own.index,
                        %comparison,
                        "no majority of the replicas agrees; see docs/operate/runbook.md#replicas-disagree"
                    );
                }
            }
            Verdict::Undecided => {}
        }
    }

    /// Sets the condition to `next`, unless the state is damaged. Returns the previous condition if
    /// it has changed.
    fn change_unless_damaged(&self, next: Condition) -> Option<Condition> {
        let mut earlier = None;
        self.condition.send_if_modified(|condition| {
            if condition.damage().is_none() && *condition != next {
                earlier = Some(std::mem::replace(condition, next));
            }
            earlier.is_some()
        });
        earlier
    }

    /// Forgets the checksums and the origin of an earlier state.
    pub(crate) fn restart_history(&self, first: Option<ChecksumAt>, origin: Origin) {
        *self.origin.lock() = origin;
        self.history.send_replace(first.into_iter().collect());
    }

    /// Adds the checksum after a newly applied entry to the history.
    pub(crate) fn record(&self, applied: ChecksumAt) {
        self.history.send_modify(|history| {
            debug_assert!(
                history.back().is_none_or(|last| last.index < applied.index),
                "the history is sorted by index, for a binary search"
            );
            if history.len() == HISTORY_ENTRIES.get() {
                history.pop_front();
            }
            history.push_back(applied);
        });
    }

    /// Waits until a comparison is due, and returns the newest checksum. If that is still the
    /// `confirmed` one, nothing is due until the state changes or there is new doubt, such as a
    /// request from a replica with a different checksum.
    pub(crate) async fn next_to_compare(&self, mut confirmed: Option<ChecksumAt>) -> ChecksumAt {
        let mut histories = self.history.subscribe();
        loop {
            let newest = histories.borrow_and_update().back().copied();
            if let Some(newest) = newest.filter(|_| newest != confirmed) {
                return newest;
            }
            tokio::select! {
                biased;
                _ = histories.changed() => {}
                () = self.challenged.notified() => confirmed = None,
            }
        }
    }

    fn checksum_at(&self, index: u64) -> Option<Checksum> {
        let history = self.history.borrow();
        let position = history.binary_search_by_key(&index, |entry| entry.index).ok()?;
        Some(history[position].checksum)
    }

    /// Answers [`GetChecksum`](crate::replication::comparison::GetChecksum).
    pub(crate) async fn reply(&self, subject: ChecksumAt) -> ChecksumReply {
        let mut histories = self.history.subscribe();
        let applied = histories
            .wait_for(|history| history.back().is_some_and(|last| last.index >= subject.index));
        tokio::select! {
            biased;
            _ = self.damaged() => return ChecksumReply::Damaged,
            waited = timeout(APPLY_WAIT, applied) => if waited.is_err() {
                return ChecksumReply::Behind;
            },
        }

        // If the checksums differ, this replica may be the wrong one, so it starts a comparison of
        // its own.
        let Some(own) = self.checksum_at(subject.index) else { return ChecksumReply::Ahead };
        if own != subject.checksum {
            self.challenged.notify_one();
        }
        ChecksumReply::Checksum(own, self.origin())
    }
}
