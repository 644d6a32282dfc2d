//! Compares the checksum of one replica with those that the voters had after the same entry.
//!
//! Each replica asks the voters itself and counts their replies. So nobody relays a verdict, and
//! the leader's checksum counts no more than any other.
//!
//! A snapshot inherits the errors of the replica that it was taken from. Suppose that replica A has
//! diverged, and B is rebuilt from A while C is down. A and B now agree, and would later outvote C,
//! the only correct replica. So each replica remembers its [`Origin`], and a replica and its copies
//! together count as one *source*. Declaring a replica wrong takes a majority with at least two
//! sources. A copy becomes a source of its own once it is *corroborated*: either a second source
//! has had the same checksum, or every voter has.
//!
//! As long as no voter contradicts them, a replica and its copies can still confirm each other.
//! Otherwise the last intact replica could not bring its shard back into service.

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

/// How long a replica that is asked for its checksum may take to apply the entry in question.
pub(crate) const APPLY_WAIT: Duration = Duration::from_secs(1);
const REPLY_TIMEOUT: Duration = Duration::from_secs(3);

/// The checksum of a state whose last entry has this index.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct ChecksumAt {
    pub(crate) index: u64,
    pub(crate) checksum: Checksum,
}

/// Where a replica's state comes from.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) enum Origin {
    /// The replica has applied the whole log itself, or has been
    /// [corroborated](Comparison::is_corroborated).
    #[default]
    Independent,
    /// The replica was created from a snapshot of the given node, and has not been corroborated
    /// since.
    CopyOf(NodeId),
}

impl Origin {
    /// The node from which the state of the replica on `holder` originates.
    pub(crate) fn source(self, holder: NodeId) -> NodeId {
        match self {
            Self::Independent => holder,
            Self::CopyOf(source) => source,
        }
    }
}

/// Asks a node for the checksum that its replica had after the same entry as the `subject`.
#[derive(Serialize, Deserialize)]
pub(crate) struct GetChecksum {
    pub(crate) group: ShardId,
    pub(crate) subject: ChecksumAt,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum ChecksumReply {
    Checksum(Checksum, Origin),
    Damaged,
    /// The replica has not reached the entry in time.
    Behind,
    /// The replica is so far ahead that it no longer has the checksum for this entry.
    Ahead,
}

impl ChecksumReply {
    fn checksum(self) -> Option<Checksum> {
        match self {
            Self::Checksum(checksum, _) => Some(checksum),
            Self::Damaged | Self::Behind | Self::Ahead => None,
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Verdict {
    /// A majority of the voters has the replica's checksum. If that majority has only one source,
    /// this also requires that no voter disagrees.
    Confirmed,
    /// A majority of the voters, with at least two sources, agrees on another checksum.
    Outvoted,
    /// No checksum is confirmed, and waiting is unlikely to help. Either a voter has a different
    /// checksum, or a voter is damaged and no reply is `Behind` or `Ahead`.
    Disputed,
    /// Too few voters have answered, and none of them contradicts.
    Undecided,
}

/// The replies that have been collected about the checksum of one replica, the `subject`.
pub(crate) struct Comparison {
    subject: ChecksumAt,
    /// The sets of voters; there are two while the voters change.
    voter_sets: Vec<BTreeSet<NodeId>>,
    replies: BTreeMap<NodeId, ChecksumReply>,
}

impl Comparison {
    /// Begins to compare the checksum `subject` of the replica on `node` with those of the voters
    /// in `members`.
    pub(crate) fn new(
        node: NodeId,
        subject: ChecksumAt,
        origin: Origin,
        members: &StoredMembership,
    ) -> Self {
        let voter_sets = members.membership().get_joint_config().clone();
        let replies = BTreeMap::from([(node, ChecksumReply::Checksum(subject.checksum, origin))]);
        Self { subject, voter_sets, replies }
    }

    /// Asks all `reachable` voters of `group` concurrently. Returns when all have answered, or when
    /// no further reply can change the verdict.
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

        while !self.is_final()
            && let Some((voter, reply)) = calls.next().await
        {
            if let Ok(reply) = reply {
                self.replies.insert(voter, reply);
            }
        }
        self
    }

    pub(crate) fn verdict(&self) -> Verdict {
        let own = self.subject.checksum;
        // Outvoting takes two sources. Even if a group has only one voter, which is a majority by
        // itself, that voter's checksum must not make a learner give up its state.
        let outvotes = |other| other != own && self.has_majority(other) && self.sources(other) >= 2;
        // A voter that is behind or ahead may be intact, and may confirm us in a later comparison
        // at another index. So damaged voters cause a dispute only if there is no such voter.
        let lacks_intact_voters = self.has(ChecksumReply::Damaged)
            && !self.has(ChecksumReply::Behind)
            && !self.has(ChecksumReply::Ahead);

        if self.has_majority(own) && (self.is_corroborated() || !self.has_dissent()) {
            Verdict::Confirmed
        } else if self.replies.values().filter_map(|reply| reply.checksum()).any(outvotes) {
            Verdict::Outvoted
        } else if self.has_dissent() || lacks_intact_voters {
            Verdict::Disputed
        } else {
            Verdict::Undecided
        }
    }

    /// Whether a voter has another checksum, and the subject's checksum is not confirmed.
    pub(crate) fn is_contradicted(&self) -> bool {
        self.verdict() != Verdict::Confirmed && self.has_dissent()
    }

    /// Whether the replica's checksum is independently confirmed: two sources have it, or all
    /// voters do.
    pub(crate) fn is_corroborated(&self) -> bool {
        let own = self.subject.checksum;
        let is_unanimous = self.voters().into_iter().all(|voter| self.has_replied(voter, own));
        is_unanimous || self.sources(own) >= 2
    }

    /// Updates the voters that contradict the replica. A voter that has not replied keeps its
    /// previous status.
    pub(crate) fn update_dissenters(&self, dissenters: &mut BTreeSet<NodeId>) {
        if self.verdict() == Verdict::Confirmed {
            dissenters.clear();
            return;
        }

        for (node, reply) in &self.replies {
            if self.differs(*reply) {
                dissenters.insert(*node);
            } else if matches!(reply, ChecksumReply::Checksum(..) | ChecksumReply::Damaged) {
                dissenters.remove(node);
            }
        }
    }

    /// Whether to ask again about the same log index. A voter that always lags will reach this
    /// index eventually. If we moved on to our newest index each time, it would always reply
    /// `Behind`.
    pub(crate) fn is_worth_repeating(&self) -> bool {
        !self.is_decided() && self.has(ChecksumReply::Behind) && !self.has(ChecksumReply::Ahead)
    }

    fn is_decided(&self) -> bool {
        matches!(self.verdict(), Verdict::Confirmed | Verdict::Outvoted)
    }

    /// Whether the remaining replies need not be awaited.
    fn is_final(&self) -> bool {
        match self.verdict() {
            Verdict::Confirmed => self.is_corroborated(),
            Verdict::Outvoted => true,
            Verdict::Disputed | Verdict::Undecided => false,
        }
    }

    fn has(&self, reply: ChecksumReply) -> bool {
        self.replies.values().any(|other| *other == reply)
    }

    fn voters(&self) -> BTreeSet<NodeId> {
        self.voter_sets.iter().flatten().copied().collect()
    }

    fn has_replied(&self, node: NodeId, checksum: Checksum) -> bool {
        self.replies.get(&node).and_then(|reply| reply.checksum()) == Some(checksum)
    }

    fn has_majority(&self, checksum: Checksum) -> bool {
        !self.voter_sets.is_empty()
            && is_quorum(|voter| self.has_replied(voter, checksum), &self.voter_sets)
    }

    /// The number of independent sources that have this `checksum`. A replica and its copies count
    /// as one source.
    fn sources(&self, checksum: Checksum) -> usize {
        let sources = self.replies.iter().filter_map(|(node, reply)| match reply {
            ChecksumReply::Checksum(theirs, origin) if *theirs == checksum => {
                Some(origin.source(*node))
            }
            _ => None,
        });
        sources.collect::<BTreeSet<_>>().len()
    }

    fn has_dissent(&self) -> bool {
        self.replies.values().any(|reply| self.differs(*reply))
    }

    fn differs(&self, reply: ChecksumReply) -> bool {
        reply.checksum().is_some_and(|other| other != self.subject.checksum)
    }
}

impl fmt::Display for Comparison {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let describe = |voter: NodeId| match self.replies.get(&voter) {
            Some(reply @ ChecksumReply::Checksum(_, origin)) => {
                let opinion = if self.differs(*reply) { "differs" } else { "agrees" };
                match origin {
                    Origin::Independent => format!("node {voter} {opinion}"),
                    Origin::CopyOf(source) => {
                        format!("node {voter} (a copy of node {source}) {opinion}")
                    }
                }
            }
            Some(ChecksumReply::Damaged) => format!("node {voter} is damaged"),
            Some(ChecksumReply::Behind) => format!("node {voter} is behind"),
            Some(ChecksumReply::Ahead) => format!("node {voter} is ahead"),
            None => format!("node {voter} does not answer"),
        };
        f.write_str(&self.voters().into_iter().map(describe).collect::<Vec<_>>().join(", "))
    }
}

#[cfg(test)]
mod tests {
    use oncekey_state_machine::state::MemoryState;

    use super::*;

    /// The verdict on node 1. Each character is the reply of a node: a checksum, `!` for damaged,
    /// `?` for behind, or `>` for ahead. A capital letter is the checksum of a copy of node 2.
    fn verdict(replies: &str, voter_sets: &[&[u64]]) -> Verdict {
        let checksum =
            |name| Checksum::of(&MemoryState::from_iter([(vec![6], vec![name])])).unwrap();
        let reply = |name: u8| match name {
            b'!' => ChecksumReply::Damaged,
            b'?' => ChecksumReply::Behind,
            b'>' => ChecksumReply::Ahead,
            b'A'..=b'Z' => ChecksumReply::Checksum(
                checksum(name.to_ascii_lowercase()),
                Origin::CopyOf(NodeId(2)),
            ),
            _ => ChecksumReply::Checksum(checksum(name), Origin::Independent),
        };
        let comparison = Comparison {
            subject: ChecksumAt { index: 1, checksum: checksum(b'a') },
            voter_sets: voter_sets
                .iter()
                .map(|ids| ids.iter().copied().map(NodeId).collect())
                .collect(),
            replies: (1..).map(NodeId).zip(replies.bytes().map(reply)).collect(),
        };
        comparison.verdict()
    }

    #[test]
    fn only_a_majority_with_two_sources_outvotes_a_replica() {
        for (replies, expected) in [
            ("aab", Verdict::Confirmed),
            ("abb", Verdict::Outvoted),
            ("abc", Verdict::Disputed),
            ("ab?", Verdict::Disputed),
            ("a!!", Verdict::Disputed),
            ("a!", Verdict::Disputed),
            ("a!?", Verdict::Undecided),
            ("a!>", Verdict::Undecided),
            ("a??", Verdict::Undecided),
            ("abB", Verdict::Disputed),
            ("Aab", Verdict::Disputed),
            ("Aa?", Verdict::Confirmed),
            ("Aba", Verdict::Confirmed),
        ] {
            assert_eq!(verdict(replies, &[&[1, 2, 3]]), expected, "{replies}");
        }
        assert_eq!(verdict("ab", &[&[2]]), Verdict::Disputed, "a learner of a single voter");
        assert_eq!(verdict("aa??", &[&[2, 3, 4]]), Verdict::Undecided, "a learner does not count");
        assert_eq!(verdict("abb??", &[&[1, 2, 3], &[3, 4, 5]]), Verdict::Disputed, "voters change");
    }
}
