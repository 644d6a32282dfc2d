use std::{collections::BTreeSet, fs, path::Path, time::Duration};

use oncekey_api::alarm::Severity;
use oncekey_raft::{
    GroupAlarm, GroupAlarmReport, Location, NodeReport, NotAMember, RepairReport, ServerAlarm,
    ShardReport,
};
use oncekey_types::{HashRange, LogIndex, NodeId, ShardId};

use super::{
    AlarmKind, alarms, survival,
    view::{ClusterView, GroupView, NodeView},
};

/// A healthy cluster as node 1 sees it. Each node has one of the `locations`, written as
/// `region/zone`.
fn cluster(locations: &[&str], shard_voters: &[u64], membership_voters: &[u64]) -> ClusterView {
    let node = |location: &&str| {
        let (region, zone) = location.split_once('/').unwrap_or((location, ""));
        NodeView {
            location: Location { region: region.to_owned(), zone: zone.to_owned() },
            is_alive: true,
            report: Some(NodeReport::default()),
            owes_report: true,
            ..NodeView::default()
        }
    };
    let group = |shard, voters: &[u64]| GroupView {
        shard,
        voters: voters.iter().copied().map(NodeId).collect(),
        has_leader: true,
    };
    ClusterView {
        me: NodeId(1),
        not_a_member: None,
        nodes: (1..).map(NodeId).zip(locations.iter().map(node)).collect(),
        groups: vec![group(Some(ShardId(0)), shard_voters), group(None, membership_voters)],
        replicas_wanted: 3,
        voting_regions: Vec::new(),
        postponed_moves: Vec::new(),
        awaits_restore: None,
        is_restored: false,
    }
}

fn three_nodes() -> ClusterView {
    cluster(&["a", "b", "c"], &[1, 2, 3], &[1, 2, 3])
}

const SEVEN: [&str; 7] = ["a", "b", "b", "b", "c", "c", "a"];

impl ClusterView {
    fn node(&mut self, id: u64) -> &mut NodeView {
        self.nodes.get_mut(&NodeId(id)).unwrap()
    }

    fn report(&mut self, id: u64) -> &mut NodeReport {
        self.node(id).report.as_mut().unwrap()
    }

    fn without(mut self, ids: &[u64]) -> Self {
        for id in ids {
            self.node(*id).is_alive = false;
            self.node(*id).report = None;
        }
        self
    }

    fn add_alarm(&mut self, id: u64, alarm: GroupAlarm) {
        let shards = vec![ShardId(0)];
        self.report(id).group_alarms.push(GroupAlarmReport { alarm, shards, membership: false });
    }

    fn add_server_alarm(&mut self, id: u64, name: &str) {
        self.report(id).server_alarms.push(ServerAlarm {
            name: name.to_owned(),
            is_urgent: true,
            summary: "says\u{1b}so".to_owned(),
            detail: String::new(),
        });
    }

    fn names(&self) -> String {
        alarms(self).into_iter().map(|alarm| alarm.name).collect::<Vec<_>>().join(" ")
    }

    fn survives(&self) -> String {
        survival(self).unwrap().summary
    }
}

#[test]
fn a_disk_raises_a_ticket_from_80_percent_and_a_page_when_keys_are_refused() {
    let severity_at = |percent: u64, garbage_percent: u64| {
        let mut view = three_nodes();
        view.report(3).disk = oncekey_raft::DiskSpace::new(100 << 24, percent << 24);
        view.report(3).shard_bytes = [(ShardId::FIRST, (percent - garbage_percent) << 24)].into();
        alarms(&view).first().map(|alarm| alarm.severity)
    };
    assert_eq!(severity_at(79, 0), None);
    assert_eq!(severity_at(81, 0), Some(Severity::Ticket));
    assert_eq!(severity_at(83, 5), None);
    assert_eq!(severity_at(91, 20), Some(Severity::Page));
}

#[test]
fn every_alarm_has_a_section_in_the_runbook_that_names_it() {
    let runbook = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../docs/operate/runbook.md");
    let runbook = fs::read_to_string(runbook).unwrap();
    let mut documented = BTreeSet::new();
    for section in runbook.split("\n## ").skip(1) {
        let (title, body) = section.split_once("\n\n").unwrap();
        if let Some((name, _)) = body.strip_prefix("*Alarm `").and_then(|rest| rest.split_once('`'))
        {
            let anchor = title.to_lowercase().replace(' ', "-");
            documented.insert((name, format!("docs/operate/runbook.md#{anchor}")));
        }
    }
    let declared = AlarmKind::ALL.iter().map(|kind| (kind.name(), kind.runbook())).collect();
    let unmatched: Vec<_> = documented.symmetric_difference(&declared).collect();
    assert!(unmatched.is_empty(), "only in the runbook or only in the code: {unmatched:?}");
}

#[test]
fn a_healthy_cluster_of_any_layout_has_no_alarm_and_says_what_it_survives() {
    let mut in_one_region = cluster(&["a/x", "a/y", "a/z", "b/x", "c/x"], &[1, 2, 3], &[1, 2, 3]);
    in_one_region.voting_regions = vec!["a".to_owned()];
    let five = [1, 2, 3, 4, 5];
    for (view, flags, losses) in [
        (cluster(&[""], &[1], &[1]), (false, false, 0), "not survive the loss of node 1"),
        (cluster(&[""; 3], &[1, 2, 3], &[1, 2, 3]), (false, false, 1), "the loss of any one node"),
        (cluster(&[""; 5], &five, &five), (false, false, 2), "the loss of any 2 nodes"),
        (three_nodes(), (true, true, 1), "any one region, or of any one node"),
        (
            cluster(&["/x", "/y", "/z"], &[1, 2, 3], &[1, 2, 3]),
            (false, true, 1),
            "any one zone, or of any one node",
        ),
        (
            cluster(&["a", "b", ""], &[1, 2, 3], &[1, 2, 3]),
            (false, false, 1),
            "but not of region a or b; that takes voters in three regions",
        ),
        (
            in_one_region,
            (false, true, 1),
            "any one zone, or of any one node, but not of region a; that takes voters in three regions",
        ),
    ] {
        let survival = survival(&view).unwrap();
        assert!(survival.summary.ends_with(losses), "{survival:?}");
        assert_eq!((survival.region, survival.zone, survival.nodes), flags, "{losses}");
        assert_eq!(view.names(), "", "{losses}");
    }
}

#[test]
fn a_majority_in_one_failure_domain_is_an_alarm_unless_there_is_only_one() {
    let two_regions = cluster(&["a", "a", "b"], &[1, 2, 3], &[1, 2, 3]);
    let [alarm] = &alarms(&two_regions)[..] else { panic!("{}", two_regions.names()) };
    assert!(alarm.detail.ends_with("Add or start nodes in another region"), "{alarm}");
    assert!(
        two_regions.survives().ends_with("not of region a; that takes voters in three regions")
    );

    let view = cluster(&SEVEN, &[1, 2, 5], &[1, 2, 3, 4, 5]);
    let [alarm] = &alarms(&view)[..] else { panic!("{}", view.names()) };
    let text = "region b has too many of the voters: without it, the membership group would have no quorum.";
    assert!(alarm.to_string().starts_with(text), "{alarm}");
    assert_eq!(
        view.survives(),
        "the cluster survives the loss of any one node, but not of region b"
    );
    assert_eq!(
        view.without(&[2, 3, 4]).names(),
        "membership_without_quorum node_down too_few_replicas majority_in_one_failure_domain"
    );

    let zones = cluster(&["a/x", "a/x", "a/y", "a/z"], &[1, 2, 3], &[1, 3, 4]);
    assert_eq!(alarms(&zones)[0].summary, "zone a/x has too many of the voters");
    assert_eq!(
        zones.without(&[4]).names(),
        "node_down too_few_replicas majority_in_one_failure_domain"
    );
}

#[test]
fn a_lost_region_pages_until_its_voters_are_rebuilt() {
    let view = cluster(&SEVEN, &[1, 2, 5], &[1, 2, 3, 5, 6]).without(&[2, 3, 4]);
    let [down, short] = &alarms(&view)[..] else { panic!("{}", view.names()) };
    assert_eq!(down.summary, "region b does not answer (nodes 2, 3 and 4)");
    assert_eq!([down.severity, short.severity], [Severity::Page; 2]);
    let counts =
        "shard 0 has 2 of 3 voters in working order; the membership group has 3 of 5 voters";
    assert!(short.detail.starts_with(counts), "{short}");
    assert_eq!(
        view.survives(),
        "the cluster has a quorum, but does not survive the loss of node 1, 5 or 6"
    );

    let rebuilt = cluster(&SEVEN, &[1, 5, 7], &[1, 5, 7]).without(&[2, 3, 4]);
    assert_eq!(rebuilt.names(), "node_down majority_in_one_failure_domain");
    assert_eq!(alarms(&rebuilt)[0].severity, Severity::Ticket);
}

#[test]
fn too_few_replicas_says_why_the_repair_waits() {
    let mut view = three_nodes().without(&[3]);
    view.postponed_moves.push("no other node can take them".to_owned());
    let [_, short] = &alarms(&view)[..] else { panic!("{}", view.names()) };
    assert!(short.detail.ends_with("in working order; no other node can take them"), "{short}");
}

#[test]
fn a_group_has_too_few_replicas_if_a_voter_is_missing_unhealthy_or_behind() {
    let two_nodes = cluster(&[""; 2], &[1, 2], &[1, 2]);
    assert_eq!(two_nodes.names(), "too_few_replicas");
    assert_eq!(alarms(&two_nodes)[0].severity, Severity::Ticket);
    assert_eq!(cluster(&[""; 3], &[1], &[1, 2, 3]).names(), "too_few_replicas");
    assert_eq!(cluster(&[""; 3], &[1, 2, 3], &[1]).names(), "too_few_replicas");
    for (alarm, names) in [
        (GroupAlarm::LogStalled, "node_unhealthy too_few_replicas"),
        (GroupAlarm::StateDeleted, "too_few_replicas replica_behind"),
        (GroupAlarm::ReplicaDamaged(String::new()), "replica_damaged too_few_replicas"),
        (GroupAlarm::Behind, "too_few_replicas replica_behind"),
    ] {
        let mut view = three_nodes();
        view.add_alarm(2, alarm);
        assert_eq!(view.names(), names);
        assert_eq!(
            view.survives(),
            "the cluster has a quorum, but does not survive the loss of node 1 or 3"
        );
    }
}

#[test]
fn a_node_that_does_not_know_never_says_that_all_is_well() {
    let cut_off = three_nodes().without(&[2, 3]);
    assert_eq!(cut_off.names(), "quorum_lost membership_without_quorum node_down node_down");
    assert!(cut_off.survives().ends_with("it already lacks a quorum"));

    let refused =
        ClusterView { not_a_member: Some(NotAMember::NoCluster(NodeId(1))), ..three_nodes() };
    let forming = ClusterView { groups: Vec::new(), ..three_nodes() };
    for view in [refused, forming] {
        assert_eq!(view.names(), "not_a_member");
        assert_eq!(survival(&view), None);
    }

    let mut stale = three_nodes();
    stale.node(2).report = None;
    assert_eq!(stale.names(), "report_missing");
    stale.node(2).owes_report = false;
    assert_eq!(stale.names(), "", "a node that has just been found has had no time to report");
}

#[test]
fn a_cause_is_listed_once_and_hides_what_follows_from_it() {
    let mut view = three_nodes();
    view.add_server_alarm(2, "node_not_ready");
    assert_eq!(view.names(), "node_not_ready");
    view.add_alarm(2, GroupAlarm::NoLeader);
    assert_eq!(view.names(), "node_unhealthy");
    view.groups[0].has_leader = false;
    assert_eq!(view.names(), "shard_without_leader");
    assert!(!view.survives().contains("lacks a quorum"), "{}", view.survives());
}

#[test]
fn a_restore_is_awaited_if_any_node_awaits_it_until_it_is_done() {
    let mut view = three_nodes();
    view.add_server_alarm(2, "restore_pending");
    assert_eq!(view.names(), "restore_pending");
    view.awaits_restore = Some("the cluster waits to be restored".to_owned());
    assert_eq!(view.names(), "restore_pending");
    view.awaits_restore = None;
    view.is_restored = true;
    assert_eq!(view.names(), "");
}

#[test]
fn what_another_node_reports_is_an_alarm_here() {
    let names_after = |change: &dyn Fn(&mut ClusterView)| {
        let mut view = three_nodes();
        change(&mut view);
        assert!(alarms(&view).iter().all(|alarm| !alarm.summary.contains(char::is_control)));
        view.names()
    };
    let log = "transparency_log_behind";
    assert_eq!(names_after(&|view| view.add_server_alarm(3, log)), log);
    assert_eq!(names_after(&|view| view.add_server_alarm(3, "later")), "node_unhealthy");
    assert_eq!(names_after(&|view| view.node(3).has_wrong_clock = true), "clock_skew");

    let path = oncekey_raft::PeerPath { round_trip: Duration::ZERO, relays: vec![NodeId(1)] };
    let relay = |view: &mut ClusterView| view.report(3).paths = [(NodeId(2), path.clone())].into();
    assert_eq!(names_after(&relay), "partial_partition");
    let relay_to_new_node = |view: &mut ClusterView| {
        relay(view);
        view.node(2).owes_report = false;
    };
    assert_eq!(names_after(&relay_to_new_node), "");
    let repair = RepairReport { shard: None, age: Duration::ZERO, reason: String::new() };
    assert_eq!(names_after(&|view| view.report(3).repairs.push(repair.clone())), "replica_damaged");
    let led = ShardReport {
        shard: ShardId(0),
        last_log: LogIndex(0),
        applied: LogIndex(0),
        owned: HashRange::ALL,
        count: None,
        lags: Some([(NodeId(1), 12), (NodeId(2), 20_000), (NodeId(9), 20_000)].into()),
    };
    assert_eq!(names_after(&|view| view.report(3).shards.push(led.clone())), "replica_behind");
}

#[test]
fn voters_outside_the_voting_regions_are_an_alarm_unless_they_can_move_inside() {
    let mut one_is_empty = cluster(&["a", "a", "b", "b", "d"], &[1, 3, 5], &[1, 3, 5]);
    one_is_empty.voting_regions = ["a", "b", "c"].map(str::to_owned).to_vec();
    assert_eq!(one_is_empty.names(), "voters_outside_voting_regions");

    let voting_regions = vec!["a".to_owned()];
    let view =
        ClusterView { voting_regions, ..cluster(&["a", "a", "b", "a"], &[1, 2, 3], &[1, 2, 3]) };
    assert_eq!(view.names(), "");
    assert_eq!(view.without(&[4]).names(), "node_down voters_outside_voting_regions");
}

#[test]
fn a_forgotten_setting_raises_an_alarm_and_an_upgrade_does_not() {
    let mut view = three_nodes();
    for id in [1, 2] {
        view.report(id).shared_settings.insert("auth.devices".into(), "token".into());
    }
    assert_eq!(view.names(), "settings_differ");
    assert_eq!(alarms(&view)[0].detail, "it is signature on node 3; token on nodes 1 and 2");

    view.report(3).version = "another".into();
    view.report(3).shared_settings.insert("auth.unknown".into(), "1".into());
    assert_eq!(view.names(), "");
}

#[test]
fn alarms_say_why_a_node_cannot_connect() {
    let mut down = three_nodes().without(&[3]);
    down.report(1).unreachable.insert(NodeId(3), "DNS fails".into());
    let mut isolated = three_nodes();
    isolated.add_alarm(3, GroupAlarm::NoLeader);
    isolated.report(3).unreachable.insert(NodeId(1), "DNS fails".into());

    for view in [down, isolated] {
        assert!(alarms(&view).iter().any(|alarm| alarm.detail.ends_with("(DNS fails)")));
    }
}
