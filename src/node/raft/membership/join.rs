//! How a node joins a cluster, and how it learns of new members while its replica of the membership
//! group is behind.
//!
//! Every second, a node that is not a member sends a join request to the addresses in its
//! configuration, and to the members that the replies list. So it reaches the leader of the
//! membership group, which records the node as joining. When an operator admits the node, the
//! members begin to serve it. Until then they answer only its join requests. While there is no
//! cluster at these addresses, an operator can form one.
//!
//! A cluster can also admit nodes by their certificate, without an operator. A node with a new disk
//! then replaces the member that had the same certificate, once that member is lost. The new disk
//! does not have the old member's Raft votes, so it must not vote under the same id, and gets a new
//! one. Ids that belong to one certificate have the same [*place*](NodeId::place).

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use futures_util::future::join_all;
use oncekey_types::NodeId;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use crate::{
    cluster::{
        exclusion::Exclusion,
        known_members::{MemberList, MemberLookup},
        member::{Announcement, Incarnation, NodeInfo},
        not_a_member::NotAMember,
        state::{ClusterCommand, ClusterRefusal, ClusterState},
        version::VersionRefusal,
    },
    environment::{Blocking, throttle::Throttle},
    membership::{group::MembershipGroup, upgrade},
    transport::{
        pool::{ListPeers, PeerPool},
        service::UnverifiedNode,
    },
};

const EVERY: Duration = Duration::from_secs(1);
const CALL_TIMEOUT: Duration = Duration::from_secs(2);
/// Minimum time between two log lines of a node that cannot take part in its cluster.
const LOG_EVERY: Duration = Duration::from_secs(60);
/// A node stops when it has been [refused](PeerPool::refused) for this long.
const REFUSED_MAX: Duration = Duration::from_secs(60);

/// Minimum time between two Raft entries that join requests cause in the membership group.
pub(crate) const JOIN_PAUSE: Duration = Duration::from_millis(50);

/// Asks to join the cluster.
#[derive(Serialize, Deserialize)]
pub(crate) struct Join(pub(crate) NodeInfo);

#[derive(Serialize, Deserialize)]
pub(crate) enum JoinReply {
    Members {
        /// Why the asking node is not admitted yet, or `None` if it is a member.
        not_a_member: Option<NotAMember>,
        members: MemberList,
    },
    Refused {
        why: Exclusion,
        /// The disk of the node that refuses.
        incarnation: Incarnation,
    },
}

/// The task that has this node join its cluster.
pub(crate) struct Joining {
    pub(crate) pool: Arc<PeerPool>,
    /// The addresses in `cluster.join`.
    pub(crate) addresses: BTreeSet<String>,
    pub(crate) info: NodeInfo,
    pub(crate) blocking: Blocking,
}

/// The replies to one round of join requests.
#[derive(Default)]
struct Replies {
    by: BTreeMap<NodeId, JoinReply>,
    /// Why addresses gave no reply.
    failures: BTreeMap<String, String>,
}

impl Replies {
    /// The peer addresses of the members that the replies list.
    fn members(&self) -> impl Iterator<Item = &String> {
        let lists = self.by.values().filter_map(|reply| match reply {
            JoinReply::Members { members, .. } => Some(members),
            JoinReply::Refused { .. } => None,
        });
        lists.flat_map(|list| list.members.values()).map(|member| &member.peer)
    }

    /// The member lists from those nodes that accept this node as a member.
    fn admissions(&self) -> impl Iterator<Item = &MemberList> {
        self.by.values().filter_map(|reply| match reply {
            JoinReply::Members { not_a_member: None, members } => Some(members),
            JoinReply::Members { .. } | JoinReply::Refused { .. } => None,
        })
    }

    fn refusals(&self) -> impl Iterator<Item = Exclusion> {
        self.by.values().filter_map(|reply| match reply {
            JoinReply::Refused { why, .. } => Some(*why),
            JoinReply::Members { .. } => None,
        })
    }
}

impl Joining {
    /// Whether a member refuses this node's id, because another disk has used it or because it was
    /// removed from the cluster.
    pub(crate) async fn is_id_used(&self) -> bool {
        let replies = self.ask_at(&self.addresses).await;
        replies.refusals().next().is_some()
    }

    /// Asks to join until this node is a confirmed member, and then looks up members that were
    /// added without its knowledge. Stops the node if the cluster keeps refusing it.
    pub(crate) async fn run(self) {
        let mut ticks = self.pool.ticks.every(EVERY);
        let waiting_log = Throttle::every(LOG_EVERY);
        let isolated_log = Throttle::every(LOG_EVERY);
        let mut refused_since = None;

        loop {
            ticks.tick().await;
            let known_members = &self.pool.known_members;
            if !known_members.is_confirmed() {
                self.ask_to_join(&waiting_log).await;
            }

            match self.pool.refused() {
                None => refused_since = None,
                Some(why) => {
                    let since: Instant = *refused_since.get_or_insert_with(Instant::now);
                    if since.elapsed() >= REFUSED_MAX {
                        self.pool.stop_until_restart(why);
                    }
                }
            }

            if known_members.is_member() {
                *known_members.waiting.lock() = None;
                if known_members.take_has_seen_unknown() {
                    self.ask_for_members(&isolated_log).await;
                }
            }
        }
    }

    /// Sends one round of join requests, and acts on the replies.
    async fn ask_to_join(&self, waiting_log: &Throttle) {
        let replies = self.ask_all().await;
        let known_members = &self.pool.known_members;

        // Replies can contradict each other, so we follow the majority. A member that accepts us
        // may not know yet that another disk has used our id, and a node that refuses us may belong
        // to another cluster of the same name.
        let refusals = replies.refusals().count();
        if let Some(why) = replies.refusals().next()
            && 2 * refusals > replies.by.len()
        {
            self.pool.stop_until_restart(why);
        }
        if let Some(newest) = replies.admissions().max_by_key(|list| list.revision)
            && replies.admissions().count() > refusals
        {
            known_members.add_from_join(newest);
        }
        if known_members.is_member() {
            return;
        }

        // We are not admitted yet. Pick the most informative of the reasons, which sorts last.
        let reasons = replies.by.values().filter_map(|reply| match reply {
            JoinReply::Members { not_a_member, .. } => not_a_member.clone(),
            JoinReply::Refused { .. } => None,
        });
        let reason = reasons.max();

        // The cluster admits only nodes that have *pinned* its version, which means that older
        // releases can no longer start on their disk. Pinning cannot be undone, and this reply may
        // come from another cluster. So only a new disk, which has nothing to lose, pins on the
        // strength of a reply. A used disk waits until its own replica of the membership names the
        // version.
        if let Some(NotAMember::Version(VersionRefusal::NotPinned { needed, .. })) = reason
            && self.pool.identity.is_new()
            && self.current_info().versions.should_pin(needed)
        {
            upgrade::pin(&self.pool, needed, &self.blocking).await;
            return;
        }

        *known_members.waiting.lock() = reason;
        if let Some(not_a_member) = self.pool.not_a_member()
            && waiting_log.is_due()
        {
            let members: BTreeSet<_> = replies.members().collect();
            tracing::warn!(?members, join = ?replies.failures, "{not_a_member}");
        }
    }

    /// Sends a join request to the configured addresses and to all known members.
    async fn ask_all(&self) -> Replies {
        let mut addresses = self.addresses.clone();
        addresses.extend(self.pool.others().into_values().map(|member| member.peer));
        let mut replies = self.ask_at(&addresses).await;

        // Also ask the members that the replies list, because the leader of the membership group
        // may be among them.
        let named = replies.members().filter(|address| !addresses.contains(*address));
        let named = named.cloned().collect();
        let Replies { by, failures } = self.ask_at(&named).await;
        replies.by.extend(by);
        replies.failures.extend(failures);
        replies
    }

    fn current_info(&self) -> NodeInfo {
        let mut info = self.info.clone();
        info.versions.pinned = self.pool.identity.pinned_version();
        info
    }

    async fn ask_at(&self, addresses: &BTreeSet<String>) -> Replies {
        let ask = async |address: &String| {
            (address.clone(), self.pool.ask(address, &Join(self.current_info())).await)
        };

        let mut replies = Replies::default();
        for (address, result) in join_all(addresses.iter().map(ask)).await {
            match result {
                // One of the addresses may be this node's own.
                Ok((node, _)) if node == self.pool.identity.node => {}
                Ok((node, reply)) => {
                    replies.by.insert(node, reply);
                }
                Err(error) => {
                    replies.failures.insert(address, error);
                }
            }
        }
        replies
    }

    /// Asks the other members which nodes have been added. If most of them do not answer, they may
    /// have been replaced without this node's knowledge, so it also asks at `cluster.join`.
    async fn ask_for_members(&self, isolated_log: &Throttle) {
        let known: Vec<_> = self.pool.others().into_keys().collect();
        let ask = |node: &NodeId| self.pool.call(*node, ListPeers, CALL_TIMEOUT);
        let replies: Vec<_> = join_all(known.iter().map(ask)).await.into_iter().flatten().collect();
        for peers in &replies {
            self.pool.known_members.add_from_peer(&peers.members);
        }

        let reaches_majority = 2 * (replies.len() + 1) > known.len() + 1;
        if reaches_majority {
            return;
        }
        if let Some(list) = self.confirmed_list(&self.ask_all().await) {
            self.pool.known_members.add_from_peer(list);
        } else if isolated_log.is_due() {
            tracing::warn!(
                known = ?Vec::from_iter(known.iter().map(|node| node.0)),
                "unknown nodes claim to be members, but most known members do not answer to confirm \
                 that: start them, or name the current members in cluster.join"
            );
        }
    }

    /// The newest list of members in the `replies` that this node can trust.
    ///
    /// Any node with a valid certificate could send a list that names itself, and then read this
    /// node's replicas. So a list counts only if it comes from a node that we have known as a
    /// member, or if two nodes with different certificates send it.
    fn confirmed_list<'a>(&self, replies: &'a Replies) -> Option<&'a MemberList> {
        let is_removed = |node| self.pool.known_members.lookup(node) == MemberLookup::Removed;
        let lists = replies.by.iter().filter_map(|(node, reply)| match reply {
            JoinReply::Members { not_a_member: None, members } => Some((*node, members)),
            JoinReply::Members { .. } | JoinReply::Refused { .. } => None,
        });
        let lists: Vec<_> = lists.filter(|(node, _)| !is_removed(*node)).collect();

        let is_confirmed = |(node, list): &&(NodeId, &MemberList)| {
            let agrees = |(other, theirs): &(NodeId, &MemberList)| {
                other.place() != node.place() && theirs.members.keys().eq(list.members.keys())
            };
            self.pool.identity.incarnation_of(*node).is_some() || lists.iter().any(agrees)
        };
        lists.iter().filter(is_confirmed).map(|(_, list)| *list).max_by_key(|list| list.revision)
    }
}

impl MembershipGroup {
    /// Answers [`Join`].
    pub(crate) async fn answer_join(
        &self,
        from: UnverifiedNode,
        info: NodeInfo,
    ) -> Result<JoinReply, String> {
        info.check()?;
        let known_members = &self.group.pool.known_members;
        let incarnation = self.group.pool.identity.incarnation;
        let refused = |why| Ok(JoinReply::Refused { why, incarnation });

        let not_a_member = match known_members.lookup(from.node) {
            MemberLookup::Removed => return refused(Exclusion::Removed),
            MemberLookup::Member(Some(known)) if known != from.incarnation => {
                return refused(Exclusion::DiskMismatch);
            }
            MemberLookup::Member(_) => None,
            MemberLookup::Unknown if self.state().cluster.is_none() => {
                return Err("it belongs to no cluster yet".to_owned());
            }
            MemberLookup::Unknown => match self.consider(from, info).await {
                Ok(not_a_member) => not_a_member,
                Err(ClusterRefusal::Removed(_)) => return refused(Exclusion::Removed),
                Err(ClusterRefusal::IncarnationMismatch(_)) => {
                    return refused(Exclusion::DiskMismatch);
                }
                Err(refusal) => return Err(refusal.to_string()),
            },
        };
        Ok(JoinReply::Members { not_a_member, members: known_members.member_list() })
    }

    /// Records that a node asks to join, and admits it if its certificate is enough. Returns why
    /// the node is not admitted yet, or `None` if it is admitted now. Only the leader of the group
    /// records and admits; other nodes only return the reason.
    async fn consider(
        &self,
        from: UnverifiedNode,
        info: NodeInfo,
    ) -> Result<Option<NotAMember>, ClusterRefusal> {
        let UnverifiedNode { node, is_authenticated, incarnation, member } = from;
        if self.routing_leader().is_none() {
            return Ok(Some(NotAMember::NoLeader(node)));
        }

        let version_check = self.state().version.check_new_member(node, info.versions);
        let needs_no_operator =
            is_authenticated && self.admits_by_certificate && version_check.is_ok();
        let waiting = match version_check {
            Ok(()) => NotAMember::Joining(node),
            // The node will pin the version and ask again. We record it only then, so that an
            // operator who sees it in the list can admit it at once.
            Err(refusal @ VersionRefusal::NotPinned { .. }) => {
                return Ok(Some(NotAMember::Version(refusal)));
            }
            Err(refusal @ VersionRefusal::Unsupported { .. }) => NotAMember::Version(refusal),
        };

        // Record the node, unless an earlier request has recorded the same details.
        let announcement = Announcement { member, incarnation, info };
        let is_recorded = self.state().nodes.get(&node).is_some_and(|known| {
            let Announcement { member, incarnation, info } = &announcement;
            known.member == *member
                && known.incarnation == *incarnation
                && known.info.as_ref() == Some(info)
        });
        let awaits_operator = is_recorded && !needs_no_operator;
        if !self.leads() || awaits_operator {
            return Ok(Some(waiting));
        }

        // Non-members must not be able to flood the log.
        if !self.join_requests.is_due() {
            return Ok(Some(waiting));
        }
        if !is_recorded {
            match self.decide(&ClusterCommand::Announce { node, announcement }).await {
                Some(result) => result?,
                None => return Ok(Some(NotAMember::NoLeader(node))),
            }
        }
        if !needs_no_operator {
            return Ok(Some(waiting));
        }

        // Its certificate is enough, so admit it without an operator.
        let liveness = &self.group.liveness;
        let replace_after = Duration::from_millis(liveness.timing.replace_after_ms);
        let is_lost = |member| liveness.peers().silent_for(member) >= replace_after;
        let command = match admission(&self.state(), node, is_lost) {
            Ok(command) => command,
            Err(not_a_member) => return Ok(Some(not_a_member)),
        };

        tracing::info!(?command, "admitting a node by its certificate");
        match self.decide(&command).await {
            Some(result) => result?,
            None => return Ok(Some(NotAMember::NoLeader(node))),
        }
        self.group.pool.known_members.update(&self.state());
        Ok(None)
    }
}

/// Returns the command that admits `node` by its certificate. If a member has the same certificate,
/// `node` replaces it, but only once that member is lost.
fn admission(
    state: &ClusterState,
    node: NodeId,
    is_lost: impl Fn(NodeId) -> bool,
) -> Result<ClusterCommand, NotAMember> {
    let is_same_place = |id: NodeId| id.place() == node.place();
    let mut old = None;
    for member in state.admitted().filter(|member| is_same_place(*member)) {
        if !is_lost(member) {
            return Err(NotAMember::SameCertificate { node, member });
        }
        // Several members share the certificate if an earlier replacement has not finished. We then
        // replace the active one, because the others are already being drained.
        let is_active = state.active().any(|active| active == member);
        old = old.max(Some((is_active, member)));
    }

    // We do not wait for other replacements to finish, because that could deadlock. A replacement
    // finishes only when all remaining voters have connected to the new node, and one of those
    // voters may be the lost member that `node` replaces.
    Ok(match old {
        Some((_, old)) => ClusterCommand::Replace { old, new: node },
        None => ClusterCommand::Activate { nodes: [node].into() },
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::{
        member::Member,
        state::{MemberRecord, MemberState},
    };

    const ACTIVE: MemberState = MemberState::Active;

    fn state(nodes: &[(u64, MemberState)]) -> ClusterState {
        let node = |(id, member_state): &(u64, MemberState)| {
            let member = Member::default();
            let incarnation = Incarnation(*id);
            let member_state = *member_state;
            (NodeId(*id), MemberRecord { member_state, member, incarnation, info: None, since: 0 })
        };
        ClusterState { nodes: nodes.iter().map(node).collect(), ..ClusterState::default() }
    }

    #[test]
    fn a_certificate_admits_one_node_and_replaces_it_when_it_is_lost() {
        let replaced = |new| MemberState::Draining { replacement: Some(NodeId(new)) };
        let new = NodeId(2003);
        let activate = ClusterCommand::Activate { nodes: [new].into() };
        let replace = |old| ClusterCommand::Replace { old: NodeId(old), new };
        let same = |member| NotAMember::SameCertificate { node: new, member: NodeId(member) };
        for (nodes, lost, expected) in [
            (&[(1, ACTIVE), (2, ACTIVE)][..], &[][..], Ok(activate.clone())),
            (&[(1, ACTIVE), (3, MemberState::Joining)], &[], Ok(activate)),
            (&[(1, ACTIVE), (3, ACTIVE)], &[], Err(same(3))),
            (&[(1, ACTIVE), (3, ACTIVE)], &[3], Ok(replace(3))),
            (&[(3, replaced(1003)), (1003, ACTIVE)], &[3], Err(same(1003))),
            (&[(3, replaced(1003)), (1003, ACTIVE)], &[1003], Err(same(3))),
            (&[(3, replaced(1003)), (1003, ACTIVE)], &[3, 1003], Ok(replace(1003))),
            (&[(1, ACTIVE), (2, replaced(1002)), (3, ACTIVE)], &[2, 3], Ok(replace(3))),
        ] {
            let admitted = admission(&state(nodes), new, |node| lost.contains(&node.0));
            assert_eq!(admitted, expected, "{nodes:?}, lost: {lost:?}");
        }
    }
}
