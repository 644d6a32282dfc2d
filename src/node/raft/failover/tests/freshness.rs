//! What a node concludes from the read points of leaders.

use super::*;

fn has_quorum_elsewhere(node: &Scenario) -> bool {
    node.local.freshness.has_quorum_elsewhere(node.now, node.view().outage_after())
}

fn stuck() -> ReadPoint {
    ReadPoint { is_stuck: true, ..read_point(10) }
}

#[test]
fn a_replica_is_current_once_it_has_applied_a_read_point() {
    let mut freshness = Freshness::default();
    let start = Instant::now();
    let later = start + Duration::from_secs(1);
    freshness.note_read_point(read_point(7), start, 5);
    freshness.note_read_point(read_point(8), later, 6);
    assert_eq!(freshness.current_at(6), None);
    assert_eq!(freshness.current_at(7), Some(start), "a later point does not delay it");

    freshness.note_read_point(ReadPoint { ago_ms: 400, ..read_point(8) }, later, 8);
    assert_eq!(freshness.current_at(8), Some(start + Duration::from_millis(600)));
}

#[test]
fn a_read_point_that_was_lost_in_a_failover_is_not_waited_for() {
    let mut freshness = Freshness::default();
    let start = Instant::now();
    let later = start + Duration::from_secs(1);
    freshness.note_read_point(read_point(105), start, 100);
    freshness.note_read_point(read_point(101), later, 101);
    assert_eq!(freshness.current_at(101), Some(later));
}

#[test]
fn a_silent_leader_counts_as_having_a_quorum_for_three_seconds() {
    let mut node = Scenario::follower(N2);
    node.silent.insert(N1);
    assert_eq!(node.until(|node| !has_quorum_elsewhere(node)), Some(3010));
}

#[test]
fn a_leader_that_commits_nothing_counts_as_having_no_quorum() {
    let mut node = Scenario::follower(N2);
    node.claim(N1, stuck());
    assert_eq!(node.until(|node| !has_quorum_elsewhere(node)), Some(TICK_MS));

    node.claim(N1, read_point(10));
    assert_eq!(node.until(has_quorum_elsewhere), Some(TICK_MS));
}

#[test]
fn a_deposed_leader_that_is_stuck_does_not_hide_the_quorum_of_its_successor() {
    let mut node = Scenario::follower(N2);
    node.claim(N3, stuck());
    assert_eq!(node.until(|node| !has_quorum_elsewhere(node)), None);
}
