//! Decides whether this node should get clients, and gives the reasons if it should not. The
//! readiness probe and the log both show them.

use std::time::Duration;

use oncekey_api::{Code, Problem};
use oncekey_raft::{GroupAlarm, MemberState, MemberStatus, NodeHealth, NodeStatus, ShardStatus};
use oncekey_types::{NodeId, ShardId};
use tokio::time::Instant;

use super::{App, condition::NodeCondition};
use crate::http::reply::NO_TIME;

/// The node is not ready if a replica has more than this many committed entries left to apply.
const READY_LAG_MAX: u64 = 1000;
/// Alarms in a report older than this are ignored, because they may have cleared. Nodes fetch each
/// other's reports every second.
const ALARM_AGE_MAX: Duration = Duration::from_secs(3);

/// How long a [`NodeCondition`] is cached. The health check has no rate limit, and computing the
/// condition looks at every shard.
const CONDITION_KEPT: Duration = Duration::from_millis(100);

/// Returns the condition of this node, as it was at most a moment ago.
pub(crate) fn health(app: &App) -> NodeCondition {
    let mut last = app.last_health.lock();
    last.take_if(|(at, _)| at.elapsed() >= CONDITION_KEPT);
    let (_, condition) = last.get_or_insert_with(|| (Instant::now(), condition(app)));
    condition.clone()
}

fn condition(app: &App) -> NodeCondition {
    if let Err(problem) = app.check_restored() {
        return NodeCondition::Unavailable(problem);
    }

    let unavailable = |why| NodeCondition::Unavailable(Problem::new(Code::NotReady, why));
    let degraded = |why| NodeCondition::Degraded(Problem::new(Code::NotReady, why));
    let status = app.node.status();
    if app.is_shutting_down() {
        unavailable("the node is shutting down")
    } else if app.authenticator.missing_keys().is_some() {
        unavailable("the node has no token keys")
    } else if not_a_member(&status).is_some() {
        unavailable("the node is not a member of a cluster")
    } else if is_leaving(&status) {
        unavailable("the node is being drained")
    } else if why_not_ready(app).is_empty() {
        NodeCondition::Ready
    } else if is_cut_off(app) {
        degraded("the node does not reach most nodes of its cluster")
    } else if app.node.time().is_none() {
        degraded(NO_TIME)
    } else if has_hanging_disk(&status) {
        degraded("the disk of the node hangs")
    } else {
        NodeCondition::NotReady
    }
}

/// Whether this node and those that it reaches are no majority of the members.
fn is_cut_off(app: &App) -> bool {
    let others = app.node.others();
    let reached = others.values().filter(|other| other.alive).count();
    let nodes = others.len() + 1;
    2 * (reached + 1) <= nodes
}

fn has_hanging_disk(status: &NodeStatus) -> bool {
    let mut alarms = status.group_alarms.iter().map(|report| &report.alarm);
    alarms.any(|alarm| matches!(alarm, GroupAlarm::LogStalled | GroupAlarm::StateStalled))
}

/// Whether this node is being drained, and another live node can take its clients.
fn is_leaving(status: &NodeStatus) -> bool {
    let is_draining =
        |member: &MemberStatus| matches!(member.member_state, MemberState::Draining { .. });
    status.members.get(&status.node).is_some_and(is_draining)
        && status
            .members
            .values()
            .any(|member| member.is_alive && member.member_state == MemberState::Active)
}

/// Lists what keeps the node from serving every request, for an operator; empty if it is ready.
pub(crate) fn why_not_ready(app: &App) -> Vec<String> {
    let mut reasons = Vec::new();
    if app.is_shutting_down() {
        reasons.push("the node is shutting down".to_owned());
    }
    reasons.extend(app.authenticator.missing_keys().map(|failure| failure.to_string()));

    let status = app.node.status();
    reasons.extend(cluster_problems(&status));
    reasons.extend(unhealthy_leaders(app, &status));
    if app.node.time().is_none() {
        reasons.push(format!("{NO_TIME}; start the nodes that are down, and set the wrong clocks"));
    }
    reasons.extend(app.check_restored().err().map(|problem| problem.detail));
    reasons
}

/// Says why the node is not a member of a cluster, or returns `None` if it is one.
fn not_a_member(status: &NodeStatus) -> Option<String> {
    if let Some(not_a_member) = &status.not_a_member {
        return Some(not_a_member.to_string());
    }

    // In a new cluster, a node holds its shards before it is listed as a member.
    if status.members.contains_key(&status.node) || !status.shards.is_empty() {
        return None;
    }
    Some("the node has not connected to all members yet".to_owned())
}

/// Lists the reasons for not being ready that come from Raft: this node's alarms, its replicas, and
/// the shards of which it has no replica.
fn cluster_problems(status: &NodeStatus) -> Vec<String> {
    if let Some(why) = not_a_member(status) {
        return vec![why];
    }

    let own = status
        .group_alarms
        .iter()
        .filter(|report| report.alarm.is_local() || report.alarm == GroupAlarm::ReplicasDisagree);
    let own = own.map(|report| report.alarm.to_string());

    // Ignore shards that own no users yet. A new shard has no leader for a moment, and that must
    // not make all nodes unready at once.
    let is_needed =
        |shard| !status.placement.iter().any(|placed| placed.shard == shard && !placed.has_users());
    let hosted =
        status.shards.iter().filter(|replica| is_needed(replica.shard)).filter_map(|shard| {
            why_shard_not_ready(shard, status).map(|why| format!("shard {} {why}", shard.shard))
        });

    let is_hosted = |shard| status.shards.iter().any(|status| status.shard == shard);
    let others = status
        .placement
        .iter()
        .filter(|placed| placed.has_users() && !is_hosted(placed.shard))
        .filter_map(|placed| match placed.leader {
            None => Some(format!("shard {} has no leader", placed.shard)),
            Some(_) if placed.has_quorum_elsewhere => None,
            Some(_) => Some(format!("shard {} has a leader without a quorum", placed.shard)),
        });

    own.chain(hosted).chain(others).collect()
}

/// Returns a reason for each shard whose leader has stepped down because of an alarm, and has no
/// successor yet.
///
/// A leader needs seconds to notice that its disk hangs, and the shard looks healthy until then.
/// Normally this node tolerates a missing leader for a while, so that an election does not make it
/// unready. Here the two delays would add up while clients get no keys, so the node becomes unready
/// as soon as it sees the former leader's alarm.
fn unhealthy_leaders(app: &App, status: &NodeStatus) -> Vec<String> {
    let others = app.node.others();
    let needed = status.placement.iter().filter(|placed| placed.has_users());
    let reasons = needed.filter_map(|placed| {
        let shard = placed.shard;
        let leader = placed.leader?;
        has_local_alarm(others.get(&leader)?, shard)
            .then(|| format!("shard {shard} has no leader, because node {leader} is unhealthy"))
    });
    reasons.collect()
}

fn has_local_alarm(node: &NodeHealth, shard: ShardId) -> bool {
    let recent = node.report.iter().filter(|(_, age)| *age <= ALARM_AGE_MAX);
    let mut alarms = recent.flat_map(|(report, _)| &report.group_alarms);
    alarms.any(|reported| reported.alarm.is_local() && reported.shards.contains(&shard))
}

/// Says why this node's replica of a shard cannot serve, as a phrase that follows "shard N".
fn why_shard_not_ready(shard: &ShardStatus, status: &NodeStatus) -> Option<String> {
    // Only members are pinged, so a voter that is not listed as a member does not count as
    // unreachable.
    let is_unreachable =
        |node: &&NodeId| status.members.get(*node).is_some_and(|member| !member.is_alive);
    let unreachable_voters = shard.voters.iter().filter(is_unreachable).count();
    let lag = shard.committed.0.saturating_sub(shard.applied.0);

    if shard.leader.is_none() {
        Some("has no leader".to_owned())
    } else if !shard.in_contact || unreachable_voters * 2 >= shard.voters.len() {
        Some("has lost contact with its leader or quorum".to_owned())
    } else if shard.is_stuck {
        Some(
            "commits nothing, because most voters are down, slow, or fetching a snapshot"
                .to_owned(),
        )
    } else if lag > READY_LAG_MAX {
        Some(format!("is {lag} entries behind"))
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use oncekey_raft::{GroupAlarmReport, NodeReport};

    use super::*;

    #[test]
    fn only_a_recent_local_alarm_about_its_shard_makes_a_leader_unhealthy() {
        let is_unhealthy = |alarm, shard, age_s| {
            let alarm = GroupAlarmReport { alarm, shards: vec![ShardId(shard)], membership: false };
            let report = NodeReport { group_alarms: vec![alarm], ..NodeReport::default() };
            let report = Some((report, Duration::from_secs(age_s)));
            has_local_alarm(&NodeHealth { alive: true, report }, ShardId(0))
        };
        assert!(is_unhealthy(GroupAlarm::LogStalled, 0, 1));
        assert!(!is_unhealthy(GroupAlarm::LogStalled, 0, 10));
        assert!(!is_unhealthy(GroupAlarm::StateStalled, 1, 1));
        assert!(!is_unhealthy(GroupAlarm::NoLeader, 0, 1), "it has won the election since");
    }
}
