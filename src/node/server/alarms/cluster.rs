//! Computes the list of alarms from a [`ClusterView`]. All functions here are pure.

use std::collections::{BTreeMap, BTreeSet};

use oncekey_api::alarm::{Alarm, Severity};
use oncekey_raft::{DiskSpace, GroupAlarm, GroupAlarmReport, NodeReport, NotAMember, ServerAlarm};
use oncekey_types::{NodeId, ShardId};

use super::{
    kind::AlarmKind,
    survival::PLACES_MIN,
    view::{ClusterView, FailureDomain, GroupView, REPORT_AGE_MAX},
    words::{groups, list, named, plural, printable},
};
use crate::config::shared;

/// How many log entries a replica may lag behind its leader.
const LAG_MAX: u64 = 10_000;
/// The smallest number of voters that survives the loss of one.
const VOTERS_MIN: usize = 3;

/// Returns all alarms, the most urgent first. A node that is not a member knows nothing about the
/// cluster, so it returns only the alarm that says so.
pub(crate) fn alarms(view: &ClusterView) -> Vec<Alarm> {
    if !view.is_member() {
        return vec![not_a_member(view)];
    }

    // These alarms follow from this node's view of the whole cluster.
    let mut alarms = Vec::new();
    alarms.extend(shards_without_quorum(view));
    alarms.extend(membership_without_quorum(view));
    alarms.extend(shards_without_leader(view));
    alarms.extend(nodes_down(view));
    alarms.extend(too_few_replicas(view));
    alarms.extend(majority_in_one_failure_domain(view));
    alarms.extend(voters_outside(view));
    alarms.extend(restore_pending(view));
    alarms.extend(unreported_and_wrong_clocks(view));
    alarms.extend(replicas_behind(view));
    alarms.extend(differing_settings(view));

    // These alarms follow from what each node reports about itself.
    for (node, report) in view.reports() {
        let reported = of_report(view, node, report).into_iter();
        alarms.extend(reported.map(|alarm| about(node, alarm)));
    }

    let mut alarms = without_explained(&alarms);
    for alarm in &mut alarms {
        if let Some(error) = connection_error(view, alarm) {
            alarm.detail += &format!(" ({error})");
        }
    }

    alarms.sort_by_key(|alarm| (alarm.severity, AlarmKind::named(&alarm.name)));
    alarms
}

fn about(node: NodeId, alarm: Alarm) -> Alarm {
    Alarm { node: Some(node), ..alarm }
}

/// Lowers the severity of `alarm`, so that it does not page an operator.
fn ticket(alarm: Alarm) -> Alarm {
    Alarm { severity: Severity::Ticket, ..alarm }
}

/// Drops the alarm `node_not_ready` wherever another alarm names the cause.
fn without_explained(alarms: &[Alarm]) -> Vec<Alarm> {
    let is_explained = |unready: &Alarm| {
        alarms.iter().any(|cause| match AlarmKind::named(&cause.name) {
            Some(AlarmKind::QuorumLost | AlarmKind::ShardWithoutLeader) => true,
            Some(
                AlarmKind::NodeUnhealthy
                | AlarmKind::ReplicaDamaged
                | AlarmKind::ReplicasDisagree
                | AlarmKind::TokenKeysUnavailable,
            ) => cause.node == unready.node && cause.severity == Severity::Page,
            _ => false,
        })
    };
    let is_kept =
        |alarm: &&Alarm| alarm.name != AlarmKind::NodeNotReady.name() || !is_explained(alarm);
    alarms.iter().filter(is_kept).cloned().collect()
}

fn not_a_member(view: &ClusterView) -> Alarm {
    let detail = match &view.not_a_member {
        Some(why) => why.to_string(),
        None => "the nodes have not all connected to each other and elected leaders yet".to_owned(),
    };

    let summary = format!("node {} is not a member of a cluster", view.me);
    let alarm = about(view.me, AlarmKind::NotAMember.alarm(summary, detail));

    let waits_for_operator = matches!(view.not_a_member, Some(NotAMember::Joining(_)));
    if waits_for_operator { ticket(alarm) } else { alarm }
}

/// The groups that pass `test`, or `None` if no group does.
fn groups_where(
    view: &ClusterView,
    test: impl Fn(&GroupView) -> bool,
) -> Option<Vec<Option<ShardId>>> {
    let found = view.groups.iter().filter(|group| test(group));
    let found: Vec<_> = found.map(|group| group.shard).collect();
    (!found.is_empty()).then_some(found)
}

fn shards_without_quorum(view: &ClusterView) -> Option<Alarm> {
    let shards = groups_where(view, |group| group.shard.is_some() && !view.has_quorum(group))?;
    let summary = format!("{} {} no quorum", groups(&shards), plural(shards.len(), "has", "have"));
    let detail = format!(
        "most voters are down, or node {} is cut off from them. Requests for their users fail, unless they \
         allow a stale reply without one-time prekeys. Start the nodes, or repair the network",
        view.me
    );
    Some(AlarmKind::QuorumLost.alarm(summary, detail))
}

fn membership_without_quorum(view: &ClusterView) -> Option<Alarm> {
    let membership = view.groups.iter().find(|group| group.shard.is_none())?;
    if view.has_quorum(membership) && membership.has_leader {
        return None;
    }

    let detail = format!(
        "no node can be added or removed, and no replica rebuilt, until most of its voters ({}) work and reach each \
         other",
        named("node", &membership.voters)
    );
    let lacks = if view.has_quorum(membership) { "leader" } else { "quorum" };
    Some(
        AlarmKind::MembershipWithoutQuorum
            .alarm(format!("the membership group has no {lacks}"), detail),
    )
}

fn shards_without_leader(view: &ClusterView) -> Option<Alarm> {
    let is_leaderless = |group: &GroupView| view.has_quorum(group) && !group.has_leader;
    let shards = groups_where(view, |group| group.shard.is_some() && is_leaderless(group))?;
    let summary = format!("{} {} no leader", groups(&shards), plural(shards.len(), "has", "have"));
    let detail = "most voters answer, but no leader has a quorum. Requests for their users fail, unless they \
                  allow a stale reply without one-time prekeys";
    Some(AlarmKind::ShardWithoutLeader.alarm(summary, detail))
}

/// Raises one alarm for each region whose nodes are all down, and one for each other node that is
/// down.
fn nodes_down(view: &ClusterView) -> Vec<Alarm> {
    let mut nodes_by_region = BTreeMap::<_, Vec<NodeId>>::new();
    for id in view.nodes.keys() {
        nodes_by_region.entry(view.place(*id, FailureDomain::Region)).or_default().push(*id);
    }

    // An operator is paged only if a node that is down is a voter of some group.
    let alarm = |summary: String, down: &[NodeId]| {
        let them = plural(down.len(), "it", "them");
        let mut voters = view.groups.iter().flat_map(|group| &group.voters);
        if voters.any(|voter| down.contains(voter)) {
            let detail = format!("start, drain or replace {them} before you stop another node");
            AlarmKind::NodeDown.alarm(summary, detail)
        } else {
            let detail = format!("no quorum depends on {them}; start or drain {them}");
            ticket(AlarmKind::NodeDown.alarm(summary, detail))
        }
    };

    let mut alarms = Vec::new();
    for (region, nodes) in nodes_by_region {
        let down: Vec<_> = nodes.iter().copied().filter(|id| !view.is_alive(*id)).collect();
        match region {
            Some(region) if down == nodes && down.len() > 1 => {
                let summary = format!("region {region} does not answer ({})", named("node", &down));
                alarms.push(alarm(summary, &down));
            }
            Some(_) | None => {
                let of_node = |id| about(id, alarm(format!("node {id} does not answer"), &[id]));
                alarms.extend(down.into_iter().map(of_node));
            }
        }
    }
    alarms
}

/// Returns the number of voters that `group` should have, which is never less than it has now.
///
/// If the cluster has fewer nodes than the configured number of replicas, we assume that the
/// operator wants it so, and expect no more voters than there are nodes. The exception is a cluster
/// of two nodes: it needs a third, because the loss of either node stops the cluster.
fn voters_wanted(view: &ClusterView, group: &GroupView) -> usize {
    let staying = view.nodes.values().filter(|node| !node.is_draining).count();
    let nodes = if staying == 1 { 1 } else { staying.max(VOTERS_MIN) };
    let of_shards = view.replicas_wanted.min(nodes);
    let wanted = match group.shard {
        Some(_) => of_shards,
        None => of_shards.min(VOTERS_MIN),
    };
    wanted.max(group.voters.len())
}

/// Raises one alarm for all groups that still have a quorum, but fewer healthy voters than they
/// should have.
fn too_few_replicas(view: &ClusterView) -> Option<Alarm> {
    let is_short = |group: &GroupView| {
        view.has_quorum(group) && view.healthy_voters(group).len() < voters_wanted(view, group)
    };
    let short = groups_where(view, is_short)?;

    let mut groups_by_count = BTreeMap::<_, Vec<_>>::new();
    for group in view.groups.iter().filter(|group| short.contains(&group.shard)) {
        let count = (view.healthy_voters(group).len(), voters_wanted(view, group));
        groups_by_count.entry(count).or_default().push(group.shard);
    }
    let counts = groups_by_count.iter().map(|((healthy, wanted), ids)| {
        let has = plural(ids.len(), "has", "have");
        format!("{} {has} {healthy} of {wanted} voters in working order", groups(ids))
    });
    let detail = counts.chain(view.postponed_moves.iter().cloned()).collect::<Vec<_>>().join("; ");
    let alarm = AlarmKind::TooFewReplicas.alarm("there are too few replicas", detail);

    // If all voters work, nothing has failed: the cluster is growing, or an operator has made it
    // small.
    let all_work = |group: &GroupView| view.healthy_voters(group).len() == group.voters.len();
    Some(if view.groups.iter().all(all_work) { ticket(alarm) } else { alarm })
}

/// Returns the name of the region or zone whose loss would leave `group` without a quorum.
///
/// Returns `None` if all nodes that may vote are in the same region or zone. The operator has
/// chosen that layout, so it raises no alarm, and only the [survival summary](super::survival)
/// mentions it.
fn fatal_domain(view: &ClusterView, group: &GroupView, domain: FailureDomain) -> Option<String> {
    let staying = view.nodes.values().filter(|node| !node.is_draining);
    let eligible = staying.filter(|node| view.is_in_voting_region(node));
    let available: BTreeSet<_> = eligible.filter_map(|node| domain.of(&node.location)).collect();

    let places: Vec<_> = group.voters.iter().filter_map(|id| view.place(*id, domain)).collect();
    let is_fatal = |place: &&String| {
        let inside = places.iter().filter(|other| other == place).count();
        group.voters.len() - inside < group.quorum()
    };
    places.iter().find(is_fatal).filter(|_| available.len() > 1).cloned()
}

/// Raises one alarm for each region or zone whose loss would leave some groups without a quorum. If
/// that is true of both a region and a zone, the alarm names the region.
fn majority_in_one_failure_domain(view: &ClusterView) -> Vec<Alarm> {
    let mut groups_by_place = BTreeMap::<_, Vec<_>>::new();
    for group in view.groups.iter().filter(|group| group.voters.len() >= VOTERS_MIN) {
        let in_domain = |domain| Some((domain, fatal_domain(view, group, domain)?));
        let Some((domain, name)) =
            [FailureDomain::Region, FailureDomain::Zone].into_iter().find_map(in_domain)
        else {
            continue;
        };

        // The advice depends on whether the existing nodes allow a better placement, so find the
        // fewest voters that we would have to place. A shard keeps its number of voters, which the
        // operator has chosen. The membership group may shrink to three.
        let fewest = if group.shard.is_some() { group.voters.len() } else { PLACES_MIN };
        let advice = if view.could_spread(fewest, domain) {
            "The nodes allow a better placement, so voters should be moving".to_owned()
        } else {
            format!("Add or start nodes in another {domain}")
        };
        groups_by_place.entry((format!("{domain} {name}"), advice)).or_default().push(group.shard);
    }

    let alarm = |((place, advice), ids): ((String, String), Vec<_>)| {
        let detail = format!("without it, {} would have no quorum. {advice}", groups(&ids));
        AlarmKind::MajorityInOneFailureDomain
            .alarm(format!("{place} has too many of the voters"), detail)
    };
    groups_by_place.into_iter().map(alarm).collect()
}

/// Raises an alarm if nodes outside the voting regions have to vote, because the voting regions
/// have too few nodes that answer.
fn voters_outside(view: &ClusterView) -> Option<Alarm> {
    // Raise no alarm if the cluster is going to move the voters into the voting regions by itself.
    // It does so if those regions have enough live nodes. With three or more voting regions, those
    // nodes must also be spread so that a quorum survives the loss of a region.
    let spreads_enough = view.voting_regions.len() < PLACES_MIN
        || view.could_spread(view.replicas_wanted, FailureDomain::Region);
    if view.candidates().count() >= view.replicas_wanted && spreads_enough {
        return None;
    }

    let votes = |id: &NodeId| view.groups.iter().any(|group| group.voters.contains(id));
    let outside = view.nodes.iter().filter(|(_, node)| !view.is_in_voting_region(node));
    let outside: Vec<_> = outside.map(|(id, _)| *id).filter(votes).collect();
    if outside.is_empty() {
        return None;
    }

    let vote = plural(outside.len(), "votes", "vote");
    let summary = format!("{} {vote} outside the voting regions", named("node", &outside));
    let detail = "they have too few nodes that answer, which can slow down every fetch; add or start one there";
    Some(AlarmKind::VotersOutsideVotingRegions.alarm(summary, detail))
}

fn restore_pending(view: &ClusterView) -> Option<Alarm> {
    let detail = "no client is served until `oncekey restore` has finished";
    Some(AlarmKind::RestorePending.alarm(view.awaits_restore.as_ref()?, detail))
}

fn unreported_and_wrong_clocks(view: &ClusterView) -> Vec<Alarm> {
    let mut alarms = Vec::new();
    for (id, node) in view.nodes.iter().filter(|(_, node)| node.is_alive) {
        if node.owes_report && node.report.is_none() {
            let summary = format!("the state of node {id} is unknown");
            let detail = format!(
                "it answers pings, but has sent node {} no report for {} s",
                view.me,
                REPORT_AGE_MAX.as_secs()
            );
            alarms.push(about(*id, AlarmKind::ReportMissing.alarm(summary, detail)));
        }

        if node.has_wrong_clock {
            let summary = format!("the clock of node {id} is wrong");
            let detail = "it leads no shard while another node can; repair its time service";
            alarms.push(about(*id, AlarmKind::ClockSkew.alarm(summary, detail)));
        }
    }
    alarms
}

/// One alarm for each live voter that lags far behind its leader.
fn replicas_behind(view: &ClusterView) -> Vec<Alarm> {
    let mut largest_lags = BTreeMap::<NodeId, u64>::new();
    for led in view.reports().flat_map(|(_, report)| &report.shards) {
        let Some(group) = view.groups.iter().find(|group| group.shard == Some(led.shard)) else {
            continue;
        };
        for (id, lag) in led.lags.iter().flatten() {
            if *lag > LAG_MAX && group.voters.contains(id) && view.is_alive(*id) {
                let largest = largest_lags.entry(*id).or_default();
                *largest = (*largest).max(*lag);
            }
        }
    }

    let alarm = |(id, lag)| {
        let detail =
            format!("it lacks {lag} entries, so it cannot take over if another node fails");
        about(id, AlarmKind::ReplicaBehind.alarm(format!("node {id} is behind"), detail))
    };
    largest_lags.into_iter().map(alarm).collect()
}

/// Raises one alarm for each setting that must be the same on all nodes, but is not.
fn differing_settings(view: &ClusterView) -> Vec<Alarm> {
    let own_version = view.own_report().map(|report| &report.version);
    let compare = |(setting, default): (&&str, &String)| {
        let mut nodes_by_value = BTreeMap::<_, Vec<_>>::new();
        for (id, report) in view.reports() {
            // A setting that is missing from a report has its default value. We know that value
            // only if the node runs our release: another release may have another default, or lack
            // the setting.
            let default = (Some(&report.version) == own_version).then_some(default);
            if let Some(value) = report.shared_settings.get(*setting).or(default) {
                nodes_by_value.entry(value).or_default().push(id);
            }
        }
        if nodes_by_value.len() <= 1 {
            return None;
        }

        let each =
            nodes_by_value.iter().map(|(value, ids)| format!("{value} on {}", named("node", ids)));
        let detail = format!("it is {}", Vec::from_iter(each).join("; "));
        let summary = format!("{setting} must be the same on all nodes");
        Some(AlarmKind::SettingsDiffer.alarm(summary, detail))
    };
    shared::DEFAULTS.iter().filter_map(compare).collect()
}

/// Says why a node cannot connect, if that may be the cause of `alarm`.
fn connection_error(view: &ClusterView, alarm: &Alarm) -> Option<String> {
    let node = alarm.node?;
    let reason = match AlarmKind::named(&alarm.name)? {
        AlarmKind::NodeDown => view.own_report()?.unreachable.get(&node)?,
        AlarmKind::NodeUnhealthy | AlarmKind::NodeNotReady => {
            view.nodes.get(&node)?.report.as_ref()?.unreachable.values().next()?
        }
        _ => return None,
    };
    Some(printable(reason))
}

/// The alarms that follow from the report of `node`.
fn of_report(view: &ClusterView, node: NodeId, report: &NodeReport) -> Vec<Alarm> {
    let faults =
        report.group_alarms.iter().filter_map(|reported| of_group_alarm(view, node, reported));
    let mut alarms: Vec<_> = faults.collect();
    alarms
        .extend(report.server_alarms.iter().filter_map(|alarm| of_server_alarm(view, node, alarm)));

    for repair in &report.repairs {
        let summary =
            format!("node {node} has repaired its replica of {}", groups(&[repair.shard]));
        let minutes = repair.age.as_secs() / 60;
        let detail = format!("{} ({minutes} min ago). Check its disk and memory", repair.reason);
        alarms.push(ticket(AlarmKind::ReplicaDamaged.alarm(summary, detail)));
    }

    for (peer, path) in report.paths.iter().filter(|(_, path)| !path.relays.is_empty()) {
        // For some seconds after a node has joined or started, it is normal that messages to it are
        // relayed by other nodes.
        if view.is_new(node) || view.is_new(*peer) {
            continue;
        }

        let relays = list(&path.relays, "and");
        let summary = format!("node {node} reaches node {peer} only through node {relays}");
        let detail = "clients are served, but more slowly; check the network between them";
        alarms.push(AlarmKind::PartialPartition.alarm(summary, detail));
    }

    alarms.extend(of_disk(node, report.disk, report.shard_bytes.values().sum()));
    alarms
}

/// Pages if the disk of `node` has no room for new keys. Raises a ticket if the disk
/// would lack headroom even after garbage collection.
fn of_disk(node: NodeId, disk: DiskSpace, live_bytes: u64) -> Option<Alarm> {
    let summary = format!("the disk of node {node} is nearly full");
    let detail = format!(
        "{} MiB are free; keep {} MiB free, because it has no room for new keys below {} MiB",
        disk.free >> 20,
        disk.headroom() >> 20,
        disk.reserve() >> 20
    );

    if disk.is_in_reserve() {
        let summary = format!("{summary}, so a shard that needs it refuses new keys");
        return Some(AlarmKind::DiskNearlyFull.alarm(summary, detail));
    }

    // The node collects its garbage without an operator's help, so garbage counts as free space.
    let garbage_bytes = disk.state.saturating_sub(live_bytes);
    let collected = DiskSpace { free: disk.free.saturating_add(garbage_bytes), ..disk };
    (!collected.fits(0)).then(|| ticket(AlarmKind::DiskNearlyFull.alarm(summary, detail)))
}

/// Converts a problem that `node` reports about some of its Raft groups into an alarm.
fn of_group_alarm(view: &ClusterView, node: NodeId, reported: &GroupAlarmReport) -> Option<Alarm> {
    let shards = reported.shards.iter().copied().map(Some);
    let mut affected: Vec<_> = shards.chain(reported.membership.then_some(None)).collect();
    let (kind, state) = match reported.alarm {
        GroupAlarm::ReplicaDamaged(_) => (AlarmKind::ReplicaDamaged, "has a damaged replica"),
        GroupAlarm::ReplicasDisagree => {
            (AlarmKind::ReplicasDisagree, "disagrees with the other replicas")
        }
        GroupAlarm::NoRoom => (AlarmKind::DiskNearlyFull, "has no room for a snapshot"),
        GroupAlarm::Behind | GroupAlarm::StateDeleted => (AlarmKind::ReplicaBehind, "is behind"),
        GroupAlarm::NoQuorum | GroupAlarm::NoLeader => {
            // If a whole group is down, each of its nodes reports a missing quorum or leader, and
            // the group already has its own alarm. So keep only the groups that do have a quorum
            // and a leader: there, the fault must lie with the reporting node.
            let working = groups_where(view, |group| view.has_quorum(group) && group.has_leader)?;
            affected.retain(|id| working.contains(id));
            (AlarmKind::NodeUnhealthy, "is unhealthy")
        }
        GroupAlarm::LogStalled
        | GroupAlarm::StateStalled
        | GroupAlarm::Unreachable
        | GroupAlarm::EntriesRefused(_) => (AlarmKind::NodeUnhealthy, "is unhealthy"),
    };

    let detail = format!("in {}, {}", groups(&affected), reported.alarm);
    if affected.is_empty() {
        return None;
    }
    Some(kind.alarm(format!("node {node} {state}"), detail))
}

/// Converts an alarm that `node` has detected itself (see [`super::local`]) into an alarm of the
/// cluster.
fn of_server_alarm(view: &ClusterView, node: NodeId, reported: &ServerAlarm) -> Option<Alarm> {
    // A node of a later version may have alarms that this one does not know.
    let kind = AlarmKind::named(&reported.name).unwrap_or(AlarmKind::NodeUnhealthy);

    // A report can be a second old, so we prefer this node's own knowledge of whether a restore is
    // pending or finished. The reported alarm matters only if the other node is configured to await
    // a restore and this node is not.
    let is_stale = node == view.me || view.awaits_restore.is_some() || view.is_restored;
    if kind == AlarmKind::RestorePending && is_stale {
        return None;
    }

    let alarm = kind.alarm(format!("node {node} {}", reported.summary), &reported.detail);
    let severity = if reported.is_urgent { Severity::Page } else { Severity::Ticket };
    Some(Alarm { severity, ..alarm })
}
