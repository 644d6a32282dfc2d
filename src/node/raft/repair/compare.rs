//! Keeps comparing the checksum of this node's replica with those of the group's voters, so that a
//! replica whose state has diverged is found (ADR 24). A checksum is *confirmed* when a majority of
//! the voters had the same one after the same entry; `replication/comparison.rs` has the rules.

use std::{sync::Arc, time::Duration};

use tokio::{task::JoinSet, time::sleep_until};

use crate::{
    group::raft_group::Group,
    repair::scrub::{self, ScrubPace},
    replication::{
        applier::Applier,
        comparison::{Origin, Verdict},
    },
};

/// How often a replica that changes is compared.
const COMPARE_EVERY: Duration = Duration::from_millis(500);
/// How often a voter's replica is compared while its checksum is not confirmed. A leader hands out
/// no one-time prekeys until then, so clients may be waiting.
const COMPARE_URGENTLY_EVERY: Duration = Duration::from_millis(50);

/// Compares the replica while it is intact. When it is damaged, records that on disk and waits for
/// the repair.
pub(crate) async fn run(group: Arc<Group>) {
    loop {
        tokio::select! {
            biased;
            _ = group.integrity.damaged() => {}
            () = keep_comparing(&group) => {}
        }

        // An error can be ignored. If even this write fails, either the node stops with a fault, or
        // the state cannot be opened after a restart anyway.
        let _ = group.applier.run(Applier::persist_damage).await;
        group.integrity.intact().await;
    }
}

/// Compares each new checksum with those of the voters, at most once per period. Never returns.
async fn keep_comparing(group: &Arc<Group>) {
    let integrity = &group.integrity;
    let mut confirmed = None;
    let mut scrubbing = JoinSet::new();
    loop {
        let own = integrity.next_to_compare(confirmed.take()).await;
        if group.compare(own).await.verdict() == Verdict::Confirmed {
            // Remembering the checksum as confirmed stops the comparisons until the state changes.
            // But a replica that was created from a snapshot may so far agree only with the
            // snapshot's source, whose errors it shares. Such a replica keeps comparing even while
            // it is idle.
            confirmed = (integrity.origin() == Origin::Independent).then_some(own);
            scrubbing.shutdown().await;
        } else if integrity.has_dissenters() && scrubbing.is_empty() {
            // A voter has a different checksum, and no majority says who is right. A scrub, which
            // reads all our records, can break the tie: if they do not match our own checksum, this
            // replica is the damaged one.
            let group = Arc::clone(group);
            scrubbing.spawn(async move { scrub::run(&group, ScrubPace::Urgent, |_| {}).await });
        }

        let is_urgent = !integrity.is_confirmed() && group.has_voter(group.me);
        let period = if is_urgent { COMPARE_URGENTLY_EVERY } else { COMPARE_EVERY };
        sleep_until(group.pool.ticks.next(period)).await;
    }
}
