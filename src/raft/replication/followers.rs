//! What a leader learns about its followers, in addition to what openraft tracks.
//!
//! A new leader does not know how much of its log a follower has, and openraft finds out by a binary search. That takes
//! a round trip for each step, so between continents a long log would add seconds to a failover. But a voter reports
//! its last log id when it grants its vote, and from then on rejects entries from earlier leaders. So this module
//! answers openraft's probes for entries up to that id locally, without an RPC.

use std::collections::BTreeMap;

use oncekey_types::NodeId;
use openraft::raft::{AppendEntriesRequest, AppendEntriesResponse, VoteRequest, VoteResponse};
use parking_lot::Mutex;

use crate::replication::types::{LogId, TypeConfig, Vote};

const FAILURE_MAX_CHARS: usize = 200;

#[derive(Default)]
pub(crate) struct Followers(Mutex<BTreeMap<NodeId, Follower>>);

#[derive(Default)]
struct Follower {
    granted: Option<GrantedVote>,
    /// Why the last append with entries failed, if it did.
    failure: Option<String>,
}

/// A vote that a follower granted to this node.
#[derive(Clone, Copy)]
struct GrantedVote {
    vote: Vote,
    /// The last entry that both nodes had at the time of the vote.
    last_shared: LogId,
}

impl Followers {
    pub(super) fn note_vote(
        &self,
        voter: NodeId,
        request: &VoteRequest<TypeConfig>,
        response: &VoteResponse<TypeConfig>,
    ) {
        // Two logs that end with entries of the same leader are the same up to the end of the shorter one.
        let is_in_own_log = |theirs: &LogId| {
            request
                .last_log_id
                .is_some_and(|own| own.leader_id == theirs.leader_id && own >= *theirs)
        };
        let is_granted = response.vote_granted && response.vote == request.vote;
        let shared = response.last_log_id.filter(|last| is_granted && is_in_own_log(last));
        let granted = shared.map(|last_shared| GrantedVote { vote: request.vote, last_shared });
        self.0.lock().insert(voter, Follower { granted, failure: None });
    }

    /// Removes from `append` the entries that `follower` is known to have. Returns true if that removed all of them.
    pub(super) fn skip_known(
        &self,
        follower: NodeId,
        append: &mut AppendEntriesRequest<TypeConfig>,
    ) -> bool {
        // openraft treats every response as an acknowledgement of leadership. Once this leader has committed an entry
        // of its own term, it relies on those to report how fresh its replica is, so responses must be real from then
        // on.
        if append.leader_commit.is_some_and(|entry| entry.leader_id == append.vote.leader_id) {
            return false;
        }
        let granted = self.0.lock().get(&follower).and_then(|follower| follower.granted);
        let granted = granted.filter(|granted| granted.vote.leader_id == append.vote.leader_id);
        let Some(GrantedVote { last_shared, .. }) = granted else { return false };
        let known = append.entries.partition_point(|entry| entry.log_id.index <= last_shared.index);
        if known == 0 {
            return false;
        }
        append.prev_log_id = Some(append.entries[known - 1].log_id);
        append.entries.drain(..known);
        append.entries.is_empty()
    }

    /// Notes the result of an append with entries. After a conflict, nothing is known about the follower's log.
    pub(super) fn note_append(
        &self,
        follower: NodeId,
        result: Result<&AppendEntriesResponse<TypeConfig>, String>,
    ) {
        let mut followers = self.0.lock();
        let follower = followers.entry(follower).or_default();
        if result.as_ref().is_ok_and(|response| !response.is_success()) {
            follower.granted = None;
        }
        // The follower may have written the message, which goes into this node's log and reports.
        let printable = |message: String| message.escape_debug().take(FAILURE_MAX_CHARS).collect();
        follower.failure = result.err().map(printable);
    }

    /// Notes that `follower` is fetching a snapshot. It gets no entries meanwhile, so nothing else would clear the failure
    /// of an append from before, such as the one that its crash cut off.
    pub(super) fn note_fetching_snapshot(&self, follower: NodeId) {
        self.0.lock().entry(follower).or_default().failure = None;
    }

    /// Why `follower` did not accept the last entries that this node sent, if it did not.
    pub(crate) fn failure(&self, follower: NodeId) -> Option<String> {
        self.0.lock().get(&follower)?.failure.clone()
    }
}

#[cfg(test)]
mod tests {
    use openraft::{EntryPayload, vote::leader_id_adv::LeaderId};

    use super::*;
    use crate::replication::types::Entry;

    fn id(term: u64, index: u64) -> LogId {
        LogId { leader_id: LeaderId { term, node_id: NodeId(1) }, index }
    }

    #[derive(Clone, Copy, PartialEq)]
    enum VoteResult {
        Granted,
        Denied,
    }

    #[derive(Clone, Copy, PartialEq, Debug)]
    struct Remainder {
        is_done: bool,
        prev_index: Option<u64>,
        entries: usize,
    }

    /// What remains of an append of the entries 5 to 9 in `term`, after a voter with the last entry `theirs` has
    /// answered this node's request in term 3.
    fn remainder(theirs: LogId, result: VoteResult, term: u64) -> Remainder {
        let followers = Followers::default();
        let vote = Vote::new(3, NodeId(2));
        let request = VoteRequest::new(vote, Some(id(2, 20)));
        followers.note_vote(
            NodeId(7),
            &request,
            &VoteResponse::new(vote, Some(theirs), result == VoteResult::Granted),
        );
        let entry = |index| Entry { log_id: id(2, index), payload: EntryPayload::Blank };
        let mut append = AppendEntriesRequest {
            vote: Vote::new_committed(term, NodeId(2)),
            prev_log_id: Some(id(2, 4)),
            entries: (5..=9).map(entry).collect(),
            leader_commit: None,
        };
        let is_done = followers.skip_known(NodeId(7), &mut append);
        Remainder {
            is_done,
            prev_index: append.prev_log_id.map(|prev| prev.index),
            entries: append.entries.len(),
        }
    }

    #[test]
    fn only_entries_that_a_voter_had_when_it_elected_this_leader_are_skipped() {
        assert_eq!(
            remainder(id(2, 15), VoteResult::Granted, 3),
            Remainder { is_done: true, prev_index: Some(9), entries: 0 }
        );
        assert_eq!(
            remainder(id(2, 7), VoteResult::Granted, 3),
            Remainder { is_done: false, prev_index: Some(7), entries: 2 }
        );
        let untouched = Remainder { is_done: false, prev_index: Some(4), entries: 5 };
        assert_eq!(remainder(id(2, 3), VoteResult::Granted, 3), untouched);
        assert_eq!(
            remainder(id(1, 15), VoteResult::Granted, 3),
            untouched,
            "its entries are another leader's"
        );
        assert_eq!(
            remainder(id(2, 15), VoteResult::Denied, 3),
            untouched,
            "it may still follow an earlier leader"
        );
        assert_eq!(
            remainder(id(2, 15), VoteResult::Granted, 4),
            untouched,
            "that was another election"
        );
    }
}
