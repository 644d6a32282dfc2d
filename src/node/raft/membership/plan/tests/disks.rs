//! Shards that are large beside their disks, and copies that take hours.

use super::{
    repair::{reasons, six_nodes},
    *,
};

/// A hundredth of a disk of 130 GB.
const PERCENT: u64 = 1_300_000_000;

/// Adds equal disks to `health`, of which each replica takes `size` percent and each unfinished
/// copy `copied` percent.
fn with_disks(
    mut health: ClusterHealth,
    state: &ClusterState,
    size: u64,
    copied: u64,
) -> ClusterHealth {
    for node in state.admitted() {
        let mut bytes = BTreeMap::new();
        for (shard, placement) in &state.shards {
            if placement.holders().contains(&node) {
                bytes.insert(*shard, PERCENT * if placement.adds(node) { copied } else { size });
            }
        }
        health.usage.disks.insert(node, DiskSpace::new(100 * PERCENT, bytes.values().sum()));
        health.usage.shard_bytes.insert(node, bytes);
    }
    health
}

fn all_up(state: &ClusterState, size: u64) -> ClusterHealth {
    with_disks(ClusterHealth::default(), state, size, 0)
}

/// Three regions, in which node 4 replaces node 3.
fn replacing() -> ClusterState {
    let mut state = in_regions(&["a", "b", "c"], 1, &[]);
    state.nodes.insert(NodeId(4), node(MemberState::Joining, "c", ""));
    apply(&mut state, ClusterCommand::Replace { old: NodeId(3), new: NodeId(4) }).unwrap();
    state
}

#[test]
fn a_node_that_one_shard_fills_is_replaced_by_an_equal_one() {
    for (size, old) in [(79, Health::Up), (88, Health::Up), (88, Health::Dead)] {
        let mut state = replacing();
        let health = with_disks(health_of(old, &[3]), &state, size, 0);
        assert_eq!(begin_move(&mut state, &health).unwrap().to.voters, ids(&[1, 2, 4]));
        for copied in [0, size / 2, size] {
            let health = with_disks(health.clone(), &state, size, copied);
            assert_eq!(next_move(&state, &health), None, "the copy must not count twice");
        }
    }
}

#[test]
fn a_drain_keeps_disks_below_the_alarm_and_counts_the_copies_in_progress() {
    for (size, moves) in [(39, 2), (41, 1)] {
        let mut state = in_regions(&[""; 4], 2, &[]);
        drain(&mut state, &[3]);
        let health = all_up(&state, size);
        assert_eq!(std::iter::from_fn(|| begin_move(&mut state, &health)).count(), moves);
    }
}

#[test]
fn a_copy_that_no_longer_fits_is_cancelled_and_the_node_is_named() {
    let mut state = replacing();
    begin_move(&mut state, &ClusterHealth::default()).unwrap();
    let mut health = all_up(&state, 70);
    health.usage.disks.insert(NodeId(4), DiskSpace::new(50 * PERCENT, 0));
    health.usage.full.insert(NodeId(4));
    assert_eq!(settle_with(&mut state, &health), 1);
    assert_eq!(reasons(&state, &health), [Postponed::NoRoom(NodeId(4))]);
}

#[test]
fn a_finished_copy_that_is_not_yet_installed_is_not_cancelled() {
    let mut state = replacing();
    begin_move(&mut state, &ClusterHealth::default()).unwrap();
    let mut health = all_up(&state, 70);
    health.usage.disks.insert(NodeId(4), DiskSpace::new(100 * PERCENT, 70 * PERCENT));
    assert_eq!(next_move(&state, &health), None);
}

#[test]
fn a_node_that_lacks_room_for_a_better_spread_is_named() {
    let state = in_regions(&["a", "a", "b", "c"], 1, &[]);
    assert_eq!(reasons(&state, &all_up(&state, 85)), [Postponed::NoRoom(NodeId(4))]);
}

#[test]
fn a_copy_outlasts_the_reboot_of_another_voter() {
    let mut state = replacing();
    begin_move(&mut state, &ClusterHealth::default()).unwrap();
    for rebooting in [Health::Lost, Health::Dead, Health::Suspect] {
        let health = with_disks(health_of(rebooting, &[2]), &state, 70, 10);
        assert_eq!(next_move(&state, &health), None, "{rebooting:?}");
    }
}

#[test]
fn a_node_that_returns_keeps_its_replicas_unless_half_is_copied() {
    let mut with_learners = in_regions(&["eu", "us", "us", "us", "eu"], 2, &["us"]);
    settle(&mut with_learners);
    for before in [six_nodes(), in_regions(&[""; 4], 1, &[]), with_learners] {
        let mut state = before.clone();
        while begin_move(&mut state, &health_of(Health::Dead, &[1])).is_some() {}
        assert_ne!(state.shards, before.shards);

        let returned = |copied| with_disks(health_of(Health::Suspect, &[1]), &state, 10, copied);
        assert_eq!(next_move(&state, &returned(6)), None);
        let early = returned(1);
        settle_with(&mut state, &early);
        assert_eq!(state.shards, before.shards);
    }
}

#[test]
fn a_move_that_balances_goes_on_after_a_reboot_of_the_node_that_it_relieves() {
    let mut state = in_regions(&[""; 4], 4, &[]);
    while begin_move(&mut state, &ClusterHealth::default()).is_some() {}
    assert_eq!(
        next_move(&state, &with_disks(health_of(Health::Suspect, &[1]), &state, 10, 1)),
        None
    );
}
