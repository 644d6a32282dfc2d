//! How each alarm begins and ends, and what it does to leadership, fitness and requests.

use super::*;
use crate::cluster::{
    placement::{Placement, Replicas},
    state::ClusterState,
};

/// Two seconds and the node timeout have passed at this tick.
const STALLED_MS: u64 = 2310;
const CLEARS_AT_ONCE: Option<(u64, Option<GroupAlarm>)> = Some((TICK_MS, None));

#[test]
fn a_leader_whose_log_hangs_steps_down_and_leads_again_if_it_recovers_in_time() {
    let mut node = Scenario::leader(N1);
    node.writes = HANGING;
    assert_eq!(node.next_alarm(), Some((STALLED_MS, Some(GroupAlarm::LogStalled))));
    assert!(!node.leads());
    assert_eq!(node.fitness(), Fitness::Stalled);

    node.writes.progress += 1;
    assert_eq!(node.next_alarm(), CLEARS_AT_ONCE);
    assert!(node.leads());
    assert_eq!(node.fitness(), Fitness::Leader);
}

#[test]
fn a_leader_whose_state_engine_hangs_steps_down() {
    let mut node = Scenario::leader(N1);
    node.local.applies = HANGING;
    assert_eq!(node.next_alarm(), Some((STALLED_MS, Some(GroupAlarm::StateStalled))));
    assert!(!node.leads());
    assert_eq!(node.fitness(), Fitness::Stalled);

    node.local.applies = IDLE;
    assert_eq!(node.next_alarm(), CLEARS_AT_ONCE);
}

#[test]
fn a_busy_disk_that_makes_progress_raises_no_alarm() {
    let mut node = Scenario::leader(N1);
    for progress in 1..10 {
        node.writes = WorkStatus { is_waiting: true, progress };
        node.local.applies = node.writes;
        for _ in 0..200 {
            node.tick();
            assert_eq!(node.alarm(), None);
        }
    }
}

#[test]
fn a_pause_of_the_process_is_not_taken_for_a_hanging_disk() {
    let mut node = Scenario::leader(N1);
    node.writes = HANGING;
    node.local.applies = HANGING;
    node.now += Duration::from_secs(60);
    assert_eq!(node.next_alarm(), Some((STALLED_MS - 90, Some(GroupAlarm::LogStalled))));
}

#[test]
fn a_damaged_or_deleted_replica_does_not_lead_until_it_is_replaced() {
    for (condition, alarm) in [
        (Condition::Damaged("bad block".into()), GroupAlarm::ReplicaDamaged("bad block".into())),
        (Condition::Deleted, GroupAlarm::StateDeleted),
    ] {
        let mut node = Scenario::leader(N1);
        node.local.condition = condition;
        assert_eq!(node.next_alarm(), Some((TICK_MS, Some(alarm))));
        assert!(!node.leads());
        assert_eq!(node.fitness(), Fitness::Follower);

        // The repair keeps the apply thread busy, which must not count as a stall.
        node.local.applies = HANGING;
        assert_eq!(node.next_alarm(), None);
        node.local.condition = Condition::Unconfirmed;
        assert_eq!(node.next_alarm(), CLEARS_AT_ONCE);
    }
}

#[test]
fn a_voter_to_which_no_majority_can_connect_steps_down() {
    let mut node = Scenario::leader(N1);
    node.one_way.insert(N2);
    assert_eq!(node.next_alarm(), None);

    node.one_way.insert(N3);
    assert_eq!(node.next_alarm(), Some((STALLED_MS, Some(GroupAlarm::Unreachable))));
    assert!(!node.leads());
    assert_eq!(node.fitness(), Fitness::Follower);

    node.one_way.remove(&N2);
    assert_eq!(node.next_alarm(), CLEARS_AT_ONCE);
}

#[test]
fn a_leader_whose_voters_fall_silent_steps_down_and_then_declares_an_outage() {
    let mut node = Scenario::leader(N1);
    node.silent.extend([N2, N3]);
    assert_eq!(node.next_alarm(), Some((1010, Some(GroupAlarm::NoQuorum))));
    assert!(!node.leads());
    assert_eq!(node.fitness(), Fitness::Follower, "it reaches nobody");
    assert_eq!(node.until(|node| node.destination == Destination::Outage), Some(3000));

    node.silent.remove(&N3);
    assert_eq!(node.next_alarm(), CLEARS_AT_ONCE);
    assert_eq!(node.destination, Destination::Leader(N1));
}

#[test]
fn a_leader_that_no_quorum_acknowledges_steps_down_unless_it_is_the_only_voter() {
    let alarm_of = |voters: &[NodeId]| {
        let mut node = Scenario::started(N1);
        node.raft.members = members(&[voters]);
        node.elect(N1, 1);
        node.raft.quorum_acked_ago = None;
        node.next_alarm()
    };
    assert_eq!(alarm_of(&[N1, N2, N3]), Some((3320, Some(GroupAlarm::NoQuorum))));
    assert_eq!(alarm_of(&[N1]), None);

    let mut node = Scenario::leader(N1);
    node.raft.quorum_acked_ago = Some(Duration::from_secs(4));
    assert_eq!(node.next_alarm(), Some((TICK_MS, Some(GroupAlarm::NoQuorum))));
    node.raft.quorum_acked_ago = Some(Duration::from_secs(3));
    assert_eq!(node.next_alarm(), CLEARS_AT_ONCE);
}

#[test]
fn a_leader_that_commits_nothing_is_stuck_but_steps_down_only_if_its_entries_are_refused() {
    let mut node = Scenario::leader(N1);
    node.raft.last_log = Some(11);
    assert_eq!(node.until(|node| node.failover.is_stuck()), Some(STALLED_MS));
    node.local.failed_appends.insert(N2, "too large".to_owned());
    assert_eq!(node.next_alarm(), None, "node 3 may only be slow");

    node.silent.insert(N3);
    let refused = GroupAlarm::EntriesRefused("node 2: too large".to_owned());
    assert_eq!(node.next_alarm(), Some((1010, Some(refused))));
    assert!(!node.leads());

    node.raft.committed = entry(11);
    assert_eq!(node.next_alarm(), CLEARS_AT_ONCE);
    assert!(!node.failover.is_stuck());
}

#[test]
fn requests_go_to_a_lost_leader_for_three_seconds_and_then_fail_at_once() {
    let mut node = Scenario::follower(N2);
    node.silent.insert(N1);
    assert_eq!(node.until(|node| node.destination != Destination::Leader(N1)), Some(3300));
    assert_eq!(node.destination, Destination::Outage);
    assert_eq!(node.next_alarm(), Some((TICK_MS, Some(GroupAlarm::NoLeader))));
    assert_eq!(node.fitness(), Fitness::Leader, "this node may be the next leader");

    node.elect(N3, 2);
    node.tick();
    assert_eq!(node.destination, Destination::Leader(N3));
    assert_eq!(node.next_alarm(), CLEARS_AT_ONCE);
}

#[test]
fn a_node_misses_a_leader_only_once_it_has_joined_a_cluster() {
    let mut node = Scenario::started(N2);
    node.local.node.is_member = false;
    assert_eq!(node.next_alarm(), None);

    node.local.node.is_member = true;
    assert_eq!(node.next_alarm(), Some((3010, Some(GroupAlarm::NoLeader))));
}

#[test]
fn a_node_with_a_replica_that_lags_for_seconds_is_not_fit_to_lead_any_group() {
    let mut node = Scenario::follower(N2);
    node.claim(N1, read_point(500));
    assert_eq!(node.next_alarm(), Some((3000 + STALLED_MS, Some(GroupAlarm::Behind))));
    let groups = [Fitness::Leader, node.failover.fitness(node.now), Fitness::Slow];
    assert_eq!(fitness::of_node(&node.view().peers, groups.into_iter()), Fitness::Follower);

    node.raft.applied = entry(500);
    assert_eq!(node.next_alarm(), CLEARS_AT_ONCE);
    assert_eq!(node.fitness(), Fitness::Leader);
}

#[test]
fn neither_a_new_learner_nor_a_discarded_replica_is_behind() {
    let alarm_of = |prepare: fn(&mut Scenario)| {
        let mut node = Scenario::started(N2);
        prepare(&mut node);
        node.elect(N1, 1);
        node.claim(N1, read_point(500));
        node.next_alarm().and_then(|(_, alarm)| alarm)
    };
    assert_eq!(alarm_of(|_| {}), Some(GroupAlarm::Behind));
    assert_eq!(alarm_of(|node| node.raft.members = members(&[&[N1, N3]])), None);
    assert_eq!(alarm_of(|node| node.local.is_discarded = true), None);
}

#[test]
fn a_disputed_leader_keeps_leading_but_its_requests_fail_at_once() {
    let mut node = Scenario::leader(N1);
    node.local.condition = Condition::Disputed;
    assert_eq!(node.next_alarm(), Some((TICK_MS, Some(GroupAlarm::ReplicasDisagree))));
    assert!(node.leads());
    assert_eq!(node.destination, Destination::Outage);

    node.local.condition = Condition::Confirmed;
    assert_eq!(node.next_alarm(), CLEARS_AT_ONCE);
    assert_eq!(node.destination, Destination::Leader(N1));
}

#[test]
fn a_dispute_is_ignored_if_the_replica_has_moved_away_or_lags_without_having_seen_a_difference() {
    let destination = |prepare: fn(&mut Scenario)| {
        let mut node = Scenario::follower(N2);
        node.local.condition = Condition::Disputed;
        prepare(&mut node);
        node.run(4000);
        node.destination
    };
    let lag = |node: &mut Scenario| node.claim(N1, read_point(500));
    let lag_with_dissenters = |node: &mut Scenario| {
        node.claim(N1, read_point(500));
        node.local.has_dissenters = true;
    };
    let move_away = |node: &mut Scenario| {
        let placement =
            Placement { current: Replicas::of_voters([N1, N3]), ..Placement::default() };
        let shards = [(node.group, placement)].into();
        node.local.cluster = Arc::new(ClusterState { shards, ..ClusterState::default() });
    };
    assert_eq!(destination(|_| {}), Destination::Outage);
    assert_eq!(destination(lag), Destination::Leader(N1));
    assert_eq!(destination(lag_with_dissenters), Destination::Outage);
    assert_eq!(destination(move_away), Destination::Leader(N1));
}

#[test]
fn a_lack_of_room_for_a_snapshot_has_no_effect_on_leadership() {
    assert!(!GroupAlarm::NoRoom.deposes_leader());
    assert_eq!(fitness::with_alarm(&GroupAlarm::NoRoom), Fitness::Leader);
}
