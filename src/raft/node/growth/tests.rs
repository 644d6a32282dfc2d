use oncekey_types::{LogIndex, ShardMap, TimestampMs};

use super::*;
use crate::cluster::state::MemberState;
use crate::{
    cluster::{
        member::{Incarnation, Location, Member, NodeInfo, Protocols},
        state::MemberRecord,
    },
    group::liveness::PeerPath,
    node::reports::{GroupAlarmReport, ShardReport, Totals},
};

const NODES: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];
const GIB: u64 = 1 << 30;

fn member(member_state: MemberState) -> MemberRecord {
    let location = Location { region: String::new(), zone: String::new() };
    let info = Some(NodeInfo {
        location,
        protocols: Protocols::default(),
        program: String::new(),
        versions: Default::default(),
    });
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
        repairs: Vec::new(),
        version: String::new(),
        started: TimestampMs(0),
        now: TimestampMs(0),
        totals: Totals::default(),
        pools: Vec::new(),
        disk: None,
        state_bytes: 0,
        is_being_restored: false,
        shards: Vec::new(),
        shared_settings: BTreeMap::new(),
        paths: others
            .map(|other| (other, PeerPath { round_trip: Duration::ZERO, relays: Vec::new() }))
            .collect(),
        group_alarms: Vec::new(),
        server_alarms: Vec::new(),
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

#[test]
fn each_node_of_a_new_shard_needs_room_for_it_and_a_reserve() {
    let on = Replicas { voters: [NODES[0]].into(), learners: [NODES[1]].into() };
    let needed = GIB + DISK_RESERVE_BYTES;
    for (node, free) in NODES.into_iter().flat_map(|node| [(node, needed - 1), (node, needed)]) {
        let (_, mut reports) = healthy();
        reports.get_mut(&node).unwrap().disk = Some((100 * GIB, free));
        let is_full = on.contains(node) && free < needed;
        let expected = is_full.then_some(Obstacle::DiskFull { node, free, needed });
        assert_eq!(check_disks(&on, &reports, GIB).err(), expected);
    }
}

#[test]
fn the_size_of_a_split_is_its_share_of_the_node_with_the_least_garbage() {
    let split = Split::creating(ShardId(2)).unwrap();
    let map = ShardMap::new(2).unwrap();
    let holding = |node, shards: &[u16], state_bytes| {
        let shards = shards.iter().map(|id| replica(*id, map.range(ShardId(*id)))).collect();
        (node, NodeReport { shards, state_bytes, ..report(node) })
    };
    // A quarter of all users move. Node 2 has not deleted old records yet, and node 3 does not have the source.
    let reports = [
        holding(NODES[0], &[0, 1], 8 * GIB),
        holding(NODES[1], &[0], 7 * GIB),
        holding(NODES[2], &[1], 0),
    ];
    assert_eq!(bytes_to_move(split, &reports.into()), 2 * GIB);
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
