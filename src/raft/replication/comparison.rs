//! Compares the checksum of one replica with those that the voters had after the same entry.
//!
//! The node that wants to know asks the voters itself and counts their replies. So nobody relays a verdict, and the
//! leader's checksum counts no more than any other.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    time::Duration,
};

use futures_util::{StreamExt as _, stream::FuturesUnordered};
use oncekey_state_machine::Checksum;
use oncekey_types::{NodeId, ShardId};
use serde::{Deserialize, Serialize};

use crate::{
    replication::types::{StoredMembership, is_quorum},
    transport::pool::PeerPool,
};

/// How long an asked replica may take to reach the entry.
pub(crate) const APPLY_WAIT: Duration = Duration::from_secs(1);
const REPLY_TIMEOUT: Duration = Duration::from_secs(3);

/// The checksum of a state whose last entry has this index.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct ChecksumAt {
    pub(crate) index: u64,
    pub(crate) checksum: Checksum,
}

/// Asks a node for the checksum that its replica had after the same entry as the `subject`.
#[derive(Serialize, Deserialize)]
pub(crate) struct GetChecksum {
    pub(crate) group: ShardId,
    pub(crate) subject: ChecksumAt,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum ChecksumReply {
    Checksum(Checksum),
    Damaged,
    /// The replica has not reached the entry in time.
    Behind,
    /// The replica has no checksum from so long ago.
    Forgotten,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Verdict {
    /// A majority of the voters has the replica's checksum.
    Confirmed,
    /// A majority of at least two voters agrees on another checksum.
    Outvoted,
    /// There is no such majority, and some voter differs, or is damaged while no other one is about to answer.
    Disputed,
    /// Too few voters have answered, and none of them contradicts.
    Undecided,
}

pub(crate) struct Comparison {
    subject: ChecksumAt,
    /// The sets of voters; there are two while the voters change.
    quorums: Vec<BTreeSet<NodeId>>,
    replies: BTreeMap<NodeId, ChecksumReply>,
}

impl Comparison {
    /// Begins to compare the checksum `subject` of the replica on `node` with those of the voters in `members`.
    pub(crate) fn new(node: NodeId, subject: ChecksumAt, members: &StoredMembership) -> Self {
        let quorums = members.membership().get_joint_config().clone();
        let replies = BTreeMap::from([(node, ChecksumReply::Checksum(subject.checksum))]);
        Self { subject, quorums, replies }
    }

    /// Asks the voters of `group` that are `reachable` at once, until there is a majority or all have answered.
    pub(crate) async fn ask(
        mut self,
        pool: &PeerPool,
        group: ShardId,
        reachable: impl Fn(NodeId) -> bool,
    ) -> Self {
        let mut calls = FuturesUnordered::new();
        for voter in self.voters() {
            if reachable(voter) && !self.replies.contains_key(&voter) {
                let request = GetChecksum { group, subject: self.subject };
                calls.push(async move { (voter, pool.call(voter, request, REPLY_TIMEOUT).await) });
            }
        }
        while !self.is_decided()
            && let Some((voter, reply)) = calls.next().await
        {
            if let Ok(reply) = reply {
                self.replies.insert(voter, reply);
            }
        }
        self
    }

    pub(crate) fn verdict(&self) -> Verdict {
        let outvotes = |reply: ChecksumReply| {
            let votes = self.replies.values().filter(|other| **other == reply).count();
            // A single voter is a majority, but its word alone must not make a learner give up its state.
            self.differs(reply) && self.has_majority(reply) && votes >= 2
        };
        let replies = || self.replies.values().copied();
        if self.has_majority(ChecksumReply::Checksum(self.subject.checksum)) {
            Verdict::Confirmed
        } else if replies().any(outvotes) {
            Verdict::Outvoted
        } else if replies().any(|reply| self.differs(reply))
            || self.has(ChecksumReply::Damaged) && !self.has(ChecksumReply::Behind)
        {
            Verdict::Disputed
        } else {
            Verdict::Undecided
        }
    }

    /// Whether a voter has another checksum, and no majority outvotes it.
    pub(crate) fn is_contradicted(&self) -> bool {
        self.verdict() != Verdict::Confirmed
            && self.replies.values().any(|reply| self.differs(*reply))
    }

    /// Updates the voters that contradict the replica. One that has not answered stays what it was.
    pub(crate) fn update_dissenters(&self, dissenters: &mut BTreeSet<NodeId>) {
        if self.verdict() == Verdict::Confirmed {
            return dissenters.clear();
        }
        for (node, reply) in &self.replies {
            if self.differs(*reply) {
                dissenters.insert(*node);
            } else if matches!(reply, ChecksumReply::Checksum(_) | ChecksumReply::Damaged) {
                dissenters.remove(node);
            }
        }
    }

    /// Whether asking about the same entry again is the way to a majority. Voters that stay behind would never have
    /// reached the newest one.
    pub(crate) fn is_worth_repeating(&self) -> bool {
        !self.is_decided() && self.has(ChecksumReply::Behind) && !self.has(ChecksumReply::Forgotten)
    }

    fn is_decided(&self) -> bool {
        matches!(self.verdict(), Verdict::Confirmed | Verdict::Outvoted)
    }

    fn has(&self, reply: ChecksumReply) -> bool {
        self.replies.values().any(|other| *other == reply)
    }

    fn voters(&self) -> BTreeSet<NodeId> {
        self.quorums.iter().flatten().copied().collect()
    }

    fn has_majority(&self, reply: ChecksumReply) -> bool {
        !self.quorums.is_empty()
            && is_quorum(|voter| self.replies.get(&voter) == Some(&reply), &self.quorums)
    }

    fn differs(&self, reply: ChecksumReply) -> bool {
        matches!(reply, ChecksumReply::Checksum(other) if other != self.subject.checksum)
    }
}

impl fmt::Display for Comparison {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let describe = |voter: NodeId| match self.replies.get(&voter) {
            Some(reply) if self.differs(*reply) => format!("node {voter} differs"),
            Some(ChecksumReply::Checksum(_)) => format!("node {voter} agrees"),
            Some(ChecksumReply::Damaged) => format!("node {voter} is damaged"),
            Some(ChecksumReply::Behind) => format!("node {voter} is behind"),
            Some(ChecksumReply::Forgotten) => format!("node {voter} is ahead"),
            None => format!("node {voter} does not answer"),
        };
        f.write_str(&self.voters().into_iter().map(describe).collect::<Vec<_>>().join(", "))
    }
}

#[cfg(test)]
mod tests {
    use oncekey_state_machine::state::MemoryState;

    use super::*;

    /// The verdict on node 1. Each character is the reply of a node: a checksum, `!` for damaged, or `?` for behind.
    fn verdict(replies: &str, quorums: &[&[u64]]) -> Verdict {
        let checksum =
            |name| Checksum::of(&MemoryState::from_iter([(vec![6], vec![name])])).unwrap();
        let reply = |name| match name {
            b'!' => ChecksumReply::Damaged,
            b'?' => ChecksumReply::Behind,
            name => ChecksumReply::Checksum(checksum(name)),
        };
        let comparison = Comparison {
            subject: ChecksumAt { index: 1, checksum: checksum(b'a') },
            quorums: quorums.iter().map(|ids| ids.iter().copied().map(NodeId).collect()).collect(),
            replies: (1..).map(NodeId).zip(replies.bytes().map(reply)).collect(),
        };
        comparison.verdict()
    }

    #[test]
    fn only_a_majority_of_at_least_two_voters_condemns_a_replica() {
        for (replies, expected) in [
            ("aab", Verdict::Confirmed),
            ("abb", Verdict::Outvoted),
            ("abc", Verdict::Disputed),
            ("ab?", Verdict::Disputed),
            ("a!!", Verdict::Disputed),
            ("a!", Verdict::Disputed),
            ("a!?", Verdict::Undecided),
            ("a??", Verdict::Undecided),
        ] {
            assert_eq!(verdict(replies, &[&[1, 2, 3]]), expected, "{replies}");
        }
        assert_eq!(verdict("ab", &[&[2]]), Verdict::Disputed, "a learner of a single voter");
        assert_eq!(verdict("aa??", &[&[2, 3, 4]]), Verdict::Undecided, "a learner does not count");
        assert_eq!(verdict("abb??", &[&[1, 2, 3], &[3, 4, 5]]), Verdict::Disputed, "voters change");
    }
}
