//! Compares a replica with the voters for as long as the node runs, and repairs it when it is damaged (ADR 24).

use std::{sync::Arc, time::Duration};

use oncekey_types::NodeId;
use tokio::{
    task::JoinSet,
    time::{Instant, sleep, sleep_until},
};

use crate::{
    environment::{
        fault::{BoxError, chain},
        throttle::Throttle,
    },
    group::{raft_group::Group, scrub::ScrubPace},
    replication::{
        applier::Applier,
        comparison::{Origin, Verdict},
        transfer,
    },
};

/// How often a replica that changes is compared.
const COMPARE_EVERY: Duration = Duration::from_millis(500);
/// How often it is compared while clients wait for a majority to agree.
const COMPARE_URGENTLY_EVERY: Duration = Duration::from_millis(50);
/// Minimum time between two repairs of a replica, so that a failing disk or a bug does not keep
/// the other nodes busy with snapshots.
const REPAIR_EVERY: Duration = Duration::from_secs(5);

pub(crate) async fn run(group: Arc<Group>) {
    let warnings = Throttle::default();
    loop {
        tokio::select! {
            biased;
            _ = group.integrity.damaged() => {}
            () = keep_comparing(&group) => {}
        }
        // If even this write fails, the node has a fault, or the state cannot be opened again.
        let _ = group.applier.run(Applier::persist_damage).await;
        if let Some((repaired, _)) = group.integrity.last_repair() {
            sleep(REPAIR_EVERY.saturating_sub(repaired.elapsed())).await;
        }
        if let Err(error) = repair(&group).await {
            if warnings.is_due() {
                let error = chain(&*error);
                tracing::warn!(shard = %group.name(), error, "cannot repair a damaged replica yet");
            }
            sleep(transfer::RETRY_PAUSE).await;
        }
    }
}

async fn keep_comparing(group: &Arc<Group>) {
    let integrity = &group.integrity;
    let mut confirmed = None;
    let mut scrub = JoinSet::new();
    loop {
        let own = integrity.next_to_compare(confirmed.take()).await;
        if group.compare(own).await.verdict() == Verdict::Confirmed {
            // A replica that was created from a snapshot keeps comparing, even while it is idle, until its checksum is
            // independently confirmed.
            confirmed = (integrity.origin() == Origin::Independent).then_some(own);
            scrub.shutdown().await;
        } else if integrity.has_dissenters() && scrub.is_empty() {
            // A scrub can break a tie between two replicas without a third: one of them may find that its records do
            // not match its own checksum.
            let group = Arc::clone(group);
            scrub.spawn(async move { group.scrub(ScrubPace::Urgent, |_| {}).await });
        }
        let is_urgent = !integrity.is_confirmed() && group.has_voter(group.me);
        let period = if is_urgent { COMPARE_URGENTLY_EVERY } else { COMPARE_EVERY };
        sleep_until(group.liveness.ticks.next(period)).await;
    }
}

/// Replaces the state by that of another replica. The vote and the log stay as they are.
async fn repair(group: &Group) -> Result<(), BoxError> {
    let members = group.members().all;
    let mut paths = Vec::from_iter(group.liveness.paths());
    // The leader comes first, because it has the newest state. Non-members come last, in case the
    // members have all changed while this node was away.
    let leader = group.leader();
    paths.sort_by_key(|(node, path)| {
        (Some(*node) != leader, !members.contains(node), path.round_trip)
    });
    let sources = paths.into_iter().map(|(node, _)| node).collect();
    let Group { pool, blocking, store, log, applier, .. } = group;
    let fetch = |node| async move {
        tokio::select! {
            biased;
            fetched = transfer::fetch(pool, blocking, node, store, log.purged()) => fetched,
            () = source_lost(group, node) => Err(format!("node {node} no longer answers").into()),
        }
    };
    let snapshot = transfer::from_any(sources, fetch).await?;
    let is_damaged_too = "the new state is damaged as well; check the disk";
    applier.run(|applier| applier.install_for_repair(snapshot)).await?.ok_or(is_damaged_too)?;
    loop {
        let log = log.clone();
        let has_more = applier.run(move |applier| applier.replay(&log)).await?;
        if !has_more.ok_or(is_damaged_too)? {
            return Ok(());
        }
    }
}

/// Completes once a transfer that begins now should turn from its `source` to another member.
///
/// Without the source, the shard may serve nobody until this replica is repaired. Starting again costs about as long as
/// the transfer had run, so the source gets that long to come back, but at least [`Group::outage_after`]. If no member
/// answers, the fault is probably this node's, and the transfer can continue afterwards.
async fn source_lost(group: &Group, source: NodeId) {
    let began = Instant::now();
    let is_alive = |node| node != group.me && group.liveness.is_alive(node);
    loop {
        let can_switch = !is_alive(source) && group.members().all.into_iter().any(is_alive);
        let silence = group.liveness.silent_for(source);
        let transfer_time = began.elapsed().saturating_sub(silence);
        if can_switch && silence > transfer_time.max(group.outage_after()) {
            return;
        }
        sleep(transfer::RETRY_PAUSE).await;
    }
}
