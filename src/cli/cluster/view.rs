//! Formats the status of a cluster, and the sentences that the commands print before and after a
//! change.

use std::time::Duration;

use oncekey_api::cluster::{
    Cluster, MemberState, MemberStatus, NodeReport, Placement, RunningSplit, Splitting, UserCount,
};
use oncekey_cli::table::Table;
use oncekey_types::{NodeId, ShardId};

/// Formats the output of `oncekey cluster status`: the members, the shards, pending splits and
/// moves, the round trips, the losses that the cluster survives, and the alarms.
pub(super) fn table(cluster: &Cluster) -> String {
    // Only a node that is not a member reports no `survival`. It has nothing to show but its alarm.
    let Some(survival) = &cluster.survival else { return alarms(cluster) };

    let mut text = format!("{}\n\n{}", members(cluster), shards(cluster));
    text += &match cluster.count {
        Some(UserCount { users, devices }) => format!("\n\nusers: {users}, devices: {devices}"),
        None => "\n\nusers and devices: unknown until every shard has reported".to_owned(),
    };

    if let Some(splitting) = &cluster.splitting {
        text += &format!("\n\n{}", splits(splitting));
    } else if cluster.placement.len() < cluster.shards_that_fit.into() {
        text += &format!(
            "\n\n{} shards would fit the nodes, but fewer were asked for; `oncekey cluster split` splits them",
            cluster.shards_that_fit
        );
    }

    // Leave out the reasons that an alarm below gives anyway.
    let is_in_alarm =
        |reason: &&String| cluster.alarms.iter().any(|alarm| alarm.detail.contains(*reason));
    for reason in cluster.postponed_moves.iter().filter(|reason| !is_in_alarm(reason)) {
        text += &format!("\n\npostponed: {reason}");
    }

    text += &format!("\n\n{}", cluster.cluster_version.summary);
    if !cluster.voting_regions.is_empty() {
        text += &format!("\n\nvoting regions: {}", cluster.voting_regions.join(", "));
    }
    if reports(cluster).next().is_some() && cluster.members.len() > 1 {
        text += &format!("\n\n{}", round_trips(cluster));
    }

    format!("{text}\n\n{}\n\n{}", survival.summary, alarms(cluster))
}

fn alarms(cluster: &Cluster) -> String {
    if cluster.alarms.is_empty() {
        return "all is well".to_owned();
    }
    let problems: Vec<_> = cluster.alarms.iter().map(|alarm| format!("problem: {alarm}")).collect();
    problems.join("\n\n")
}

pub(super) fn group(shard: Option<ShardId>) -> String {
    shard.map_or_else(|| "the membership".to_owned(), |shard| format!("shard {shard}"))
}

fn members(cluster: &Cluster) -> Table {
    let head =
        ["node", "state", "health", "leaders", "replicas", "location", "version", "peer", "client"];
    let mut table = Table::new(&head);

    for member in &cluster.members {
        let leads = |placed: &&Placement| placed.leader == Some(member.id);
        let marker = if member.id == cluster.node { "*" } else { "" };
        let health = match (member.alive, member.state) {
            (true, _) => "alive",
            (false, MemberState::Joining) => "-",
            (false, _) => "lost",
        };

        table.row([
            format!("{}{marker}", member.id),
            state(member).to_owned(),
            health.to_owned(),
            cluster.placement.iter().filter(leads).count().to_string(),
            replicas_on(cluster, member.id).to_string(),
            location(member),
            member.version.clone().unwrap_or_else(|| "-".to_owned()),
            member.peer.clone(),
            member.public.clone(),
        ]);
    }
    table
}

fn shards(cluster: &Cluster) -> Table {
    let mut table = Table::new(&["shard", "users", "leader", "replicas", "moving to"]);
    for placed in &cluster.placement {
        let leader = placed.leader.filter(|leader| !is_lost(cluster, *leader));
        let leader = leader.map_or_else(|| "none".to_owned(), |leader| leader.to_string());
        let target = placed.target.as_deref().zip(placed.target_learners.as_deref());
        let target =
            target.map(|(voters, learners)| replicas(voters, learners)).unwrap_or_default();

        let now = replicas(&placed.replicas, &placed.learners);
        let users = format!("{:.1} %", f64::from(placed.users_per_million) / 10_000.0);
        table.row([placed.shard.to_string(), users, leader, now, target + &copied(placed)]);
    }
    table
}

/// Formats the progress of a replica move, or returns an empty string if nothing has been copied
/// yet. The total is only an estimate, so the progress is capped at 99 %.
pub(super) fn copied(placed: &Placement) -> String {
    let percent = placed.copied_bytes.saturating_mul(100).checked_div(placed.expected_bytes);
    let percent = percent.filter(|_| placed.copied_bytes > 0);
    percent.map(|percent| format!(", {} % copied", percent.min(99))).unwrap_or_default()
}

fn replicas_on(cluster: &Cluster, node: NodeId) -> usize {
    let holds =
        |placed: &&Placement| placed.replicas.contains(&node) || placed.learners.contains(&node);
    cluster.placement.iter().filter(holds).count()
}

/// How far the splits are, and what they wait for.
pub(super) fn splits(
    Splitting { shards, shards_wanted, running, postponed }: &Splitting,
) -> String {
    let mut text = format!("splitting from {shards} to {shards_wanted} shards");
    if let Some(RunningSplit { source, target, percent }) = running {
        text += &format!(
            "; shard {source} moves half of its users to shard {target}, {percent} % done"
        );
    }
    if let Some(reason) = postponed {
        text += &format!("; postponed: {reason}");
    }
    text
}

/// Returns a note on how a request for this many `shards` affects the splits that are already under
/// way, if there are any.
pub(super) fn before_split(cluster: &Cluster, shards: Option<u16>) -> Option<String> {
    let Splitting { shards_wanted, running, .. } = cluster.splitting.as_ref()?;
    let wanted = shards.unwrap_or(cluster.shards_that_fit.max(*shards_wanted));

    if wanted == *shards_wanted {
        running.map(|_| format!("the cluster is already splitting to {wanted} shards"))
    } else {
        // A request for fewer shards than exist needs no note: the cluster refuses it, and says
        // why.
        (usize::from(wanted) >= cluster.placement.len()).then(|| {
            format!("the cluster was going to have {shards_wanted} shards; this request makes it {wanted}")
        })
    }
}

/// Returns a note for each node that waits to join, because a split does not take such nodes into
/// account.
pub(super) fn joining(cluster: &Cluster) -> impl Iterator<Item = String> {
    let joining = cluster.members.iter().filter(|member| member.state == MemberState::Joining);
    joining.map(|member| {
        format!("node {0} does not count until `oncekey cluster join {0}` lets it in", member.id)
    })
}

pub(super) fn after_split(before: &Cluster, after: &Cluster) -> String {
    let has = after.placement.len();
    let fit = usize::from(after.shards_that_fit);
    let shards = if has == 1 { "1 shard".to_owned() } else { format!("{has} shards") };

    if has < fit {
        format!(
            "the cluster has {shards}, and does not split by itself until it has more nodes; {fit} would fit its nodes"
        )
    } else if before.splitting.is_none() && before.placement.len() == has {
        format!("nothing to do: the cluster has {shards}, and its nodes need no more")
    } else {
        format!("the cluster has {shards}, and the replicas are balanced")
    }
}

pub(super) fn after_join(cluster: &Cluster, node: NodeId) -> String {
    match replicas_on(cluster, node) {
        _ if is_lost(cluster, node) => {
            format!("node {node} is a member, but does not answer; it gets replicas when it does")
        }
        0 if !cluster.postponed_moves.is_empty() => {
            let reasons = cluster.postponed_moves.join("; ");
            format!("node {node} is a member, but stores nothing yet: {reasons}")
        }
        0 if cluster.splitting.is_some() => {
            format!("node {node} is a member; it stores nothing until the shards have split")
        }
        0 if cluster.placement.len() < cluster.shards_that_fit.into() => format!(
            "node {node} is a member, but stores nothing; `oncekey cluster split` gives it a share"
        ),
        0 => format!("node {node} is a member, but no shard needs a replica on it"),
        _ => format!("node {node} is a member, and the replicas are balanced"),
    }
}

pub(super) fn after_regions(cluster: &Cluster) -> String {
    let Some(first) = cluster.voting_regions.first() else {
        return "any region can hold voters and leaders".to_owned();
    };

    let regions = cluster.voting_regions.join(", ");
    let votes = |node| cluster.placement.iter().any(|placed| placed.replicas.contains(&node));
    let outside = cluster.members.iter().filter(|member| is_outside(cluster, member));
    let voters: Vec<_> = outside.map(|member| member.id).filter(|node| votes(*node)).collect();

    if voters.is_empty() {
        return format!("the voters are in {regions}, and {first} leads");
    }
    format!(
        "{first} leads, but these nodes outside {regions} still vote: {}. The voting regions lack room for all \
         voters, or the cluster would not survive the loss of one",
        nodes(&voters)
    )
}

/// The reports of the nodes that answer.
fn reports(cluster: &Cluster) -> impl Iterator<Item = (NodeId, &NodeReport)> {
    let alive = cluster.nodes.iter().filter(|node| node.alive);
    alive.filter_map(|node| Some((node.id, node.report.as_ref()?)))
}

/// A row for each node that answers, with its round trip to each member.
fn round_trips(cluster: &Cluster) -> Table {
    let to: Vec<_> = cluster.members.iter().map(|member| format!("to {}", member.id)).collect();
    let head: Vec<_> = ["round trip"].into_iter().chain(to.iter().map(String::as_str)).collect();
    let mut table = Table::new(&head);

    for (from, report) in reports(cluster) {
        let cell = |to: &MemberStatus| match report.paths.iter().find(|path| path.node == to.id) {
            Some(path) => format!("{:.1?}", Duration::from_micros(path.round_trip_us)),
            None if to.id == from => "-".to_owned(),
            // The target node answers, so the two may have connected after this report was made.
            None if cluster.nodes.iter().any(|node| node.id == to.id && node.alive) => {
                "unknown".to_owned()
            }
            None => "lost".to_owned(),
        };
        table.row([format!("from {from}")].into_iter().chain(cluster.members.iter().map(cell)));
    }
    table
}

/// Whether `member` is outside the voting regions.
pub(super) fn is_outside(cluster: &Cluster, member: &MemberStatus) -> bool {
    !cluster.voting_regions.is_empty() && !cluster.voting_regions.contains(&member.region)
}

/// Warnings about the state of the cluster after the `nodes` are drained.
pub(super) fn after_drain(cluster: &Cluster, nodes: &[NodeId]) -> Vec<&'static str> {
    let is_active = |member: &&MemberStatus| member.state == MemberState::Active;
    let (drained, left): (Vec<_>, Vec<_>) =
        cluster.members.iter().filter(is_active).partition(|member| nodes.contains(&member.id));
    let voters =
        cluster.placement.iter().map(|placed| placed.replicas.len()).max().unwrap_or_default();
    let inside = left.iter().filter(|member| !is_outside(cluster, member)).count();

    let mut warnings = Vec::new();
    if drained.is_empty() {
        return warnings;
    }
    if left.len() < 3 {
        warnings.push("too few nodes will be left: if one more is lost, the cluster stops");
    }
    if inside < voters.min(left.len()) {
        warnings.push(
            "the voting regions will have too few nodes, so a node in another region will vote",
        );
    }
    warnings
}

pub(super) fn is_lost(cluster: &Cluster, node: NodeId) -> bool {
    cluster.members.iter().any(|member| member.id == node && !member.alive)
}

fn state(member: &MemberStatus) -> &'static str {
    match member.state {
        MemberState::Joining => "joining",
        MemberState::Active if member.paused => "paused",
        MemberState::Active => "active",
        MemberState::Draining => "draining",
        MemberState::Other => "unknown",
    }
}

fn location(member: &MemberStatus) -> String {
    match (member.region.as_str(), member.zone.as_str()) {
        ("", "") => "-".to_owned(),
        ("", zone) => zone.to_owned(),
        (region, "") => region.to_owned(),
        (region, zone) => format!("{region}/{zone}"),
    }
}

pub(super) fn replicas(voters: &[NodeId], learners: &[NodeId]) -> String {
    match learners {
        [] => nodes(voters),
        _ => format!("{} (learners {})", nodes(voters), nodes(learners)),
    }
}

fn nodes(nodes: &[NodeId]) -> String {
    nodes.iter().map(NodeId::to_string).collect::<Vec<_>>().join(" ")
}

#[cfg(test)]
mod tests {
    use oncekey_api::alarm::{Alarm, Severity, Survival};
    use oncekey_types::ShardId;

    use super::*;

    fn cluster() -> Cluster {
        let member = |id, state, alive| MemberStatus {
            id: NodeId(id),
            peer: format!("10.0.0.{id}:7080"),
            public: format!("10.0.0.{id}:8080"),
            state,
            region: "eu".to_owned(),
            zone: String::new(),
            version: Some("0.1.0".to_owned()),
            alive,
            lost: false,
            paused: id == 3,
        };
        let ids = |ids: &[u64]| ids.iter().copied().map(NodeId).collect::<Vec<_>>();
        Cluster {
            name: "test".to_owned(),
            node: NodeId(1),
            not_a_member: None,
            alarms: vec![Alarm {
                name: "node_down".to_owned(),
                severity: Severity::Page,
                node: Some(NodeId(3)),
                summary: "node 3 does not answer".to_owned(),
                detail: "start it".to_owned(),
                runbook: "docs/operate/runbook.md#node-down".to_owned(),
            }],
            survival: Some(Survival {
                region: false,
                zone: false,
                nodes: 0,
                summary: "the cluster has a quorum, but does not survive the loss of node 1 or 2"
                    .to_owned(),
            }),
            cluster_version: oncekey_api::version::VersionStatus {
                summary: "cluster version 1".to_owned(),
                ..Default::default()
            },
            members: vec![
                member(1, MemberState::Active, true),
                member(2, MemberState::Draining, true),
                member(3, MemberState::Active, false),
            ],
            shards: Vec::new(),
            placement: vec![
                Placement {
                    shard: ShardId(0),
                    users_per_million: 875_000,
                    leader: Some(NodeId(1)),
                    replicas: ids(&[1, 2]),
                    target: Some(ids(&[1, 3])),
                    learners: Vec::new(),
                    target_learners: Some(Vec::new()),
                    copied_bytes: 2,
                    expected_bytes: 5,
                },
                Placement {
                    shard: ShardId(1),
                    users_per_million: 125_000,
                    leader: None,
                    replicas: ids(&[1]),
                    target: None,
                    learners: ids(&[3]),
                    target_learners: None,
                    copied_bytes: 0,
                    expected_bytes: 0,
                },
            ],
            count: Some(UserCount { users: 1, devices: 2 }),
            replicas_wanted: 3,
            voting_regions: Vec::new(),
            rebalancing: true,
            postponed_moves: Vec::new(),
            shards_that_fit: 1,
            splitting: None,
            membership_leader: None,
            nodes: Vec::new(),
        }
    }

    #[test]
    fn a_table_shows_nodes_shards_and_moves() {
        let want = "\
node     state  health  leaders  replicas  location  version           peer         client
1*      active   alive        1         2        eu    0.1.0  10.0.0.1:7080  10.0.0.1:8080
2     draining   alive        0         1        eu    0.1.0  10.0.0.2:7080  10.0.0.2:8080
3       paused    lost        0         1        eu    0.1.0  10.0.0.3:7080  10.0.0.3:8080

shard   users  leader        replicas         moving to
0      87.5 %       1             1 2  1 3, 40 % copied
1      12.5 %    none  1 (learners 3)

users: 1, devices: 2

cluster version 1

the cluster has a quorum, but does not survive the loss of node 1 or 2

problem: node 3 does not answer: start it; see docs/operate/runbook.md#node-down";
        assert_eq!(table(&cluster()), want);
    }

    #[test]
    fn a_running_split_is_shown_and_a_second_request_is_told_about_it() {
        let running = Some(RunningSplit { source: ShardId(0), target: ShardId(1), percent: 25 });
        let postponed = Some("shard 1 has no leader".to_owned());
        let splitting = Some(Splitting { shards: 1, shards_wanted: 4, running, postponed });
        let cluster = Cluster { splitting, ..cluster() };
        let line = "splitting from 1 to 4 shards; shard 0 moves half of its users to shard 1, 25 % \
                    done; postponed: shard 1 has no leader";
        assert!(table(&cluster).lines().any(|shown| shown == line), "{}", table(&cluster));
        let notes = [None, Some(2), Some(1)].map(|shards| before_split(&cluster, shards));
        let same = "the cluster is already splitting to 4 shards";
        let fewer = "the cluster was going to have 4 shards; this request makes it 2";
        assert_eq!(notes.each_ref().map(Option::as_deref), [Some(same), Some(fewer), None]);
    }

    #[test]
    fn a_lost_node_leads_nothing() {
        let mut cluster = cluster();
        cluster.members[0].alive = false;
        let text = table(&cluster);
        assert!(text.contains("87.5 %    none"), "{text}");
    }

    #[test]
    fn round_trips_are_shown() {
        let report = serde_json::json!({
            "age_ms": 0, "version": "0.1.0", "uptime_ms": 0, "clock_ms": 0, "pools": [], "shards": [],
            "totals": { "issued": 0, "exhausted": 0, "withheld": 0, "repeated": 0 },
            "paths": [{ "node": 2, "round_trip_us": 230_040, "relays": [4] }],
            "group_alarms": [],
        });
        let node = serde_json::json!({ "id": 1, "alive": true, "report": report });
        let nodes = vec![serde_json::from_value(node).unwrap()];
        let want = "\
round trip  to 1     to 2  to 3
from 1         -  230.0ms  lost";
        let text = table(&Cluster { nodes, ..cluster() });
        assert!(text.contains(want), "{text}");
    }

    #[test]
    fn voters_that_stay_outside_the_voting_regions_are_named() {
        let mut cluster = Cluster { voting_regions: vec!["eu".to_owned()], ..cluster() };
        cluster.members[2].region = "us".to_owned();
        assert_eq!(after_regions(&cluster), "the voters are in eu, and eu leads");
        cluster.members[1].region = "us".to_owned();
        let text = after_regions(&cluster);
        assert!(text.starts_with("eu leads, but these nodes outside eu still vote: 2."), "{text}");
    }

    #[test]
    fn too_few_nodes_in_the_voting_regions_are_announced() {
        let mut cluster =
            Cluster { voting_regions: vec!["eu".to_owned()], rebalancing: false, ..cluster() };
        cluster.members[1] = MemberStatus {
            region: "us".to_owned(),
            state: MemberState::Active,
            ..cluster.members[1].clone()
        };
        assert_eq!([1, 2, 9].map(|node| after_drain(&cluster, &[NodeId(node)]).len()), [2, 1, 0]);
    }
}
