//! The members that this node knows: the nodes that it connects to and serves.
//!
//! A certificate authenticates a node; the membership group authorizes it. This node reads its own
//! replica of the membership. While that is empty, the members are the nodes with which an operator
//! formed the cluster.
//!
//! The replica may lag, and may not know the group's current leader yet. So two more sources add
//! members, and never remove one: the Raft memberships of this node's shards, and members with a
//! newer revision of the membership.
//!
//! No node becomes a member by its own claim, nor by that of a single other node: it must have
//! connected to this node, and a member with another certificate must name it with the same addresses. The exception is
//! a joining node, which trusts the members that it asks until its own replica shows that it is admitted. A removed
//! node is not a member, whatever the other sources say.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::atomic::{AtomicU64, Ordering},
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
    /// The node is a member. Its incarnation is known once the membership group has recorded it.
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
    /// Unknown nodes that have connected, with the addresses that they named.
    unknown: Mutex<BTreeMap<NodeId, Member>>,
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
    /// The node connected to this one, and another member with this revision of the membership confirmed it.
    OtherMember { revision: u64 },
    /// The membership, with this address.
    Membership(Member),
}

impl KnownMembers {
    pub(crate) fn new(me: NodeId, initial: Option<&InitialMembers>) -> Self {
        let known_members = Self {
            me,
            known: RwLock::default(),
            changes: AtomicU64::new(1),
            unknown: Mutex::default(),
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

    /// Adds the members that appear in a majority of the `lists`, which are the replies to this node's join requests.
    pub(crate) fn add_from_join(&self, lists: &[&MemberList]) {
        for (node, member) in lists.iter().flat_map(|list| &list.members) {
            let same = lists.iter().filter(|list| list.members.get(node) == Some(member));
            if 2 * same.count() > lists.len() && member.check().is_ok() {
                self.add(*node, member, None, Source::JoinReply);
            }
        }
    }

    /// Adds those of the `unknown` nodes that the member `peer` names in its `list`.
    pub(crate) fn add_from_peer(
        &self,
        peer: NodeId,
        list: &MemberList,
        unknown: &BTreeMap<NodeId, Member>,
    ) {
        let revision = list.revision;
        if self.known.read().revision >= revision {
            return;
        }
        // The peer may have been removed since it replied.
        if self.member(peer).is_none() {
            return;
        }
        for (node, member) in unknown {
            // A certificate is valid for all ids of its place. A member could otherwise confirm more ids for itself,
            // and would be served under them even after its removal.
            if node.place() == peer.place() {
                continue;
            }
            if list.members.get(node) == Some(member) {
                self.add(*node, member, None, Source::OtherMember { revision });
            }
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
        // A removed member may have confirmed nodes with a false revision, and those may have confirmed others. So a
        // removal ends all confirmations, and real members are confirmed again when they reconnect.
        let has_removed_node = *removed != state.removed;
        removed.clone_from(&state.removed);
        nodes.retain(|node, entry| {
            let is_kept = match entry.source {
                Source::Initial | Source::Membership(_) => false,
                Source::Shard => true,
                Source::JoinReply => !state.admits(self.me),
                Source::OtherMember { revision } => revision > state.revision && !has_removed_node,
            };
            !removed.contains(node) && (is_kept || state.admits(*node))
        });
        for (node, decided) in state.nodes.iter().filter(|(_, node)| node.is_admitted()) {
            let incarnation = Some(decided.incarnation);
            let source = Source::Membership(decided.member.clone());
            let member = match nodes.remove(node) {
                // The node may have greeted with a newer address since.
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

    /// Changes whenever open connections must be checked again.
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

    /// Whether `node` is a member with `incarnation`.
    pub(crate) fn admits(&self, node: NodeId, incarnation: Incarnation) -> bool {
        let MemberLookup::Member(decided) = self.lookup(node) else { return false };
        decided.is_none_or(|decided| decided == incarnation)
    }

    pub(crate) fn is_member(&self) -> bool {
        matches!(self.lookup(self.me), MemberLookup::Member(_))
    }

    /// Whether this node knows its membership from a better source than a reply to its join request, which a single
    /// node can forge.
    pub(crate) fn is_confirmed(&self) -> bool {
        let known = self.known.read();
        let own = known.nodes.get(&self.me);
        known.removed.contains(&self.me)
            || own.is_some_and(|entry| !matches!(entry.source, Source::JoinReply))
    }

    /// Whether this node was removed, according to its replica of the membership. That replica may have come from a
    /// member that only claims to be the leader.
    pub(crate) fn is_removed(&self) -> bool {
        self.lookup(self.me) == MemberLookup::Removed
    }

    pub(crate) fn member(&self, node: NodeId) -> Option<Member> {
        self.known.read().nodes.get(&node).map(|entry| entry.member.clone())
    }

    /// The other members. Empty until this node is a member itself, because they would refuse it.
    pub(crate) fn others(&self) -> BTreeMap<NodeId, Member> {
        let known = self.known.read();
        if !known.nodes.contains_key(&self.me) && !known.removed.contains(&self.me) {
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

    pub(crate) fn note_unknown_node(&self, node: NodeId, member: &Member) {
        let mut unknown = self.unknown.lock();
        if unknown.len() < limits::NODES_MAX {
            unknown.insert(node, member.clone());
        }
    }

    /// The unknown nodes that connected since the last call.
    pub(crate) fn take_unknown_nodes(&self) -> BTreeMap<NodeId, Member> {
        std::mem::take(&mut self.unknown.lock())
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
    fn a_member_invents_no_others() {
        let members = KnownMembers::new(NodeId(1), None);
        members.update(&state(&[1, 2, 3]));
        members.note_unknown_node(NodeId(4), &member(4));
        members.note_unknown_node(NodeId(5), &member(5));
        let unknown = members.take_unknown_nodes();
        let mut named = list(u64::MAX, &[1, 2, 3, 4, 5, 6, 7]);
        named.members.insert(NodeId(5), member(55));
        members.add_from_peer(NodeId(3), &named, &unknown);
        assert_eq!(known(&members), [1, 2, 3, 4], "5 has another address, 6 and 7 never connected");
        assert_eq!(members.take_unknown_nodes(), BTreeMap::new());
    }

    #[test]
    fn a_member_cannot_confirm_another_id_of_its_own_certificate() {
        let members = KnownMembers::new(NodeId(1), None);
        members.update(&state(&[1, 2, 3]));
        members.note_unknown_node(NodeId(1003), &member(1003));
        let unknown = members.take_unknown_nodes();
        let named = list(u64::MAX, &[1, 2, 3, 1003]);
        members.add_from_peer(NodeId(3), &named, &unknown);
        assert_eq!(known(&members), [1, 2, 3]);
        members.add_from_peer(NodeId(2), &named, &unknown);
        assert_eq!(known(&members), [1, 2, 3, 1003]);
    }

    #[test]
    fn the_nodes_that_a_member_has_confirmed_go_when_it_is_removed() {
        let members = KnownMembers::new(NodeId(1), None);
        members.update(&state(&[1, 2, 3]));
        let unknown = BTreeMap::from([(NodeId(9), member(9))]);
        let named = list(u64::MAX, &[1, 2, 3, 9]);
        members.add_from_peer(NodeId(3), &named, &unknown);
        members.update(&state(&[1, 2, 3]));
        assert_eq!(known(&members), [1, 2, 3, 9]);
        members.update(&ClusterState { removed: [NodeId(3)].into(), ..state(&[1, 2]) });
        assert_eq!(known(&members), [1, 2]);
        members.add_from_peer(NodeId(3), &named, &unknown);
        assert_eq!(known(&members), [1, 2], "its reply is late");
    }

    #[test]
    fn members_that_were_invented_for_a_joining_node_go_when_it_has_the_membership() {
        let members = KnownMembers::new(NodeId(4), None);
        let mut named = list(u64::MAX, &[1, 2, 3, 4, 6]);
        let unprintable = Member { peer: "\n".to_owned(), ..member(7) };
        named.members.insert(NodeId(7), unprintable);
        members.add_from_join(&[&named, &list(1, &[9]), &named]);
        assert_eq!(known(&members), [1, 2, 3, 4, 6]);
        members.update(&state(&[1, 2, 3]));
        assert_eq!(known(&members), [1, 2, 3, 4, 6], "the replica is from before it was admitted");
        assert!(members.is_member() && !members.is_confirmed());
        members.update(&state(&[1, 2, 3, 4]));
        assert_eq!(known(&members), [1, 2, 3, 4]);
        assert!(members.is_confirmed());
    }
}
