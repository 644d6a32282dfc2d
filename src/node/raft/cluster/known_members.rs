//! The members that this node knows: the nodes that it connects to and serves.
//!
//! Nodes serve only members. A certificate authenticates a node, but only the membership group
//! authorizes it. So the main source is this node's replica of the membership. While that is empty,
//! the members are the nodes with which an operator formed the cluster.
//!
//! The replica may lag. If it did not list the membership group's current leader yet, we would
//! refuse the very node that could bring it up to date. So two more sources add members, though
//! they never remove one:
//!
//! - The Raft configurations of this node's shards.
//! - The member list of a peer that has a newer revision of the membership. We must already know
//!   that peer as a member, or a second node must confirm its list (`membership/join.rs`).
//!
//! No node becomes a member by its own claim. A joining node uses the members in the reply to its
//! request, until its own replica shows that it is admitted. A removed node is not a member,
//! whatever the other sources say.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::atomic::{AtomicBool, AtomicU64, Ordering},
};

use oncekey_types::{NodeId, limits};
use parking_lot::{Mutex, RwLock};
use serde::{Deserialize, Serialize};

use crate::cluster::{
    initial_members::InitialMembers,
    member::{Incarnation, Member},
    not_a_member::NotAMember,
    state::ClusterState,
};

/// Whether a node is a member.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum MemberLookup {
    /// The node is a member. The value is the id of its disk, if we have that from the membership
    /// or from the list of initial members.
    Member(Option<Incarnation>),
    Removed,
    Unknown,
}

/// The members that a node knows, as it sends them to others.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct MemberList {
    /// The revision of the membership that it comes from.
    pub(crate) revision: u64,
    pub(crate) members: BTreeMap<NodeId, Member>,
}

pub(crate) struct KnownMembers {
    me: NodeId,
    known: RwLock<Known>,
    changes: AtomicU64,
    /// Whether an unknown node has connected, which may have been added in this node's absence.
    has_seen_unknown: AtomicBool,
    /// Why the members do not admit this node yet, if it has asked them.
    pub(crate) waiting: Mutex<Option<NotAMember>>,
}

#[derive(Default)]
struct Known {
    nodes: BTreeMap<NodeId, KnownMember>,
    removed: BTreeSet<NodeId>,
    /// The revision of this node's replica of the membership.
    revision: u64,
}

struct KnownMember {
    member: Member,
    incarnation: Option<Incarnation>,
    source: Source,
}

/// How this node learned of a member.
enum Source {
    /// The operator who formed the cluster.
    Initial,
    /// The Raft membership of a shard.
    Shard,
    /// The reply to this node's request to join.
    JoinReply,
    /// Another member, which had this revision of the membership.
    OtherMember { revision: u64 },
    /// This node's replica of the membership, which has recorded these addresses.
    Membership(Member),
}

impl KnownMembers {
    pub(crate) fn new(me: NodeId, initial: Option<&InitialMembers>) -> Self {
        let known_members = Self {
            me,
            known: RwLock::default(),
            changes: AtomicU64::new(1),
            has_seen_unknown: AtomicBool::default(),
            waiting: Mutex::default(),
        };
        if let Some(initial) = initial {
            known_members.add_initial(initial);
        }
        known_members
    }

    pub(crate) fn add_initial(&self, initial: &InitialMembers) {
        for (node, (member, incarnation)) in &initial.nodes {
            self.add(*node, member, Some(*incarnation), Source::Initial);
        }
    }

    /// Adds the members of a Raft group of this node.
    pub(crate) fn add_from_raft<'a>(
        &self,
        members: impl Iterator<Item = (&'a NodeId, &'a Member)>,
    ) {
        for (node, member) in members {
            self.add(*node, member, None, Source::Shard);
        }
    }

    /// Adds the members in the reply to this node's join request.
    pub(crate) fn add_from_join(&self, list: &MemberList) {
        for (node, member) in &list.members {
            self.add(*node, member, None, Source::JoinReply);
        }
    }

    /// Adds the members in another member's `list`, if that is newer than this node's replica.
    pub(crate) fn add_from_peer(&self, list: &MemberList) {
        let revision = list.revision;
        if self.known.read().revision >= revision {
            return;
        }

        for (node, member) in &list.members {
            self.add(*node, member, None, Source::OtherMember { revision });
        }
    }

    fn add(&self, node: NodeId, member: &Member, incarnation: Option<Incarnation>, source: Source) {
        let mut known = self.known.write();
        let is_new = !known.nodes.contains_key(&node) && !known.removed.contains(&node);
        if is_new && known.nodes.len() < limits::NODES_MAX {
            let member = member.clone();
            known.nodes.insert(node, KnownMember { member, incarnation, source });
            self.changes.fetch_add(1, Ordering::Release);
        }
    }

    /// Updates the members from `state`, this node's replica of the membership.
    pub(crate) fn update(&self, state: &ClusterState) {
        if state.cluster.is_none() {
            return;
        }

        let mut known = self.known.write();
        let Known { nodes, removed, revision } = &mut *known;
        *revision = state.revision;
        removed.clone_from(&state.removed);

        // Drop the nodes that `state` does not admit, unless we know them from a source that may be
        // newer than `state`.
        nodes.retain(|node, entry| {
            let may_be_newer = match entry.source {
                Source::Initial | Source::Membership(_) => false,
                Source::Shard => true,
                Source::JoinReply => !state.is_admitted(self.me),
                Source::OtherMember { revision } => revision > state.revision,
            };
            !removed.contains(node) && (may_be_newer || state.is_admitted(*node))
        });

        // Add or refresh the nodes that `state` admits.
        for (node, decided) in state.nodes.iter().filter(|(_, node)| node.is_admitted()) {
            let incarnation = Some(decided.incarnation);
            let source = Source::Membership(decided.member.clone());
            let member = match nodes.remove(node) {
                // If the address in the membership has not changed, keep the address that we
                // currently use. That may be a newer one, which the node has told us in a
                // handshake.
                Some(KnownMember { member, source: Source::Membership(before), .. })
                    if before == decided.member =>
                {
                    member
                }
                Some(_) | None => decided.member.clone(),
            };
            nodes.insert(*node, KnownMember { member, incarnation, source });
        }
        self.changes.fetch_add(1, Ordering::Release);
    }

    /// Notes the addresses that the member `node` has reported for itself.
    pub(crate) fn update_address(&self, node: NodeId, member: &Member) {
        if let Some(entry) = self.known.write().nodes.get_mut(&node) {
            member.clone_into(&mut entry.member);
        }
    }

    /// Notes that the member `node` was found at `address`.
    pub(crate) fn note_peer_address(&self, node: NodeId, address: &str) {
        if let Some(entry) = self.known.write().nodes.get_mut(&node) {
            address.clone_into(&mut entry.member.peer);
        }
    }

    /// A counter that increases whenever open connections must be checked again.
    pub(crate) fn changes(&self) -> u64 {
        self.changes.load(Ordering::Acquire)
    }

    /// Makes every open connection check again whether its peer is a member.
    pub(crate) fn recheck_connections(&self) {
        self.changes.fetch_add(1, Ordering::Release);
    }

    pub(crate) fn lookup(&self, node: NodeId) -> MemberLookup {
        let known = self.known.read();
        match known.nodes.get(&node) {
            _ if known.removed.contains(&node) => MemberLookup::Removed,
            Some(entry) => MemberLookup::Member(entry.incarnation),
            None => MemberLookup::Unknown,
        }
    }

    /// Whether `node` is a member, and no disk other than `incarnation` is recorded for it here.
    pub(crate) fn admits(&self, node: NodeId, incarnation: Incarnation) -> bool {
        let MemberLookup::Member(decided) = self.lookup(node) else { return false };
        decided.is_none_or(|decided| decided == incarnation)
    }

    pub(crate) fn is_member(&self) -> bool {
        matches!(self.lookup(self.me), MemberLookup::Member(_))
    }

    /// Whether this node knows for sure that it is a member, or that it was removed. A reply to its
    /// join request is not enough, because it may come from a member with stale knowledge.
    pub(crate) fn is_confirmed(&self) -> bool {
        let known = self.known.read();
        let own = known.nodes.get(&self.me);
        known.removed.contains(&self.me)
            || own.is_some_and(|entry| !matches!(entry.source, Source::JoinReply))
    }

    pub(crate) fn member(&self, node: NodeId) -> Option<Member> {
        self.known.read().nodes.get(&node).map(|entry| entry.member.clone())
    }

    /// The other members. Empty until this node is a member itself, because they would refuse it.
    pub(crate) fn others(&self) -> BTreeMap<NodeId, Member> {
        let known = self.known.read();
        if !known.nodes.contains_key(&self.me) {
            return BTreeMap::new();
        }
        let others = known.nodes.iter().filter(|(node, _)| **node != self.me);
        others.map(|(node, entry)| (*node, entry.member.clone())).collect()
    }

    pub(crate) fn member_list(&self) -> MemberList {
        let known = self.known.read();
        let members = known.nodes.iter().map(|(node, entry)| (*node, entry.member.clone()));
        MemberList { revision: known.revision, members: members.collect() }
    }

    pub(crate) fn note_unknown_node(&self) {
        self.has_seen_unknown.store(true, Ordering::Relaxed);
    }

    /// Whether an unknown node has connected since the last call.
    pub(crate) fn take_has_seen_unknown(&self) -> bool {
        self.has_seen_unknown.swap(false, Ordering::Relaxed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::state::{Cluster, MemberRecord, MemberState};

    fn member(port: u64) -> Member {
        Member { peer: format!("10.0.0.1:{port}"), public: format!("10.0.0.1:8{port}") }
    }

    fn list(revision: u64, nodes: &[u64]) -> MemberList {
        MemberList {
            revision,
            members: nodes.iter().map(|node| (NodeId(*node), member(*node))).collect(),
        }
    }

    /// The membership in its first revision.
    fn state(nodes: &[u64]) -> ClusterState {
        let node = |id: &u64| {
            let member_state = MemberState::Active;
            let incarnation = Incarnation(*id);
            (
                NodeId(*id),
                MemberRecord {
                    member_state,
                    member: member(*id),
                    incarnation,
                    info: None,
                    since: 0,
                },
            )
        };
        let cluster = Cluster { name: "test".to_owned(), id: 1, replicas: 3 };
        let nodes = nodes.iter().map(node).collect();
        ClusterState { cluster: Some(cluster), nodes, revision: 1, ..ClusterState::default() }
    }

    fn known(members: &KnownMembers) -> Vec<u64> {
        members.member_list().members.into_keys().map(|node| node.0).collect()
    }

    #[test]
    fn a_newer_list_adds_members_until_the_replica_has_caught_up() {
        let members = KnownMembers::new(NodeId(1), None);
        let own = ClusterState { removed: [NodeId(3)].into(), ..state(&[1, 2]) };
        members.update(&own);

        members.add_from_peer(&list(1, &[1, 2, 9]));
        assert_eq!(known(&members), [1, 2], "the list is not newer");

        members.add_from_peer(&list(5, &[1, 2, 3, 4, 1002]));
        members.update(&own);
        assert_eq!(known(&members), [1, 2, 4, 1002], "a removed node does not return");

        members.update(&ClusterState { revision: 6, ..state(&[1, 2, 4]) });
        assert_eq!(known(&members), [1, 2, 4]);
    }

    #[test]
    fn a_joining_node_uses_the_members_in_the_reply_until_it_has_the_membership() {
        let members = KnownMembers::new(NodeId(4), None);
        members.add_from_join(&list(5, &[1, 2, 3, 4, 6]));
        assert_eq!(known(&members), [1, 2, 3, 4, 6]);
        members.update(&state(&[1, 2, 3]));
        assert_eq!(known(&members), [1, 2, 3, 4, 6], "the replica is from before it was admitted");
        assert!(members.is_member() && !members.is_confirmed());
        members.update(&state(&[1, 2, 3, 4]));
        assert_eq!(known(&members), [1, 2, 3, 4]);
        assert!(members.is_confirmed());
    }
}
