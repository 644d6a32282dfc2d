//! Gives a group a state that Raft can start with.
//!
//! To start, Raft needs the header of a state, which has the applied index and the members, and it
//! needs all later entries in the log. If the state is lost, unreadable or too old for that, the
//! node borrows only the header from another node. The group then starts as damaged: it votes and
//! appends, and gets its records in the background (`repair/snapshots.rs`). So a long transfer does
//! not keep the node's other groups waiting.

use oncekey_storage::state::ShardStore;
use oncekey_types::{NodeId, ShardId};
use tokio::time::sleep;

use crate::{
    cluster::state::{MEMBERSHIP_GROUP, group_name},
    environment::{
        fault::{BoxError, FaultSink, chain},
        throttle::Throttle,
    },
    node::{config::NodeConfig, disk::OpenedDisk},
    replication::{
        codec::StateHeader,
        outgoing::Purpose,
        records::{self, read_header},
        transfer::{self, Transfer},
        types::LogId,
    },
    transport::pool::PeerPool,
};

/// Opens the state of `group`, whose log begins after the entry `purged`. Also returns the header
/// for Raft.
pub(crate) async fn open_state(
    config: &NodeConfig,
    disk: &OpenedDisk,
    pool: &PeerPool,
    faults: &FaultSink,
    group: ShardId,
    purged: Option<LogId>,
) -> Result<(ShardStore, StateHeader), BoxError> {
    let blocking = &config.environment.blocking;
    let integrity = disk.integrity.of(group);
    let engine = disk.engine.clone();
    let store = blocking.run(move || engine.shard(group)).await??;
    let mut header = read_header(&store)?;
    pool.known_members.add_from_raft(header.membership.nodes());

    let unreadable = store.unreadable().map(|error| error.to_string());
    if header.applied < purged {
        // There is a gap between the state and the log, which only another node can fill.
        let reason =
            unreadable.as_deref().unwrap_or("the state on disk is older than the purged log");
        // A stored header without an applied entry means that the state was deleted on purpose.
        if header.applied.is_none() && store.header().is_some() {
            integrity.mark_deleted();
        } else {
            integrity.mark_damaged(reason);
        }

        if disk.identity.known_peers().is_empty() {
            let advice = "no other node has a copy, so restore a backup (docs/operate/recovery.md)";
            return Err(format!("{reason}; {advice}").into());
        }

        let open = |node| Transfer::open(pool, node, group, purged, Purpose::Copy);
        if group == MEMBERSHIP_GROUP {
            // Fetch the whole state now. It is one small record, and without it the node does not
            // know its shards.
            let store = &store;
            let fetch = |node| async move { open(node).await?.copy(blocking, store, None).await };
            let fetched = ask_until_answered(pool, faults, group, fetch).await?;
            header = fetched.header.clone();
            blocking.run(move || fetched.install()).await??;
            integrity.mark_replaced();
        } else {
            header = ask_until_answered(pool, faults, group, open).await?.header;
        }
    } else if let Some(reason) = unreadable {
        // The state is unreadable, but the log has all entries that are needed to rebuild it. So
        // the damage is recorded, and counts as repaired at once.
        integrity.mark_damaged(&reason);
        tracing::info!(shard = %group_name(group), "the log is complete, so it rebuilds the replica");
        integrity.mark_replaced();
    } else if header.is_suspect || !config.engine.detects_damage() {
        tracing::info!(shard = %group_name(group), "verifying all records of a replica");
        let store = store.clone();
        if let Err(error) = blocking.run(move || records::verify(&store.view()?)).await? {
            integrity.report(&*error)?;
        }
    }
    Ok((store, header))
}

/// Makes an `attempt` with every known node in turn, until one succeeds or this node stops.
async fn ask_until_answered<T, F: Future<Output = Result<T, BoxError>>>(
    pool: &PeerPool,
    faults: &FaultSink,
    group: ShardId,
    attempt: impl Fn(NodeId) -> F,
) -> Result<T, BoxError> {
    let warnings = Throttle::default();
    loop {
        let nodes = pool.others().into_keys().collect();
        match transfer::from_any(nodes, &attempt).await {
            Ok(answer) => return Ok(answer),
            Err(error) if warnings.is_due() => tracing::warn!(
                shard = %group_name(group),
                error = chain(&*error),
                "this node starts when another one offers it an intact replica"
            ),
            Err(_) => {}
        }

        if let Some(fault) = faults.current() {
            return Err(fault.into());
        }
        sleep(transfer::RETRY_PAUSE).await;
    }
}
