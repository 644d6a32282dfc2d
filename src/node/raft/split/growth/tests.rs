use oncekey_storage::disk::DiskSpace;
use oncekey_types::{HashRange, LogIndex};

use super::*;
use crate::cluster::state::MemberState;
use crate::{
    cluster::{
        member::{Incarnation, Location, Member, NodeInfo},
        placement::Placement,
        state::{Cluster, MemberRecord, apply},
    },
    liveness::peer_table::PeerPath,
    status::reports::{GroupAlarmReport, ShardReport},
};

const NODES: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];
const GIB: u64 = 1 << 30;

fn member(member_state: MemberState) -> MemberRecord {
    let location = Location { region: String::new(), zone: String::new() };
    let info = Some(NodeInfo { location, program: String::new(), versions: Default::default() });
    MemberRecord {
        member_state,
        member: Member::default(),
        incarnation: Incarnation(1),
        info,
        since: 0,
    }
}

/// The report of a node that reaches all others.
fn report(node: NodeId) -> NodeReport {
    let others = NODES.into_iter().filter(|other| *other != node);
    NodeReport {
        paths: others
            .map(|other| (other, PeerPath { round_trip: Duration::ZERO, relays: Vec::new() }))
            .collect(),
        ..NodeReport::default()
    }
}

fn healthy() -> (ClusterState, LiveReports) {
    let nodes = NODES.map(|node| (node, member(MemberState::Active))).into();
    (
        ClusterState { nodes, ..ClusterState::default() },
        NODES.map(|node| (node, report(node))).into(),
    )
}

fn replica(shard: u16, owned: HashRange) -> ShardReport {
    ShardReport {
        shard: ShardId(shard),
        last_log: LogIndex(0),
        applied: LogIndex(0),
        owned,
        count: None,
        lags: None,
    }
}

#[test]
fn a_split_waits_for_any_member_that_is_draining_lost_unconnected_or_being_restored() {
    let after = |change: &dyn Fn(&mut ClusterState, &mut LiveReports)| {
        let (mut state, mut reports) = healthy();
        change(&mut state, &mut reports);
        check_nodes(&state, &reports).err()
    };
    let draining = member(MemberState::Draining { replacement: None });
    for node in NODES {
        let drained = after(&|state, _| drop(state.nodes.insert(node, draining.clone())));
        assert_eq!(drained, Some(Obstacle::Draining(node)));
        assert_eq!(after(&|_, reports| drop(reports.remove(&node))), Some(Obstacle::Lost(node)));
        let unannounced = after(&|state, _| state.nodes.get_mut(&node).unwrap().info = None);
        assert_eq!(unannounced, Some(Obstacle::Lost(node)));
        let restored =
            after(&|_, reports| reports.get_mut(&node).unwrap().is_being_restored = true);
        assert_eq!(restored, Some(Obstacle::Restoring));
        for other in NODES.into_iter().filter(|other| *other != node) {
            let cut =
                after(&|_, reports| drop(reports.get_mut(&node).unwrap().paths.remove(&other)));
            assert_eq!(cut, Some(Obstacle::Unconnected(node, other)));
        }
    }
}

#[test]
fn a_split_waits_for_a_node_with_a_local_alarm() {
    for (alarm, waits) in [(GroupAlarm::LogStalled, true), (GroupAlarm::Behind, false)] {
        let (state, mut reports) = healthy();
        let report = GroupAlarmReport { alarm: alarm.clone(), shards: vec![], membership: true };
        reports.get_mut(&NODES[1]).unwrap().group_alarms.push(report);
        let expected = waits.then_some(Obstacle::Unhealthy(NODES[1], alarm));
        assert_eq!(check_nodes(&state, &reports).err(), expected);
    }
}

#[test]
fn a_node_that_only_asks_to_join_holds_no_split_up() {
    let (mut state, mut reports) = healthy();
    state.nodes.extend([4, 5].map(|id| (NodeId(id), member(MemberState::Joining))));
    reports.insert(NodeId(4), NodeReport { paths: BTreeMap::new(), ..report(NodeId(4)) });
    assert_eq!(check_nodes(&state, &reports), Ok(()));
}

/// Splits a shard that fills three disks to `percent`, after the cluster has grown to so many
/// `nodes` in three regions. Returns how full the fullest disk is then.
fn grow(nodes: u64, percent: u64) -> Result<u64, Obstacle> {
    let mut state = ClusterState {
        cluster: Some(Cluster { name: String::new(), id: 1, replicas: 3 }),
        shards: [(ShardId::FIRST, Placement::new(Replicas::of_voters(NODES)))].into(),
        ..ClusterState::default()
    };
    for (id, region) in (1..=nodes).zip(["us", "eu", "asia"].into_iter().cycle()) {
        let mut record = member(MemberState::Active);
        record.info.as_mut().unwrap().location.region = region.to_owned();
        state.nodes.insert(NodeId(id), record);
    }
    let measure = |state: &ClusterState| {
        let size = |shard| {
            percent * GIB / (HashRange::ALL.width() / state.finished_map().range(shard).width())
        };
        let mut usage = DiskUsage::default();
        for node in state.active() {
            let held = state.shards.iter().filter(|(_, placement)| placement.includes(node));
            let bytes = BTreeMap::from_iter(held.map(|(shard, _)| (*shard, size(*shard))));
            usage.disks.insert(node, DiskSpace::new(100 * GIB, bytes.values().sum()));
            usage.shard_bytes.insert(node, bytes);
        }
        usage
    };

    apply(&mut state, ClusterCommand::SplitForAddedNodes).unwrap();
    for target in (1..state.growth.shards_wanted).map(ShardId) {
        let on = place(&state, Split::creating(target).unwrap(), &measure(&state))?;
        apply(&mut state, ClusterCommand::BeginSplit { target, on }).unwrap();
        apply(&mut state, ClusterCommand::FinishSplit { target }).unwrap();
    }
    Ok(measure(&state).disks.values().map(|disk| disk.state / GIB).max().unwrap())
}

#[test]
fn a_node_in_each_region_halves_the_disks_however_full_they_are() {
    for percent in [70, 79, 85, 98] {
        assert_eq!(grow(6, percent), Ok(percent / 2));
    }
}

#[test]
fn a_split_without_room_says_where_to_add_nodes() {
    assert_eq!(grow(4, 53), Ok(53));
    let nodes = "node 2 in eu, node 3 in asia".to_owned();
    assert_eq!(grow(4, 70), Err(Obstacle::NoRoom { nodes, bytes: 35 * GIB }));
}

#[test]
fn the_progress_of_a_split_is_that_of_the_newest_replica_of_its_target() {
    let split = Split::creating(ShardId(2)).unwrap();
    let (_, mut reports) = healthy();
    let mut after = |node, replica| {
        reports.get_mut(&node).unwrap().shards.push(replica);
        adopted(&reports, split) - split.range.start
    };
    let first = |hashes| HashRange { end: split.range.start + hashes, ..split.range };
    assert_eq!(after(NODES[0], replica(0, HashRange::ALL)), 0);
    assert_eq!(after(NODES[0], replica(2, HashRange::EMPTY)), 0);
    assert_eq!(after(NODES[1], replica(2, first(20))), 20);
    assert_eq!(after(NODES[2], replica(2, first(10))), 20);
}
