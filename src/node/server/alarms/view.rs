//! What one node knows about its cluster, as far as alarms depend on it.

use std::{collections::BTreeMap, fmt, time::Duration};

use oncekey_raft::{
    GroupAlarm, Location, MemberState, MemberStatus, NodeReport, NodeStatus, NotAMember,
    PlacementStatus,
};
use oncekey_types::{NodeId, ShardId};

use crate::app::App;

/// Reports that are older than this are ignored. Nodes fetch each other's reports every second.
pub(super) const REPORT_AGE_MAX: Duration = Duration::from_secs(10);

pub(crate) struct ClusterView {
    pub(super) me: NodeId,
    pub(super) not_a_member: Option<NotAMember>,
    /// The members, without the nodes that wait to join.
    pub(super) nodes: BTreeMap<NodeId, NodeView>,
    /// The shards that have users, and then the membership group. It is empty until the cluster is
    /// formed.
    pub(super) groups: Vec<GroupView>,
    /// The voters that each shard should have if there are enough nodes.
    pub(super) replicas_wanted: usize,
    pub(super) voting_regions: Vec<String>,
    /// The reasons why repairs and other replica moves are postponed.
    pub(super) postponed_moves: Vec<String>,
    /// Why this node serves no clients until a restore has finished.
    pub(super) awaits_restore: Option<String>,
    /// Whether a restore has filled the cluster.
    pub(super) is_restored: bool,
}

#[derive(Clone, Default)]
pub(super) struct NodeView {
    pub(super) location: Location,
    pub(super) is_alive: bool,
    pub(super) is_draining: bool,
    pub(super) has_wrong_clock: bool,
    /// The node's report, if the node is alive and the report is recent.
    pub(super) report: Option<NodeReport>,
    /// Whether the node has been alive long enough to have sent a report.
    pub(super) owes_report: bool,
}

pub(super) struct GroupView {
    /// None for the membership group.
    pub(super) shard: Option<ShardId>,
    pub(super) voters: Vec<NodeId>,
    /// Whether a quorum has followed a leader in the last few seconds. A normal election takes less
    /// time than that, so this stays true during it.
    pub(super) has_leader: bool,
}

impl GroupView {
    pub(super) fn quorum(&self) -> usize {
        self.voters.len() / 2 + 1
    }
}

/// A level of the topology whose nodes may fail together.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum FailureDomain {
    Region,
    Zone,
}

impl FailureDomain {
    /// The name of the region or zone of `location`; none if it is not configured.
    pub(super) fn of(self, Location { region, zone }: &Location) -> Option<String> {
        match self {
            Self::Region => (!region.is_empty()).then(|| region.clone()),
            Self::Zone if zone.is_empty() => None,
            Self::Zone if region.is_empty() => Some(zone.clone()),
            Self::Zone => Some(format!("{region}/{zone}")),
        }
    }
}

impl fmt::Display for FailureDomain {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Region => "region",
            Self::Zone => "zone",
        })
    }
}

impl ClusterView {
    pub(crate) fn of(app: &App) -> Self {
        let status = app.node.status();
        let recent = app.node.others().into_iter().filter_map(|(id, health)| {
            let (report, age) = health.report?;
            (age <= REPORT_AGE_MAX).then_some((id, report))
        });
        let mut reports: BTreeMap<_, _> = recent.collect();
        reports.insert(status.node, app.node.report());

        let members = status.members.iter();
        let members = members.filter(|(_, member)| member.member_state != MemberState::Joining);
        let nodes = members.map(|(id, member)| (*id, node(member, reports.remove(id))));

        let epoch = app.node.epoch().epoch;
        Self {
            me: status.node,
            nodes: nodes.collect(),
            groups: groups(&status),
            replicas_wanted: status.replicas_wanted.into(),
            postponed_moves: app.node.postponed_moves(),
            awaits_restore: app.check_restored().err().map(|problem| problem.detail),
            is_restored: epoch.is_some_and(|epoch| !epoch.is_first()),
            not_a_member: status.not_a_member,
            voting_regions: status.voting_regions,
        }
    }

    pub(super) fn is_member(&self) -> bool {
        self.not_a_member.is_none() && self.nodes.contains_key(&self.me) && !self.groups.is_empty()
    }

    /// The recent reports of the members that answer, this node included.
    pub(super) fn reports(&self) -> impl Iterator<Item = (NodeId, &NodeReport)> {
        self.nodes.iter().filter_map(|(id, node)| Some((*id, node.report.as_ref()?)))
    }

    pub(super) fn own_report(&self) -> Option<&NodeReport> {
        self.nodes.get(&self.me)?.report.as_ref()
    }

    pub(super) fn is_alive(&self, id: NodeId) -> bool {
        self.nodes.get(&id).is_some_and(|node| node.is_alive)
    }

    /// Whether `id` is another node that has just joined or started: this node either does not list
    /// it as a member yet, or has heard from it for only a few seconds.
    pub(super) fn is_new(&self, id: NodeId) -> bool {
        id != self.me && self.nodes.get(&id).is_none_or(|node| node.is_alive && !node.owes_report)
    }

    /// Returns the name of the region or zone of node `id`, if it has one.
    pub(super) fn place(&self, id: NodeId, domain: FailureDomain) -> Option<String> {
        domain.of(&self.nodes.get(&id)?.location)
    }

    /// Whether most voters of `group` answer. Their replicas may still be damaged or behind.
    pub(super) fn has_quorum(&self, group: &GroupView) -> bool {
        group.voters.iter().filter(|voter| self.is_alive(**voter)).count() >= group.quorum()
    }

    /// The voters that could help `group` to commit: they answer, and their replicas work and are
    /// up to date.
    pub(super) fn healthy_voters(&self, group: &GroupView) -> Vec<NodeId> {
        let is_unhealthy = |id: &NodeId| {
            let report = self.nodes.get(id).and_then(|node| node.report.as_ref());
            report.into_iter().flat_map(|report| &report.group_alarms).any(|reported| {
                let is_affected = match group.shard {
                    Some(shard) => reported.shards.contains(&shard),
                    None => reported.membership,
                };
                is_affected && (reported.alarm.is_local() || reported.alarm == GroupAlarm::Behind)
            })
        };

        let alive = group.voters.iter().copied().filter(|voter| self.is_alive(*voter));
        alive.filter(|voter| !is_unhealthy(voter)).collect()
    }

    pub(super) fn is_in_voting_region(&self, node: &NodeView) -> bool {
        self.voting_regions.is_empty() || self.voting_regions.contains(&node.location.region)
    }

    /// The nodes to which voters could move now.
    pub(super) fn candidates(&self) -> impl Iterator<Item = &NodeView> {
        let usable = self.nodes.values().filter(|node| node.is_alive && !node.is_draining);
        usable.filter(|node| self.is_in_voting_region(node))
    }

    /// Whether `voters` of the [candidates](Self::candidates) could be chosen so that the loss of
    /// any one failure domain leaves a quorum of them.
    pub(super) fn could_spread(&self, voters: usize, domain: FailureDomain) -> bool {
        let mut nodes_by_place = BTreeMap::<_, usize>::new();
        for place in self.candidates().filter_map(|node| domain.of(&node.location)) {
            *nodes_by_place.entry(place).or_default() += 1;
        }

        // A quorum survives the loss of a domain only if that domain has fewer than half of the
        // voters.
        let per_place_max = voters.saturating_sub(1) / 2;
        let room = nodes_by_place.into_values().map(|nodes| nodes.min(per_place_max));
        room.sum::<usize>() >= voters
    }
}

fn node(member: &MemberStatus, report: Option<NodeReport>) -> NodeView {
    NodeView {
        location: member.location.clone().unwrap_or_default(),
        is_alive: member.is_alive,
        is_draining: matches!(member.member_state, MemberState::Draining { .. }),
        has_wrong_clock: member.has_wrong_clock,
        report: report.filter(|_| member.is_alive),
        owes_report: member.alive_for.is_some_and(|time| time > REPORT_AGE_MAX),
    }
}

fn groups(status: &NodeStatus) -> Vec<GroupView> {
    if status.placement.is_empty() {
        return Vec::new();
    }

    let shard = |placed: &PlacementStatus| {
        let replica = status.shards.iter().find(|replica| replica.shard == placed.shard);
        let is_in_contact = replica.is_some_and(|replica| replica.in_contact);
        GroupView {
            shard: Some(placed.shard),
            voters: placed.replicas.clone(),
            has_leader: placed.leader.is_some() && (is_in_contact || placed.has_quorum_elsewhere),
        }
    };
    let membership = GroupView {
        shard: None,
        voters: status.membership.voters.clone(),
        has_leader: status.membership.has_leader,
    };

    // A new shard has no leader for a moment. That affects nobody until the shard has users, so it
    // is left out.
    let needed = status.placement.iter().filter(|placed| placed.has_users());
    needed.map(shard).chain([membership]).collect()
}
