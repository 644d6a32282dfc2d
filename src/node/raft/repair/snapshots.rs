//! Fetches and installs a snapshot for a replica that is behind the purged log, damaged, discarded
//! or new. Each replica has one task for this; Raft and the repair only say that they need a
//! snapshot.
//!
//! A replica's state reflects only committed entries, so the snapshot may come from any node, not
//! just the leader. The task installs it without involving openraft, which is told only when the
//! leader next asks this replica to get a snapshot. A transfer therefore survives elections, as
//! long as the logs still have the entries that follow its snapshot.
//!
//! The copy is staged beside the old state. If the disk is too small for both, the old state is
//! deleted first, but only after the source has verified all its records. The vote and the log
//! stay, so after a crash the node starts like any other that has lost its state
//! (`node/recovery.rs`).

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use oncekey_types::NodeId;
use tokio::time::{Instant, sleep};

use crate::{
    cluster::state::MEMBERSHIP_GROUP,
    environment::{
        fault::{BoxError, chain},
        throttle::Throttle,
    },
    group::raft_group::Group,
    replication::{
        applier::Applier,
        outgoing::Purpose,
        records::read_header,
        snapshot::StagedSnapshot,
        staging_space::Reservation,
        transfer::{self, RETRY_PAUSE, Transfer},
        types::LogId,
    },
};

/// The longest pause after a failure. It is also the minimum time between two repairs, so that a
/// failing disk or a bug does not keep the other nodes busy with snapshots.
const BACKOFF_MAX: Duration = Duration::from_secs(5);

/// Replaces the replica's state whenever it is damaged or a snapshot is requested.
pub(crate) async fn run(group: Arc<Group>) {
    loop {
        tokio::select! {
            biased;
            _ = group.integrity.damaged() => {}
            () = group.replica.requested() => {}
        }
        if let Some((repaired, _)) = group.integrity.last_repair() {
            sleep(BACKOFF_MAX.saturating_sub(repaired.elapsed())).await;
        }

        tokio::select! {
            biased;
            () = no_longer_needed(&group) => {}
            () = replace_state(&group) => {}
        }
        group.replica.lacks_room.store(false, Ordering::Relaxed);
        group.replica.end_request();
    }
}

/// Completes when the state is intact and no request for a snapshot remains to be met.
async fn no_longer_needed(group: &Group) {
    let is_requested = || group.replica.is_fetching() && group.state_with(needed(group)).is_none();
    while group.integrity.is_damaged() || is_requested() {
        sleep(RETRY_PAUSE).await;
    }
}

/// The entry up to which a snapshot must reach. The leader or this node has purged its log up to
/// there, so an older snapshot would leave a gap before the log.
fn needed(group: &Group) -> Option<LogId> {
    group.replica.requested_entry().max(group.log.purged())
}

async fn replace_state(group: &Group) {
    let warnings = Throttle::default();
    let mut backoff = RETRY_PAUSE;
    while let Err(error) = try_replace_state(group).await {
        if warnings.is_due() {
            let error = chain(&*error);
            tracing::warn!(shard = %group.name(), error, "cannot get a snapshot; starting again");
        }
        sleep(backoff).await;
        backoff = BACKOFF_MAX.min(2 * backoff);
    }
}

/// Fetches a snapshot from the first node that delivers one, installs it, and replays the entries
/// that it lacks.
async fn try_replace_state(group: &Group) -> Result<(), BoxError> {
    let snapshot = transfer::from_any(sources(group), |node| fetch(group, node)).await?;

    // Each step returns whether entries are left to replay, or `None` if it has found the new state
    // damaged.
    let mut has_more = group.applier.run(|applier| applier.install(snapshot)).await?;
    while has_more == Some(true) {
        let log = group.log.clone();
        has_more = group.applier.run(move |applier| applier.replay(&log)).await?;
    }
    if has_more.is_none() {
        group.applier.run(Applier::persist_damage).await?;
        return Err("the new state is damaged as well; check the disk".into());
    }
    Ok(())
}

/// The live nodes, in the order in which they are asked for a snapshot. The leader comes first,
/// because it has the newest state. Non-members come last, in case the members have all changed
/// while this node was away.
fn sources(group: &Group) -> Vec<NodeId> {
    let members = group.members().all;
    let leader = group.live_leader();
    let mut paths = Vec::from_iter(group.liveness.peers().paths());
    paths.sort_by_key(|(node, path)| {
        (Some(*node) != leader, !members.contains(node), path.round_trip)
    });
    paths.into_iter().map(|(node, _)| node).collect()
}

/// Copies the state of `source` to this disk, without installing it. Deletes the old state first if
/// the disk cannot hold both.
async fn fetch(group: &Group, source: NodeId) -> Result<StagedSnapshot, BoxError> {
    let open = |purpose| Transfer::open(&group.pool, source, group.id, needed(group), purpose);
    let attempt = async {
        let old_bytes = delete_outdated(group).await?;
        let mut transfer = open(Purpose::Copy).await?;
        let reservation = reserve(group, transfer.bytes, old_bytes)?;

        let lacks_room_for_both = reservation.as_ref().is_some_and(|space| !space.fits_beside_old);
        if lacks_room_for_both && old_bytes > 0 && has_records(group)? {
            tracing::info!(
                shard = %group.name(),
                from = source.0,
                "the source of a snapshot verifies its records first, and sends few bytes meanwhile"
            );
            // Verify the source before deleting anything. If it is damaged, the old state may be
            // the best copy that is left.
            open(Purpose::Verify).await?.verify().await?;
            delete_state(group).await?;
            transfer = open(Purpose::Copy).await?;
        }

        let applied = transfer.header.applied;
        tokio::select! {
            biased;
            staged = transfer.copy(&group.blocking, &group.store, reservation.as_ref()) => staged,
            () = purged_beyond(group, applied) => Err("the entries after the snapshot are purged".into()),
        }
    };

    tokio::select! {
        biased;
        staged = attempt => staged,
        () = source_lost(group, source) => Err(format!("node {source} no longer answers").into()),
    }
}

/// Reserves disk space for a copy of `bytes`. The membership group needs no reservation: its state
/// is one small record, which even a node with a full disk must have.
fn reserve(group: &Group, bytes: u64, old_bytes: u64) -> Result<Option<Reservation<'_>>, String> {
    if group.id == MEMBERSHIP_GROUP {
        return Ok(None);
    }
    let reservation = group.replica.space.reserve(group.id, bytes, old_bytes);
    group.replica.lacks_room.store(reservation.is_none(), Ordering::Relaxed);
    reservation.map(Some).ok_or_else(|| format!("the disk has no room for a copy of {bytes} bytes"))
}

/// Whether the replica has records on disk, even unreadable ones.
fn has_records(group: &Group) -> Result<bool, BoxError> {
    Ok(read_header(&group.store)?.checksum_at().is_some() || group.store.has_outdated())
}

/// Deletes the replica's records, and waits until no view keeps their files.
async fn delete_state(group: &Group) -> Result<(), BoxError> {
    let shard = group.name();
    tracing::warn!(%shard, "deleting a replica's old state to make room for a snapshot");
    group.applier.run(Applier::delete_state).await?;

    let warnings = Throttle::default();
    loop {
        delete_outdated(group).await?;
        if !group.store.has_outdated() {
            return Ok(());
        }
        if warnings.is_due() {
            tracing::warn!(%shard, "a snapshot waits for a backup that reads the old state");
        }
        sleep(RETRY_PAUSE).await;
    }
}

/// Deletes replaced states and what earlier attempts have left. Returns the bytes that remain.
async fn delete_outdated(group: &Group) -> Result<u64, BoxError> {
    let store = group.store.clone();
    let delete = move || store.delete_outdated().and_then(|()| store.disk_bytes());
    Ok(group.blocking.run(delete).await??)
}

/// Completes when a snapshot that ends at `applied` has become useless, because entries after it
/// are purged.
async fn purged_beyond(group: &Group, applied: Option<LogId>) {
    while needed(group) <= applied {
        sleep(RETRY_PAUSE).await;
    }
}

/// Completes when a transfer that begins now should give up on its `source` and try another member.
///
/// While the source is down, the shard may be unavailable until this replica has a state. But
/// starting again loses the time that the transfer has already run. So the source gets that much
/// time to come back, and at least [`Group::outage_after`]. If no member answers, this node is
/// probably cut off itself, and the transfer can continue afterwards.
async fn source_lost(group: &Group, source: NodeId) {
    let began = Instant::now();
    let is_alive = |node| node != group.me && group.liveness.peers().is_alive(node);
    loop {
        // A new replica knows no members yet.
        let mut members = group.members().all.into_iter().chain(group.live_leader());
        let can_switch = !is_alive(source) && members.any(is_alive);
        let silence = group.liveness.peers().silent_for(source);
        let transfer_time = began.elapsed().saturating_sub(silence);
        if can_switch && silence > transfer_time.max(group.outage_after()) {
            return;
        }
        sleep(RETRY_PAUSE).await;
    }
}
