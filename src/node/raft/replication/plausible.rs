//! Checks what a leader sends before openraft sees it.
//!
//! These are assertions against a bug, bad memory or a rolled-back disk on the leader. openraft
//! panics at log ids that contradict each other, and a committed entry that cannot be decoded would
//! stop every replica at every start. A refusal keeps such a fault on one node.

use oncekey_state_machine::{ClusterVersion, codec::entry};
use oncekey_types::ShardId;
use openraft::{EntryPayload, raft::AppendEntriesRequest};

use crate::{
    cluster::state::{self, MEMBERSHIP_GROUP},
    replication::{
        codec,
        types::{Entry, LogId, TypeConfig, Vote},
    },
};

/// Checks an append to `group`. Its log ids must be consistent with each other, with the leader's
/// vote, and with the last `applied` entry. Its entries must decode, and must not need a higher
/// cluster version than the one that this node has `pinned`.
pub(crate) fn check_append(
    group: ShardId,
    rpc: &AppendEntriesRequest<TypeConfig>,
    applied: Option<LogId>,
    pinned: ClusterVersion,
) -> Result<(), String> {
    check_log_id(rpc.prev_log_id, &rpc.vote, applied)?;

    let mut previous = rpc.prev_log_id;
    for entry in &rpc.entries {
        let log_id = entry.log_id;
        let next = previous.map_or(Some(0), |previous| previous.index.checked_add(1));
        let is_consecutive = Some(log_id.index) == next;
        let goes_backwards = Some(log_id) < previous;
        if !is_consecutive || goes_backwards {
            return Err(format!("entry {log_id} does not follow the previous entry"));
        }

        check_log_id(Some(log_id), &rpc.vote, applied)?;
        check_payload(group, entry, pinned)
            .map_err(|why| format!("entry {log_id} is invalid: {why}"))?;
        previous = Some(log_id);
    }
    Ok(())
}

/// Refuses a log id that the leader of `vote` cannot have, or that contradicts the last `applied`
/// entry.
pub(crate) fn check_log_id(
    log_id: Option<LogId>,
    vote: &Vote,
    applied: Option<LogId>,
) -> Result<(), String> {
    let Some(log_id) = log_id else { return Ok(()) };

    // Log ids order by leader first. So a greater id at an index that we have already applied would
    // overwrite a committed entry.
    let replaces_applied =
        Some(log_id) > applied && applied.is_some_and(|applied| log_id.index <= applied.index);
    let is_from_later_leader = log_id.leader_id > vote.leader_id;
    if is_from_later_leader || replaces_applied {
        return Err(format!("the log cannot have an entry {log_id}"));
    }
    Ok(())
}

fn check_payload(group: ShardId, entry: &Entry, pinned: ClusterVersion) -> Result<(), String> {
    match &entry.payload {
        EntryPayload::Blank | EntryPayload::Membership(_) => Ok(()),
        EntryPayload::Normal(proposal) if group == MEMBERSHIP_GROUP => {
            codec::decode::<state::ClusterCommand>(&proposal.0)
                .map_err(|error| error.to_string())?;
            Ok(())
        }
        EntryPayload::Normal(proposal) => {
            let version = entry::decode(&proposal.0).map_err(|error| error.to_string())?.version;
            if version > pinned {
                return Err(format!(
                    "it has cluster version {version}, but this node has only {pinned}"
                ));
            }
            Ok(())
        }
    }
}

#[cfg(test)]
mod tests {
    use oncekey_types::NodeId;
    use openraft::vote::leader_id_adv::LeaderId;

    use super::*;
    use crate::replication::types::Proposal;

    fn log_id(term: u64, index: u64) -> LogId {
        LogId::new(LeaderId { term, node_id: NodeId(3) }, index)
    }

    /// The result of an append in term 7, after entry 5, to a node that has applied entry 5.
    fn append(entries: Vec<Entry>) -> Result<(), String> {
        let rpc = AppendEntriesRequest {
            vote: Vote::new_committed(7, NodeId(3)),
            prev_log_id: Some(log_id(6, 5)),
            entries,
            leader_commit: None,
        };
        check_append(ShardId(0), &rpc, Some(log_id(6, 5)), ClusterVersion::FIRST)
    }

    fn blank(term: u64, index: u64) -> Entry {
        Entry { log_id: log_id(term, index), payload: EntryPayload::Blank }
    }

    #[test]
    fn only_entries_that_a_leader_can_send_reach_the_log() {
        assert_eq!(append(vec![blank(6, 6), blank(7, 7)]), Ok(()));
        append(vec![blank(7, 7)]).unwrap_err();
        append(vec![blank(7, 6), blank(6, 7)]).unwrap_err();
        append(vec![blank(8, 6)]).unwrap_err();
        append(vec![blank(7, 5)]).unwrap_err();
        let payload = EntryPayload::Normal(Proposal(vec![1, 255, 255].into(), Vec::new()));
        append(vec![Entry { log_id: log_id(7, 6), payload }]).unwrap_err();
    }

    #[test]
    fn nothing_replaces_an_applied_entry() {
        let vote = Vote::new_committed(7, NodeId(3));
        let applied = Some(log_id(6, 5));
        assert_eq!(check_log_id(Some(log_id(5, 2)), &vote, applied), Ok(()));
        check_log_id(Some(log_id(7, 2)), &vote, applied).unwrap_err();
        check_log_id(Some(log_id(7, 5)), &vote, applied).unwrap_err();
    }

    #[test]
    fn an_entry_of_a_version_that_the_node_has_not_pinned_is_refused() {
        let append_with = |version| {
            let now = oncekey_types::TimestampMs(1);
            let (_, bytes) =
                entry::Commands::default().encode(now, now, Default::default(), version);
            let payload = EntryPayload::Normal(Proposal(bytes.into(), Vec::new()));
            append(vec![Entry { log_id: log_id(7, 6), payload }])
        };
        assert_eq!(append_with(ClusterVersion::FIRST), Ok(()));
        append_with(ClusterVersion(2)).unwrap_err();
    }
}
